//! Runs the simulation with many seeds in parallel.

use blixard_testkit::seeds::run_seeds;

use super::faults::simulate;
use super::invariants::Checker;
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 100;

#[expect(clippy::disallowed_macros, reason = "prints the failing seed")]
fn run_shard(part: u64) {
    let mut all = Checker::new(part);
    let lived = run_seeds(part, SEEDS, |seed| simulate(seed, Mutation::None), |world| all.add(&world.facts));
    let Some(seeds) = lived else { return };
    eprintln!("{seeds} histories: {all:?}");
    let Checker { starts, refused, stops, armed, fenced, .. } = all;
    let each = [(starts, 20), (refused, 10), (stops, 2), (armed, 10), (fenced, 1)];
    assert!(each.iter().all(|(count, least)| count / seeds >= *least), "too little happened: {all:?}");
    let some = [all.resets, all.hung, all.frozen, all.confirmed, all.emptied, all.stopped, all.recovered, all.restored];
    assert!(some.iter().chain([&all.resumed]).all(|count| *count >= seeds / 5), "too little happened: {all:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = [11, 11, 12].map(|seed| simulate(seed, Mutation::None).trace);
    assert!(traces[0].len() > 100);
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
