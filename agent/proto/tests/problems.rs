//! Checks the parts of other files that are generated from the table of problems. `BLIXARD_WRITE=1` rewrites them.

use std::path::Path;

use blixard_proto::problem::{AlertClass, MonitoringRule, ProblemCode, ProblemRow};

fn rows() -> impl Iterator<Item = &'static ProblemRow> {
    ProblemCode::ALL.iter().map(|code| code.row())
}

/// Asserts that `regenerate` does not change the file at `path`, which is relative to the repository.
fn assert_current(path: &str, regenerate: impl Fn(&mut String)) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let committed = std::fs::read_to_string(&file).expect(path);
    let mut fresh = committed.clone();
    regenerate(&mut fresh);

    if std::env::var_os("BLIXARD_WRITE").is_some() {
        std::fs::write(&file, fresh).expect(path);
    } else {
        assert!(fresh == committed, "{path} is out of date; run BLIXARD_WRITE=1 tests/cargo test --test problems");
    }
}

/// Replaces the text that follows the `markers`, each after the one before, up to the next `end`.
fn replace(text: &mut String, markers: &[&str], end: &str, replacement: &str) {
    let start = markers.iter().fold(0, |at, marker| at + text[at..].find(marker).expect(marker) + marker.len());
    let length = text[start..].find(end).expect(end);
    text.replace_range(start..start + length, replacement);
}

#[test]
fn the_troubleshooting_page_has_every_row() {
    let entry = |row: &ProblemRow| format!("| `{}` | {} | {} |", row.code, row.severity.as_str(), row.meaning);
    let table = rows().map(entry).collect::<Vec<_>>().join("\n");
    assert_current("docs/reference/troubleshooting.md", |page| {
        replace(page, &["| code | severity | meaning |\n", "\n"], "\n\n", &table);
    });
}

#[test]
fn the_notifications_page_lists_what_is_never_reported() {
    // Each host reports the lack of a quorum for itself, which has its own row on that page.
    let is_quorum = |row: &ProblemRow| matches!(row.code, "no-leader" | "quorum-lost");
    let ignored = rows().filter(|row| row.alert == AlertClass::Ignored && !is_quorum(row));
    let codes = ignored.map(|row| format!("`{}`", row.code)).collect::<Vec<_>>().join(", ");
    assert_current("docs/reference/notifications.md", |page| {
        replace(page, &["| `agent-failed`", "\n| "], " | never |", &codes);
    });
}

#[test]
fn the_monitoring_rules_select_the_codes_of_their_rows() {
    let codes_of = |rule: MonitoringRule| rows().filter(move |row| row.rule == Some(rule)).map(|row| row.code);
    assert_current("modules/monitoring/alerts.yml", |rules| {
        for rule in rows().filter_map(|row| row.rule) {
            let codes = codes_of(rule).collect::<Vec<_>>().join("|");
            replace(rules, &[&format!("- alert: Blixard{rule:?}\n"), "{code=~\""], "\"", &codes);
        }
    });
}
