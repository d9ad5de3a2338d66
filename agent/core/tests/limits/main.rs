//! The input limits: they are documented and enforced, and input within them cannot block the Raft loop.

mod allocations;
mod cluster;
mod raft_loop;
mod refusals;

use blixard_model::limits::{ALL, Limit};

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
fn the_documented_limits_equal_the_constants() {
    let rows = include_str!("../../../../docs/reference/limits.md").lines().filter(|line| line.starts_with("| "));
    let rows: Vec<_> = rows.filter(|row| !["| item | limit |", "| --- | --- |"].contains(row)).collect();
    let expected: Vec<_> = ALL.iter().map(|limit| format!("| {} | {} |", limit.item, documented(*limit))).collect();
    assert_eq!(rows, expected);
}
