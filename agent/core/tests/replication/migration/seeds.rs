//! Runs the histories with migrations with many seeds in parallel.

use blixard_testkit::seeds::run_seeds;

use super::Mutation;
use super::history::simulate;
use super::invariants::Counts;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 300;

/// Runs one history. If it violates an invariant, it is repeated with a trace.
fn check(seed: u64) -> Counts {
    let world = simulate(seed, Mutation::None, false);
    if let Some((invariant, what)) = world.checker.violation {
        panic!("{}\n{invariant:?}: {what}", simulate(seed, Mutation::None, true).trace.unwrap_or_default());
    }
    world.migrations.checker.counts
}

#[expect(clippy::disallowed_macros, reason = "prints the counts")]
fn run_shard(part: u64) {
    let mut all = Counts::default();
    let add = |one: Counts| {
        all.handovers += one.handovers;
        all.handovers_with_volumes += one.handovers_with_volumes;
        all.handovers_in_drains += one.handovers_in_drains;
        all.early_aborts += one.early_aborts;
        all.aborts += one.aborts;
        all.aborts_on_hold += one.aborts_on_hold;
        all.lost_sources += one.lost_sources;
        all.lost_targets += one.lost_targets;
    };
    let Some(seeds) = run_seeds(part, SEEDS, check, add) else { return };
    eprintln!("{seeds} histories: {all:?}");
    let common = [all.handovers_with_volumes, all.handovers_in_drains, all.early_aborts, all.aborts_on_hold];
    let is_covered = common.iter().all(|count| *count >= seeds / 5)
        && [all.lost_sources, all.lost_targets].iter().all(|count| *count >= seeds / 100);
    assert!(all.handovers > 2 * seeds && is_covered, "too little happened: {all:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [2_985, 8_403, 8_545] {
        check(seed);
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = [11, 11, 12].map(|seed| simulate(seed, Mutation::None, true).trace);
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
