//! Only the code for stored data names a feature level that every running cluster has reached.
//!
//! When a release raises [`Level::PREVIOUS_RELEASE`], this rule lists the conditions that it has to delete.

use std::collections::BTreeSet;

use blixard_model::types::Level;

use super::source::Source;

/// The encodings, `apply`, and the store with its backups.
const STORED_DATA: [&str; 3] = ["agent/model/src/", "agent/core/src/state", "agent/cluster/src/store"];

/// Reports each such level in product code: as a number, as a constant, or in a message.
pub fn outside_stored_data(sources: &[Source]) -> Vec<String> {
    let rust: Vec<_> = sources.iter().filter(|source| source.has_extension("rs")).collect();
    let constants: BTreeSet<_> = rust.iter().flat_map(|source| old_constants(source)).collect();

    let mut found = Vec::new();
    for source in rust.iter().filter(|source| STORED_DATA.iter().all(|prefix| source.below(prefix).is_none())) {
        for (line, name) in named_levels(source, &constants) {
            if !source.is_test(line) {
                found.push(source.at(line, format_args!("every running cluster has {name}: delete this condition")));
            }
        }
    }
    found
}

fn is_old(number: &str) -> bool {
    number.parse().is_ok_and(|number| (Level::OLDEST..=Level::PREVIOUS_RELEASE).contains(&Level(number)))
}

/// Returns the names of the constants that a file's product code defines as an old level.
fn old_constants(source: &Source) -> Vec<&str> {
    let (lines, tokens): (Vec<_>, Vec<_>) = source.tokens().into_iter().unzip();
    let mut names = Vec::new();
    for (at, line) in lines.into_iter().enumerate() {
        if let ["const", name, ":", "Level", "=", "Level", "(", number, ..] = tokens[at..]
            && is_old(number)
            && !source.is_test(line)
        {
            names.push(name);
        }
    }
    names
}

/// Returns the old levels that a file names, each with its line.
fn named_levels(source: &Source, constants: &BTreeSet<&str>) -> Vec<(usize, String)> {
    let (lines, tokens): (Vec<_>, Vec<_>) = source.tokens().into_iter().unzip();
    let mut named = Vec::new();
    for (at, line) in lines.into_iter().enumerate() {
        match tokens[at..] {
            ["Level", "(", number, ")", ..]
            | ["feature_level", "<" | ">" | "=" | "!", "=", number, ..]
            | ["feature_level", "<" | ">", number, ..]
                if is_old(number) =>
            {
                named.push((line, format!("level {number}")));
            }
            ["Level", "::", name @ "OLDEST", ..] => named.push((line, name.to_owned())),
            [name, ..] if constants.contains(name) => named.push((line, name.to_owned())),
            _ => {}
        }
    }

    for (line, _, literal) in source.literals() {
        for after in literal.split("feature level ").skip(1) {
            let number = after.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
            if is_old(number) {
                named.push((line, format!("level {number}")));
            }
        }
    }
    named
}

#[test]
fn an_old_level_is_found_outside_the_code_for_stored_data() {
    let previous = Level::PREVIOUS_RELEASE;
    let newest = Level::NEWEST;
    let stored = format!("const OLD: Level = Level({previous});\nconst NEW: Level = Level({newest});");
    let found = |code: &str| {
        let sources = [Source::new("agent/model/src/a.rs", &stored), Source::new("agent/daemon/src/b.rs", code)];
        outside_stored_data(&sources).len()
    };

    let conditions =
        ["level < OLD", "level < Level(7)", "level > Level::OLDEST", "it.feature_level >= 2", "\"feature level 7\""];
    assert_eq!(conditions.map(found), [1; 5]);
    let others = ["level < NEW", "level < Level::PREVIOUS_RELEASE", "#[cfg(test)]\nconst A: Level = Level(7);"];
    assert_eq!(others.map(found), [0; 3]);
}
