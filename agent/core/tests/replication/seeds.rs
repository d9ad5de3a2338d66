//! Runs the simulation with many seeds in parallel.

use blixard_testkit::sim::seeds::{Tracing, assert_coverage, assert_deterministic, check};

use super::history::simulate;
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 200;

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| {
        let rare = [
            all.older_copies,
            all.abandoned,
            all.restores,
            all.recoveries,
            all.swaps,
            all.reopenings,
            all.replacements,
        ];
        all.promotions > seeds && rare.iter().all(|count| *count >= seeds / 100)
    });
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [2_046, 6_743, 7_428, 10_309, 39_650] {
        check(simulate, seed);
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    assert_deterministic(|seed| simulate(seed, Mutation::None, Tracing::On).trace);
}
