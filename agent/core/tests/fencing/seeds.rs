//! Runs the simulation with many seeds in parallel.

use blixard_testkit::sim::seeds::{assert_coverage, assert_deterministic};

use super::faults::simulate;
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 40;

fn run_shard(part: u64) {
    let count = |seed| simulate(seed, Mutation::None).facts.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| {
        let each =
            [(all.starts, 20), (all.refused, 10), (all.stops, 2), (all.armed, 10), (all.fenced, 1), (all.addresses, 2)];
        let some =
            [all.resets, all.hung, all.frozen, all.confirmed, all.emptied, all.stopped, all.recovered, all.restored];
        each.iter().all(|(count, least)| count / seeds >= *least)
            && some.iter().chain([&all.resumed]).all(|count| *count >= seeds / 5)
            && [all.stalled_failovers, all.hung_followers].iter().all(|count| *count >= seeds / 10)
    });
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn same_seed_gives_the_same_trace() {
    assert_deterministic(|seed| {
        let trace = simulate(seed, Mutation::None).trace;
        assert!(trace.len() > 100);
        trace
    });
}
