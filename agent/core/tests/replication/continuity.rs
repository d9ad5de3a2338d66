//! Histories of maintenance without faults: the VM always has a current copy, and survives the loss of its primary at any step.

use std::num::NonZeroU16;

use blixard_core::predict::forecast::DrainedVolumes;
use blixard_model::command::Command;
use blixard_model::manifest::{VmSpec, VolumePolicy};
use blixard_model::types::{Failover, NodeId};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::{Tracing, assert_coverage, check};

use super::host::Part;
use super::invariants::Invariant;
use super::mutations::Mutation;
use super::operator::vm;
use super::world::{DB, World, index_of};

/// Default number of seeds, across all shards.
const SEEDS: u64 = 80;
const OPERATIONS: u64 = 3;
/// More than any operation takes.
const OPERATION_ROUNDS: u64 = 90;

fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let volumes = VolumePolicy { replicas: 2, standby_timeout_seconds: NonZeroU16::new(15), ..VolumePolicy::default() };
    let spec =
        VmSpec { volumes, failover: Failover::Automatic, disk_mib: 100, min_healthy_seconds: Some(1), ..vm("db") };
    let mut world = World::new(&[2, 2, 2], spec, Random::new(seed));
    world.mutation = mutation;
    world.trace = tracing.begin(String::new);
    world.stops_gracefully = true;
    world.migrations.is_enabled = true;
    (0..10).for_each(|_| world.run_round());
    world.declare();
    world.settle(None);
    for _ in 0..OPERATIONS {
        world.begin_maintenance();
        world.run_protected(OPERATION_ROUNDS);
        world.uncordon_all();
        world.declare();
        world.run_protected(OPERATION_ROUNDS / 3);
    }
    world.begin_maintenance();
    let rounds = world.random.below(OPERATION_ROUNDS / 2);
    world.run_protected(rounds);
    world.lose_primary();
    world
}

impl World {
    fn begin_maintenance(&mut self) {
        let primary = self.state.volumes_on(&DB).expect("the instance has volumes");
        let to = NodeId((primary.0 + self.random.below(2)) % 3 + 1);
        let instance = DB.clone();
        let command = match self.random.below(5) {
            0 => Command::Restart { instance, force: true },
            1 => Command::SetVmRunning { name: instance.vm, running: false },
            2 => Command::MoveVolumes { instance, to, force: false, bandwidth_mib: None },
            3 => Command::Migrate { instance, to, bandwidth_mib: None },
            _ => return self.drain(primary, DrainedVolumes::Stay),
        };
        self.log.push_back(command);
    }

    fn run_protected(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.run_round();
            self.require(self.state.has_current_copy(&DB), Invariant::AlwaysProtected, Self::describe);
        }
    }

    /// Cuts the power of the primary for good. The VM must continue without an operator's choice of a copy.
    fn lose_primary(&mut self) {
        self.commit_all();
        let primary = self.state.volumes_on(&DB).expect("the instance has volumes");
        self.fail(index_of(primary), Part::Power, u64::MAX);
        self.uncordon_all();
        self.declare();
        self.settle(Some(primary));
    }
}

fn run_shard(part: u64) {
    // A history counts only if it has a swap, a reopening and a replacement.
    let count = |seed| {
        let counts = check(simulate, seed).checker.counts;
        counts.swaps.min(counts.reopenings).min(counts.replacements)
    };
    assert_coverage(part, SEEDS, count, |complete, seeds| *complete >= seeds / 10);
}

blixard_testkit::shard_tests!(run_shard);
