//! Runs the simulation with many seeds in parallel.

use blixard_testkit::sim::seeds::{assert_coverage, assert_deterministic};

use super::disk::Failed;
use super::faults::simulate;
use super::invariants::Counts;
use super::members::Action;
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 160;

fn count(seed: u64) -> Counts {
    let facts = simulate(seed, Mutation::None).facts;
    Counts { acknowledged: facts.acknowledged.len() as u64, ..facts.counts }
}

fn run_shard(part: u64) {
    assert_coverage(part, SEEDS, count, |all, seeds| {
        let each = [(all.acknowledged, 100), (all.elections, 3), (all.crashes, 3), (all.jumps, 4), (all.reads, 10)];
        each.iter().all(|(count, least)| count / seeds >= *least)
            && all.snapshots > seeds / 4
            && all.changes > seeds / 2
            && all.failed.of(Failed::Log) >= seeds / 4
            && all.failed.of(Failed::Checkpoint) >= seeds / 2
            && all.failed.of(Failed::Install) >= seeds / 50
            && all.failed.of(Failed::LostLog) >= seeds / 20
            && Action::ALL.into_iter().all(|action| all.actions.of(action) >= seeds / 20)
            && all.superseded >= seeds / 40
            && all.after_install.elections >= seeds / 10
            && all.after_install.snapshot_requests >= seeds / 100
            && all.after_install.crashes >= seeds / 10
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
