//! Histories in which the disk of a standby goes back to any earlier state.
//!
//! A rollback can be detected only when the standby meets its primary, so it happens while the guest runs and nothing
//! else is under way. The earlier state may be from the middle of any fault or operation.

use blixard_testkit::sim::seeds::{Tracing, assert_coverage, check};

use super::disk::{Image, StandbyCopy};
use super::history::{DISTURBANCES, healthy_world};
use super::host::Part;
use super::mutations::Mutation;
use super::world::{DB, World, index_of};

/// Default number of seeds, across all shards.
const SEEDS: u64 = 40;

/// The copy that each host had after one round.
type Snapshots = Vec<Option<StandbyCopy>>;

fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut world = healthy_world(seed, mutation, tracing);
    world.checker.has_rollbacks = true;
    let mut snapshots = Vec::new();
    for _ in 0..DISTURBANCES / 4 {
        world.slowness = world.random.one_of(&[5, 25, 50]).unwrap();
        for _ in 0..world.random.below(4) {
            world.disturb();
            let rounds = world.random.one_of(&[0, 2, 6, 15, 30]).unwrap();
            snapshots.extend(world.run_with_snapshots(rounds));
        }

        world.recover();
        world.settle(None);
        let rounds = world.random.between(1, 20);
        snapshots.extend(world.run_with_snapshots(rounds));
        world.roll_back_standby(&snapshots);
        if world.checker.violation.is_some() {
            return world;
        }
    }
    world.leave_primary();
    world
}

impl World {
    fn run_with_snapshots(&mut self, rounds: u64) -> Vec<Snapshots> {
        let mut snapshots = Vec::new();
        for _ in 0..rounds {
            self.run_round();
            snapshots.push(self.hosts.iter().map(|host| host.copy).collect());
        }
        snapshots
    }

    /// Restores one of `snapshots` on the standby, usually a recent one, and waits until the cluster has recovered.
    fn roll_back_standby(&mut self, snapshots: &[Snapshots]) {
        let Some(standby) = self.state.standby(&DB).copied() else { return };
        let host = index_of(standby.node);
        let reach = self.random.one_of(&[4, 20, snapshots.len()]).unwrap().min(snapshots.len());
        let snapshot = snapshots[snapshots.len() - 1 - self.random.index(reach)][host];
        self.note(|| format!("node{} is rolled back to {snapshot:?}", host + 1));
        self.checker.counts.rollbacks += 1;
        self.checker.undetected_rollback = Some(standby.attempt);

        let stopped = self.random.one_of(&[Part::Power, Part::Relay]).unwrap();
        let rounds = self.random.one_of(&[1, 4, 40]).unwrap();
        self.fail(host, stopped, rounds);
        if let Some(primary) = self.state.volumes_on(&DB)
            && self.random.percent(30)
        {
            self.fail(index_of(primary), Part::Relay, 1);
        }
        self.hosts[host].copy = snapshot.map(|copy| StandbyCopy { image: Image::filled(copy.image.cache), ..copy });

        (0..rounds).for_each(|_| self.run_round());
        self.last_change = self.round;
        self.settle(None);
        self.checker.undetected_rollback = None;
    }
}

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| all.rollbacks >= seeds);
}

blixard_testkit::shard_tests!(run_shard);

mod mutations {
    use blixard_testkit::sim::seeds::assert_violates;

    use super::{Mutation, simulate};
    use crate::invariants::Invariant;
    use crate::mutations::SEEDS;

    #[test]
    fn a_guarantee_that_continues_with_an_earlier_copy_is_detected() {
        for mutation in [Mutation::IgnoresPosition, Mutation::TrustsUnclosedCopy, Mutation::ForgetsUnsyncedWrites] {
            assert_violates(simulate, SEEDS, mutation, Invariant::CopyIsCurrent);
        }
    }
}
