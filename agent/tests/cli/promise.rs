//! Backward compatibility: later versions keep every released interface and add no requirements to it.
//!
//! `interfaces/` has one line per interface item, and each line must be true of the current tree. With `BLIXARD_RELEASE`
//! set, the tests write the lines for new items. Edit a line by hand only when a range or pattern has been widened:
//! the tests cannot verify that the wider one accepts everything the narrower one did.
//!
//! `apps/tests/test_released.py` does the same for `apps.txt`.

use std::collections::BTreeMap;
use std::path::PathBuf;

mod command_line;
mod files;
mod module;
pub mod printed;
mod protocols;
mod rendered;
mod routes;

/// Maps the user-visible name of each interface item to the facts about the item.
type Interface = BTreeMap<String, Vec<String>>;

/// The fact that marks an argument or option as required.
const REQUIRED: &str = "must be given";

/// Returns whether `fact` constrains the user. Later versions may drop a constraint but must not add one.
fn is_constraint(fact: &str) -> bool {
    fact.starts_with("must ") || fact.starts_with("may ")
}

fn path(file: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests/cli/interfaces", file].iter().collect()
}

fn released(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{}: {error}", path(file).display()))
}

fn is_release() -> bool {
    std::env::var_os("BLIXARD_RELEASE").is_some()
}

/// Panics if the current interface is incompatible with the one recorded in `file`. Updates `file` for a release.
fn assert_compatible(file: &str, current: &Interface) {
    let lines = released(file);
    // A pattern may contain a line break.
    let facts = |facts: &str| facts.split(", ").map(|fact| fact.replace("\\n", "\n")).collect();
    let things = lines.lines().map(|line| line.split_once(": ").expect("a line is `NAME: FACT, FACT`"));
    assert_no_breaking_changes(
        file,
        &breaking_changes(&things.map(|(name, of)| (name.to_owned(), facts(of))).collect(), current),
    );
    if is_release() {
        let lines: Vec<_> = current
            .iter()
            .map(|(name, facts)| format!("{name}: {}\n", facts.join(", ").replace('\n', "\\n")))
            .collect();
        std::fs::write(path(file), lines.concat()).unwrap();
    }
}

fn assert_no_breaking_changes(file: &str, broken: &[String]) {
    assert!(broken.is_empty(), "breaking changes to a released interface ({file}):\n  {}\n", broken.join("\n  "));
}

fn breaking_changes(released: &Interface, current: &Interface) -> Vec<String> {
    let mut found = Vec::new();
    for (name, facts) in released {
        let Some(now) = current.get(name) else {
            found.push(format!("{name} was released, but has been removed"));
            continue;
        };
        let lost = facts.iter().filter(|fact| !is_constraint(fact) && !now.contains(fact));
        found.extend(lost.map(|fact| format!("{name} was released as {fact}, but is now {}", now.join(", "))));
        let constraints = now.iter().filter(|fact| is_constraint(fact) && !facts.contains(fact));
        found.extend(constraints.map(|demand| format!("{name} {demand}, which is a new constraint")));
    }
    let is_newly_required = |(name, facts): &(&String, &Vec<String>)| {
        // A required argument of a new command is not a breaking change.
        let above = std::iter::successors(Some(name.as_str()), |name| Some(name.rsplit_once([' ', '.'])?.0));
        let owner = above.skip(1).find(|name| current.contains_key(*name));
        let is_new = !released.contains_key(*name) && facts.iter().any(|fact| fact == REQUIRED);
        is_new && owner.is_none_or(|owner| released.contains_key(owner))
    };
    let newly_required = current
        .iter()
        .filter(is_newly_required)
        .map(|(name, _)| format!("{name} {REQUIRED}, which is a new requirement"));
    found.into_iter().chain(newly_required).collect()
}

#[test]
fn only_compatible_additions_are_accepted() {
    let interface = |lines: &[(&str, &[&str])]| -> Interface {
        lines
            .iter()
            .map(|(name, facts)| ((*name).to_owned(), facts.iter().map(ToString::to_string).collect()))
            .collect()
    };
    let released = interface(&[("vm rm", &["command"]), ("vm rm --at", &["value", "default 1", REQUIRED])]);
    let count = |more: &[(&str, &[&str])]| {
        let mut current = released.clone();
        current.extend(interface(more));
        breaking_changes(&released, &current).len()
    };
    assert_eq!(count(&[("vm rm --at", &["value", "default 1", "or \"x\""]), ("vm rm --new", &["flag"])]), 0);
    assert_eq!(
        count(&[("vm add", &["command"]), ("vm add --at", &["value", REQUIRED])]),
        0,
        "a new command may have required arguments"
    );
    assert_eq!(count(&[("vm rm --new", &["value", REQUIRED])]), 1);
    assert_eq!(count(&[("vm rm --at", &["value", "default 2"])]), 1);
    assert_eq!(count(&[("vm rm", &["command", "may not be"])]), 1);
    assert_eq!(breaking_changes(&released, &Interface::new()).len(), 2);
}
