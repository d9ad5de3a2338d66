//! Runs the histories with damage.

use blixard_testkit::sim::seeds::{assert_coverage, check};

use super::simulate;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 120;

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| all.damaged > seeds && all.hints.min(all.recoveries) > seeds / 10);
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [442, 2_335, 2_931, 3_575, 4_076, 7_511, 9_345] {
        check(simulate, seed);
    }
}
