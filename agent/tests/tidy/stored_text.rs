//! Every sentence that `apply` can store has a line in the golden files of the core's `texts` test.
//!
//! This includes the frozen sentences of refusals below feature level 7, and any prose that is put into a `Refusal`.
//!
//! That test finds a changed text, but not a new one for which nobody wrote a case. This rule reads the source instead.

use std::ops::Range;

use super::source::Source;

/// The crates with the code of `apply`.
const CRATES: [&str; 2] = ["agent/core/src/", "agent/model/src/"];
const GOLDEN: &str = "/texts/golden/";
/// The type of a refusal, and the start of a block with the methods of the state.
const REFUSAL: &str = "Refusal";
const STATE: &str = "impl State {";
/// Functions whose text `apply` stores, although their signatures do not show it.
const STORED: &[&str] = &["validate", "differences", "legacy_text"];
/// Code that `apply` never runs, although it returns a refusal or has a function that is named in [`STORED`].
const OUTSIDE_APPLY: &[&str] = &["agent/core/src/predict/plan.rs", "agent/core/src/driver/"];
/// The text of a panic is not stored.
const PANICS: &[&str] = &["expect(", "unreachable!(", "panic!("];

/// A function of the core.
struct Item<'a> {
    source: &'a Source,
    name: &'a str,
    lines: Range<usize>,
    signature: String,
    body: String,
}

impl Item<'_> {
    /// Returns whether the item changes the state, returns a refusal, or is listed in [`STORED`].
    fn is_part_of_apply(&self) -> bool {
        let changes_state = self.signature.contains("&mut self") && self.source.code.contains(STATE);
        changes_state || self.returns(REFUSAL) || STORED.contains(&self.name)
    }

    fn returns(&self, name: &str) -> bool {
        let result = self.signature.rsplit_once("->").map_or("", |(_, result)| result);
        result.split(|c: char| !c.is_alphanumeric()).any(|word| word == name)
    }

    fn calls(&self, other: &Item) -> bool {
        let call = format!("{}(", other.name);
        self.body
            .match_indices(&call)
            .any(|(at, _)| !self.body[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
    }
}

/// Reports each sentence in the code of `apply` that no golden line contains.
pub fn without_golden_line(sources: &[Source]) -> Vec<String> {
    let files = sources.iter().filter(|source| source.path.contains(GOLDEN));
    let golden: Vec<_> = files.flat_map(|file| file.text.lines()).collect();
    let items = items_of_apply(sources);
    let mut found = unknown_names(&items);
    for Item { source, lines, .. } in &items {
        for (line, before, literal) in source.literals() {
            let is_panic = PANICS.iter().any(|call| before.trim_end().ends_with(call));
            let is_sentence = lines.contains(&line) && literal.contains(' ') && !is_panic;
            if is_sentence && !golden.iter().any(|text| fills(text, literal)) {
                let hint = "add a case and a golden line to the core's `texts` test";
                found.push(source.at(line, format_args!("`apply` stores \"{literal}\" in hashed rows: {hint}")));
            }
        }
    }
    found
}

/// Reports the names that this rule relies on and the core no longer has, so that a rename cannot switch it off.
fn unknown_names(items: &[Item]) -> Vec<String> {
    let is_known = |name: &str| {
        items
            .iter()
            .any(|item| item.name == name || item.returns(name) || name == STATE && item.source.code.contains(name))
    };
    let unknown = STORED.iter().chain([&REFUSAL, &STATE]).filter(|name| !is_known(name));
    unknown.map(|name| format!("{}: the core has no `{name}`: update this rule", file!())).collect()
}

/// Returns the items that are part of `apply`, and the functions that build strings for them.
fn items_of_apply(sources: &[Source]) -> Vec<Item<'_>> {
    let mut all = Vec::new();
    for source in sources.iter().filter(|source| source.has_extension("rs")) {
        let is_in_crates = CRATES.iter().any(|path| source.path.starts_with(path));
        if !is_in_crates || OUTSIDE_APPLY.iter().any(|path| source.path.starts_with(path)) {
            continue;
        }
        let code: Vec<_> = source.code.lines().collect();
        for (line, name, length) in items(source, "fn") {
            let text = code[line - 1..][..length].join("\n");
            let (signature, body) = text.split_once('{').expect("an item has a body");
            if !source.is_test(line) {
                let signature = signature.to_owned();
                let body = body.to_owned();
                all.push(Item { source, name, lines: line..line + length, signature, body });
            }
        }
    }
    let (mut found, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(Item::is_part_of_apply);
    others.retain(|item| item.returns("String"));
    while let Some(at) = others.iter().position(|callee| found.iter().any(|item| item.calls(callee))) {
        found.push(others.swap_remove(at));
    }
    found
}

/// Returns the first line, name and line count of each item with this keyword in a Rust file, such as each `fn`.
fn items<'a>(source: &'a Source, keyword: &str) -> Vec<(usize, &'a str, usize)> {
    let tokens = if source.has_extension("rs") { source.tokens() } else { Vec::new() };
    let mut items = Vec::new();
    for (at, (line, _)) in tokens.iter().enumerate().filter(|(_, (_, token))| *token == keyword) {
        let mut depth = 0_usize;
        let mut aside = 0_usize;
        for (last, token) in &tokens[at..] {
            match *token {
                "(" | "[" => aside += 1,
                ")" | "]" => aside = aside.saturating_sub(1),
                "{" => depth += 1,
                "}" if depth == 1 => {
                    items.push((*line, tokens[at + 1].1, last - line + 1));
                    break;
                }
                "}" => depth = depth.saturating_sub(1),
                // A declaration, or a type.
                ";" if depth == 0 && aside == 0 => break,
                _ => {}
            }
        }
    }
    items
}

/// Returns whether `text` contains the format string `literal`, with anything in place of its arguments.
fn fills(text: &str, literal: &str) -> bool {
    let joined: String = literal.split("\\\n").map(str::trim_start).collect();
    let joined = joined.replace("\\\"", "\"");
    let mut parts = joined.split('{').map(|part| part.split_once('}').map_or(part, |(_, after)| after));
    parts.try_fold(text, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

#[test]
fn a_stored_sentence_without_a_golden_line_is_found() {
    let known = "fn validate() {}\nfn differences() {}\nfn legacy_text() {}\nimpl State {\n\
                 fn stop(&self) -> Result<(), Refusal> { refuse(format!(\"{id} is \\\n   not running\")) }\n";
    let found = |code: &str| {
        let golden = Source::new("agent/core/tests/texts/golden/6.txt", "stop: web-0 is not running");
        without_golden_line(&[golden, Source::new("agent/core/src/a.rs", format!("{known}{code}}}"))]).len()
    };
    assert_eq!(found("fn show(&self) -> String { \"not stored\".into() }"), 0);
    assert_eq!(found("fn end(&mut self) { self.task().expect(\"it is there\"); }"), 0);
    assert_eq!(found("fn start(&self) -> Result<(), Refusal> { refuse(\"it is running\") }"), 1);
    assert_eq!(found("fn end(&mut self) { self.end_task(\"it was lost\"); }"), 1);
    assert_eq!(found("fn end(&mut self) { self.end_task(why()); }\nfn why() -> String { \"it was lost\".into() }"), 1);
    assert_eq!(found("fn legacy_text(&self) -> String { \"it is reworded\".into() }"), 1);
    assert_eq!(without_golden_line(&[]).len(), STORED.len() + 2, "the names are gone");
}
