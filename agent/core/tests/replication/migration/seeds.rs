//! Runs the histories with migrations with many seeds in parallel.

use blixard_testkit::sim::seeds::{Tracing, assert_coverage, assert_deterministic, check};

use super::Mutation;
use super::history::simulate;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 100;

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).migrations.checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| {
        let common = [all.handovers_with_volumes, all.handovers_in_drains, all.early_aborts, all.aborts_on_hold];
        all.handovers > 2 * seeds
            && common.iter().all(|count| *count >= seeds / 5)
            && all.lost_sources.min(all.lost_targets) >= seeds / 100
    });
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [2_985, 8_403, 8_545] {
        check(simulate, seed);
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    assert_deterministic(|seed| simulate(seed, Mutation::None, Tracing::On).trace);
}
