//! Runs the simulation with many seeds in parallel.

use blixard_testkit::sim::seeds::{Tracing, assert_coverage, assert_deterministic, check};

use super::history::{simulate, simulate_plans, simulate_with_data, simulate_with_rules};
use super::mutations::Mutation;

/// Default number of seeds, across all shards.
const SEEDS: u64 = 1_200;
const SEEDS_WITH_RULES: u64 = 800;
const SEEDS_WITH_PLANS: u64 = 400;
const SEEDS_WITH_DATA: u64 = 600;

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| {
        let rare =
            [all.evictions, all.refused, all.reboots, all.failed_releases, all.probation_crashes, all.power_cycles];
        let checks = [all.changed_checks, all.failed_checks];
        all.stops >= seeds
            && all.concurrent_evictions >= seeds / 100
            && rare.iter().chain(&checks).all(|count| *count >= seeds / 100)
    });
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn predictions_hold_in_rare_histories_with_affinity_and_preemption() {
    for seed in [13_036, 16_955, 22_917] {
        check(simulate_with_rules, seed);
    }
}

/// In this history, a VM kept the last free CPU from the one that had to stop before it.
#[test]
fn the_stop_order_does_not_block_a_drain_with_little_capacity() {
    check(simulate_with_rules, 657);
}

/// In this history, a halted rollout keeps a runner that an instance of another VM already runs.
#[test]
fn an_instance_that_cannot_get_its_runner_back_is_a_predicted_outage() {
    check(simulate_with_rules, 1_000);
}

mod with_rules {
    use super::{SEEDS_WITH_RULES, assert_coverage, check, simulate_with_rules};

    fn run_shard(part: u64) {
        let count = |seed| check(simulate_with_rules, seed).checker.counts;
        assert_coverage(part, SEEDS_WITH_RULES, count, |all, seeds| {
            [all.relocations, all.preemptions, all.predicted_outages].iter().all(|count| *count > seeds / 200)
        });
    }

    blixard_testkit::shard_tests!(run_shard);
}

mod with_plans {
    use super::{SEEDS_WITH_PLANS, assert_coverage, check, simulate_plans};

    fn run_shard(part: u64) {
        let count = |seed| check(simulate_plans, seed).checker.counts;
        assert_coverage(part, SEEDS_WITH_PLANS, count, |all, seeds| {
            all.checked_plans > seeds && all.planned_outages > seeds / 10
        });
    }

    blixard_testkit::shard_tests!(run_shard);
}

/// In these histories, a held guest was stopped outside the budget, and a repeated hold cancelled a rollback.
#[test]
fn invariants_hold_in_rare_histories_with_holds() {
    for seed in [931, 1_686, 2_705, 3_581, 3_718, 3_963, 4_468, 7_747, 8_948] {
        check(simulate_with_data, seed);
    }
}

mod with_data {
    use super::{SEEDS_WITH_DATA, assert_coverage, check, simulate_with_data};

    fn run_shard(part: u64) {
        let count = |seed| check(simulate_with_data, seed).checker.counts;
        assert_coverage(part, SEEDS_WITH_DATA, count, |all, seeds| {
            let frequent = [all.restores, all.pending_manifests, all.returns, all.arrivals];
            let holds = [all.earlier_runner_holds, all.directory_holds, all.resolved_holds];
            frequent.iter().all(|count| *count > seeds / 5) && holds.iter().all(|count| *count > seeds / 50)
        });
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
    assert_deterministic(|seed| simulate(seed, Mutation::None, Tracing::On).trace);
    assert_deterministic(|seed| simulate_with_data(seed, Mutation::None, Tracing::On).trace);
}
