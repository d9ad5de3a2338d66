//! Golden tests for the text that `apply` stores: refusals, manifest differences, task and rollout reasons.
//!
//! This text is in rows that servers hash and compare. If two releases word it differently, a server diverges and stops
//! during a rolling upgrade. The text of a released feature level is therefore frozen.
//!
//! Every case runs at each level from [`FIRST`] to the newest. `golden/6.txt` has all text of level 6; the file of a later
//! level has only the lines that are new or different from that level on.
//!
//! From level 7 on, `apply` stores refusals, manifest differences and task abort reasons as values. The golden line of
//! a value shows the variant and its fields, and `core/tests/format` pins its encoding.
//!
//! To add a text, gate it on an unreleased level in `apply`, add a case, and copy the line that the failing test prints
//! into that level's file. The tidy test reports string literals in `apply` that no file has.

mod cluster;
mod hosts;
mod manifests;
mod tasks;
mod vms;

use std::collections::BTreeMap;

use blixard_model::types::Level;
use cluster::Cluster;

/// The first level with a golden file. Cases for text that only older levels store set their own level.
const FIRST: Level = Level(6);
/// The golden file of each level.
const GOLDEN: &[(Level, &str)] = &[(Level(6), include_str!("golden/6.txt")), (Level(7), include_str!("golden/7.txt"))];

/// Each function gets a new cluster, and records the text of its cases there.
const CASES: &[fn(&mut Cluster)] = &[
    hosts::entries,
    hosts::joining,
    hosts::tokens,
    hosts::recovery,
    hosts::removal,
    hosts::leases,
    hosts::authority,
    hosts::users,
    manifests::invalid_settings,
    manifests::invalid_vms,
    manifests::history,
    manifests::changed_settings,
    manifests::changed_vms,
    tasks::submission,
    tasks::ends,
    tasks::limits,
    vms::ownership,
    vms::placement,
    vms::unavailable_hosts,
    vms::moves,
    vms::rollouts,
    vms::saved_files,
    vms::values,
];

const FROZEN: &str = "\
`apply` stores this text in rows that servers hash and compare. If it differs between two releases, a server diverges \
and stops during a rolling upgrade.
Levels up to 11 are released: restore the text and do not edit the golden file. Gate new or reworded text on a later level.
For an unreleased level: add the `now` lines to its golden file.";

/// Text by the name of its case.
type Texts = BTreeMap<String, String>;

fn golden(level: Level) -> Texts {
    let lines = GOLDEN.iter().filter(|(since, _)| *since <= level).flat_map(|(_, file)| file.lines());
    let cases = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let cases = cases.map(|line| line.split_once(": ").expect("a line is `CASE: TEXT`"));
    cases.map(|(case, text)| (case.to_owned(), text.to_owned())).collect()
}

fn stored(level: Level) -> Texts {
    let mut texts = Texts::new();
    for cases in CASES {
        let mut cluster = Cluster::new(level);
        cases(&mut cluster);
        for (case, text) in cluster.into_texts() {
            assert!(texts.insert(case.clone(), text).is_none(), "two cases are named {case:?}");
        }
    }
    texts
}

/// Returns the lines of `texts` that `others` lacks, each after `prefix`.
fn missing_from(others: &Texts, texts: &Texts, prefix: &str) -> Vec<String> {
    let missing = texts.iter().filter(|(case, text)| others.get(*case) != Some(text));
    missing.map(|(case, text)| format!("{prefix} {case}: {text}")).collect()
}

#[test]
fn apply_stores_the_golden_text_of_each_feature_level() {
    for level in (FIRST.0..=Level::NEWEST.0).map(Level) {
        let held = golden(level);
        let stored = stored(level);
        let lines = [missing_from(&stored, &held, "was"), missing_from(&held, &stored, "now")].concat();
        assert!(lines.is_empty(), "stored text differs from golden/{level}.txt:\n\n{}\n\n{FROZEN}\n", lines.join("\n"));
    }
}
