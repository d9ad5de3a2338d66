//! The input limits: they are documented and enforced, and input within them cannot block the Raft loop.

mod allocations;
mod cluster;
mod raft_loop;
mod refusals;

use blixard_model::limits::{self, Limit};
use blixard_testkit::generated::assert_table_current;

/// The sections of docs/reference/limits.md, each with its first limit.
const SECTIONS: [(&str, Limit); 7] = [
    ("Manifest", limits::MANIFEST_FILE),
    ("One VM", limits::VM_NAME),
    ("Labels", limits::LABELS),
    ("Host configuration", limits::CONFIG_FILE),
    ("Files", limits::SECRET_FILE),
    ("Requests", limits::REQUEST),
    ("Commands between hosts", limits::LOG_ENTRY),
];

/// Formats a limit as docs/reference/limits.md does.
fn documented(Limit { max, unit, .. }: Limit) -> String {
    match (unit, max) {
        ("bytes", _) if max % (1 << 20) == 0 => format!("{} MiB", max >> 20),
        ("bytes", _) if max % (1 << 10) == 0 => format!("{} KiB", max >> 10),
        (_, 1_000_000..) => format!("{},{:03},{:03} {unit}", max / 1_000_000, max / 1000 % 1000, max % 1000),
        (_, 1000..) => format!("{},{:03} {unit}", max / 1000, max % 1000),
        _ => format!("{max} {unit}"),
    }
}

#[test]
fn the_reference_of_limits_is_up_to_date() {
    let entry = |limit: &Limit| format!("| {} | {} |\n", limit.item, documented(*limit));
    let mut remaining = limits::ALL.to_vec();
    for (heading, first) in SECTIONS.into_iter().rev() {
        let start = remaining.iter().position(|limit| *limit == first).expect("the sections are in order");
        let rows: String = remaining.split_off(start).iter().map(entry).collect();
        assert_table_current("docs/reference/limits.md", heading, &rows);
    }
    assert_eq!(remaining, [], "these limits precede the first section");
}
