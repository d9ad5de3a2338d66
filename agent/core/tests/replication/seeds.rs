//! Runs the simulation with many seeds in parallel.

use blixard_testkit::seeds::run_seeds;

use super::history::simulate;
use super::invariants::Counts;
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 600;

/// Runs one history. If it violates an invariant, it is repeated with a trace.
fn check(seed: u64) -> Counts {
    let world = simulate(seed, Mutation::None, false);
    if let Some((invariant, what)) = world.checker.violation {
        panic!("{}\n{invariant:?}: {what}", simulate(seed, Mutation::None, true).trace.unwrap_or_default());
    }
    world.checker.counts
}

#[expect(clippy::disallowed_macros, reason = "prints the counts")]
fn run_shard(part: u64) {
    let mut all = Counts::default();
    let add = |one: Counts| {
        all.entries += one.entries;
        all.writes += one.writes;
        all.syncs += one.syncs;
        all.promotions += one.promotions;
        all.swaps += one.swaps;
        all.reopenings += one.reopenings;
        all.replacements += one.replacements;
        all.older_copies += one.older_copies;
        all.abandoned += one.abandoned;
        all.restores += one.restores;
        all.recoveries += one.recoveries;
    };
    let Some(seeds) = run_seeds(part, SEEDS, check, add) else { return };
    eprintln!("{seeds} histories: {all:?}");
    let rare =
        [all.older_copies, all.abandoned, all.restores, all.recoveries, all.swaps, all.reopenings, all.replacements];
    assert!(all.promotions > seeds && rare.iter().all(|count| *count >= seeds / 100), "too little happened: {all:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [2_046, 6_743, 7_428, 10_309, 39_650] {
        check(seed);
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = [11, 11, 12].map(|seed| simulate(seed, Mutation::None, true).trace);
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
