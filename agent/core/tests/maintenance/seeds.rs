//! Runs the simulation with many seeds in parallel.

use blixard_testkit::seeds::run_seeds;

use super::history::{simulate, simulate_plans, simulate_with_rules};
use super::invariants::Counts;
use super::mutations::Mutation;
use super::world::World;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 4_000;
const SEEDS_WITH_RULES: u64 = 2_000;
const SEEDS_WITH_PLANS: u64 = 2_000;

/// Runs one history. If it violates an invariant, it is repeated with a trace.
fn check(simulate: fn(u64, Mutation, bool) -> World, seed: u64) -> Counts {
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
        all.operations += one.operations;
        all.entries += one.entries;
        all.stops += one.stops;
        all.evictions += one.evictions;
        all.refused += one.refused;
        all.reboots += one.reboots;
        all.failed_releases += one.failed_releases;
        all.probation_crashes += one.probation_crashes;
        all.power_cycles += one.power_cycles;
    };
    let Some(seeds) = run_seeds(part, SEEDS, |seed| check(simulate, seed), add) else { return };
    eprintln!("{seeds} histories: {all:?}");
    let rare = [all.evictions, all.refused, all.reboots, all.failed_releases, all.probation_crashes, all.power_cycles];
    assert!(all.stops >= seeds && rare.iter().all(|count| *count >= seeds / 100), "too little happened: {all:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn predictions_hold_in_rare_histories_with_affinity_and_preemption() {
    for seed in [13_036, 16_955, 22_917] {
        check(simulate_with_rules, seed);
    }
}

mod with_rules {
    use super::{Counts, SEEDS_WITH_RULES, check, run_seeds, simulate_with_rules};

    fn run_shard(part: u64) {
        let mut all = [0; 3];
        let add =
            |one: Counts| all = [all[0] + one.relocations, all[1] + one.preemptions, all[2] + one.predicted_outages];
        let seeds = run_seeds(part, SEEDS_WITH_RULES, |seed| check(simulate_with_rules, seed), add);
        assert!(seeds.is_none_or(|seeds| all.iter().all(|count| *count > seeds / 200)), "too little happened: {all:?}");
    }

    blixard_testkit::shard_tests!(run_shard);
}

mod with_plans {
    use super::{Counts, SEEDS_WITH_PLANS, check, run_seeds, simulate_plans};

    fn run_shard(part: u64) {
        let mut plans = 0;
        let mut outages = 0;
        let add = |one: Counts| {
            plans += one.checked_plans;
            outages += one.planned_outages;
        };
        let seeds = run_seeds(part, SEEDS_WITH_PLANS, |seed| check(simulate_plans, seed), add);
        assert!(seeds.is_none_or(|seeds| plans > seeds && outages > seeds / 10), "{plans} plans, {outages} outages");
    }

    blixard_testkit::shard_tests!(run_shard);
}

#[test]
fn invariants_hold_for_seeds_that_once_failed() {
    for seed in [91_057, 214_868, 330_993, 479_547] {
        check(simulate, seed);
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    let traces = [11, 11, 12].map(|seed| simulate(seed, Mutation::None, true).trace);
    assert_eq!(traces[0], traces[1]);
    assert_ne!(traces[0], traces[2]);
}
