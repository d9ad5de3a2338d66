//! Checks the parts of other files that are generated from the table of problems. `BLIXARD_WRITE=1` rewrites them.

use blixard_proto::problem::{AlertClass, MonitoringRule, ProblemCode, ProblemRow};
use blixard_testkit::generated::{assert_current, assert_table_current};

fn rows() -> impl Iterator<Item = &'static ProblemRow> {
    ProblemCode::ALL.iter().map(|code| code.row())
}

/// Replaces the text that follows the `markers`, each after the one before, up to the next `end`.
fn replace(text: &mut String, markers: &[&str], end: &str, replacement: &str) {
    let start = markers.iter().fold(0, |at, marker| at + text[at..].find(marker).expect(marker) + marker.len());
    let length = text[start..].find(end).expect(end);
    text.replace_range(start..start + length, replacement);
}

/// Returns when a problem is notified, in the words that `docs/reference/problems.md` explains.
fn notified(row: &ProblemRow) -> &'static str {
    match row.alert {
        // The leader ignores the lack of a quorum, but each host reports it for itself.
        _ if row.code == "no-leader" => "by each host",
        _ if row.code == "quorum-lost" => "as `no-leader`",
        AlertClass::Fault => "promptly",
        AlertClass::Consequence => "promptly, except in maintenance",
        AlertClass::Transient | AlertClass::SlowConsequence => "late",
        AlertClass::Ignored => "never",
    }
}

#[test]
fn the_reference_of_problems_is_up_to_date() {
    let entry = |row: &ProblemRow| {
        format!("| `{}` | {} | {} | {} |\n", row.code, row.severity.as_str(), notified(row), row.meaning)
    };
    assert_table_current("docs/reference/problems.md", "Problem codes", &rows().map(entry).collect::<String>());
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
