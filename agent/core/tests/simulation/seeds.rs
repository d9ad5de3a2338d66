//! Runs the simulation with many seeds in parallel.

use std::collections::BTreeMap;

use blixard_testkit::seeds::run_seeds;

use super::disk::Failed;
use super::faults::simulate;
use super::invariants::AfterInstall;
use super::members::Action;
use super::mutations::Mutation;
use super::world::World;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 400;

/// Coverage counters for events that the runs must contain.
#[derive(Default, Debug)]
struct Counts {
    acknowledged: u64,
    elections: u64,
    crashes: u64,
    failed: BTreeMap<Failed, u64>,
    jumps: u64,
    snapshots: u64,
    changes: u64,
    actions: BTreeMap<Action, u64>,
    reads: u64,
    superseded: u64,
    after_install: AfterInstall,
}

#[expect(clippy::disallowed_macros, reason = "prints the failing seed")]
fn run_shard(part: u64) {
    let mut counts = Counts::default();
    let count = |world: World| {
        counts.acknowledged += world.facts.acknowledged.len() as u64;
        counts.elections += world.facts.elections;
        counts.crashes += world.facts.crashes;
        for (failed, count) in world.facts.failed {
            *counts.failed.entry(failed).or_default() += count;
        }
        counts.jumps += world.facts.jumps;
        counts.snapshots += world.facts.snapshots;
        counts.changes += world.facts.changes;
        for (action, count) in world.facts.actions {
            *counts.actions.entry(action).or_default() += count;
        }
        counts.reads += world.facts.reads;
        counts.superseded += world.facts.superseded;
        let AfterInstall { elections, snapshot_requests, crashes } = world.facts.after_install;
        counts.after_install.elections += elections;
        counts.after_install.snapshot_requests += snapshot_requests;
        counts.after_install.crashes += crashes;
    };
    let lived = run_seeds(part, SEEDS, |seed| simulate(seed, Mutation::None), count);
    let Some(seeds) = lived else { return };
    eprintln!("{seeds} histories: {counts:?}");
    let Counts { acknowledged, elections, crashes, jumps, snapshots, changes, reads, after_install, .. } = counts;
    let each = [(acknowledged, 100), (elections, 3), (crashes, 3), (jumps, 4), (reads, 10)];
    assert!(each.iter().all(|(count, least)| count / seeds >= *least), "too little happened: {counts:?}");
    assert!(snapshots > seeds / 4 && changes > seeds / 2, "too little happened: {counts:?}");
    let [log, checkpoint, install] = [Failed::Log, Failed::Checkpoint, Failed::Install]
        .map(|failed| counts.failed.get(&failed).copied().unwrap_or_default());
    let enough = log >= seeds / 4 && checkpoint >= seeds / 2 && install >= seeds / 50;
    assert!(enough, "too little failed: {counts:?}");
    for action in Action::ALL {
        let count = counts.actions.get(&action).copied().unwrap_or_default();
        assert!(count >= seeds / 20, "too little {action:?}: {counts:?}");
    }
    assert!(counts.superseded >= seeds / 40, "too few were superseded: {counts:?}");
    let lost = counts.failed.get(&Failed::LostLog).copied().unwrap_or_default();
    assert!(lost >= seeds / 20, "too few lost their log: {counts:?}");
    let AfterInstall { elections, snapshot_requests, crashes } = after_install;
    let enough = elections >= seeds / 10 && snapshot_requests >= seeds / 100 && crashes >= seeds / 10;
    assert!(enough, "too little happened: {counts:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = [11, 11, 12].map(|seed| simulate(seed, Mutation::None).trace);
    assert!(traces[0].len() > 100);
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
