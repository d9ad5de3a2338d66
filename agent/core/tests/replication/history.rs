//! One history: a healthy start, random faults and operations, a recovery, and a last operation that must succeed.

use std::num::NonZeroU16;

use blixard_core::predict::forecast::DrainedVolumes;
use blixard_core::reconcile::replication_orders;
use blixard_model::command::Command;
use blixard_model::manifest::{VmSpec, VolumePolicy};
use blixard_model::replication::{CopyState, Fate, Guard};
use blixard_model::types::{Failover, Hypervisor, NodeId};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::Tracing;

use super::host::{Host, Part};
use super::invariants::Invariant;
use super::mutations::Mutation;
use super::operator::{rival, vm};
use super::world::{DB, World, index_of};

/// The CPUs of each host. The first three are servers.
pub const LAYOUTS: [&[u32]; 3] = [&[2, 2, 0], &[2, 2, 2], &[2, 0, 2, 2]];
pub const DISTURBANCES: u64 = 20;
/// The number of rounds within which the cluster must come to rest, and for which it must stay so.
pub const SETTLE_ROUNDS: u64 = 500;
pub const QUIET_ROUNDS: u64 = 10;

/// Returns a cluster in which the VM runs, with any copy in sync.
pub fn healthy_world(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut random = Random::new(seed);
    let layout = random.one_of(&LAYOUTS).unwrap();
    let spec = declaration(&mut random);
    let mut world = World::new(layout, spec, random);
    world.mutation = mutation;
    world.trace = tracing.begin(String::new);
    (0..10).for_each(|_| world.run_round());
    world.declare();
    world.settle(None);
    world
}

pub fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut world = healthy_world(seed, mutation, tracing);
    world.slowness = world.random.one_of(&[5, 25, 50]).unwrap();
    for _ in 0..DISTURBANCES {
        if world.checker.violation.is_some() {
            return world;
        }
        world.disturb();
        (0..world.random.one_of(&[0, 2, 6, 15, 30, 60]).unwrap()).for_each(|_| world.run_round());
    }
    world.recover();
    world.settle(None);
    if world.checker.violation.is_none() {
        world.leave_primary();
    }
    world
}

/// Kills hypervisors during resyncs, and relays while they prepare a guarantee. Random faults rarely hit that moment.
pub fn simulate_guarantees(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let mut world = healthy_world(seed, mutation, tracing);
    world.slowness = 25;
    for _ in 0..DISTURBANCES {
        world.provoke_resync();
        for _ in 0..30 {
            if world.random.percent(15) {
                world.kill_hypervisors(0..world.hosts.len());
            }
            world.run_round();
            let is_preparing = |host: &Host| host.run.guards.iter().any(|guard| matches!(guard, Guard::Prepared(_)));
            if let Some(host) = world.hosts.iter().position(is_preparing) {
                world.fail(host, Part::Relay, 1);
            }
        }
    }
    world
}

fn declaration(random: &mut Random) -> VmSpec {
    let hypervisor = if random.percent(15) { Hypervisor::Firecracker } else { Hypervisor::Qemu };
    let volumes = VolumePolicy {
        replicas: if hypervisor == Hypervisor::Qemu && random.percent(85) { 2 } else { 1 },
        sync_every_write: random.percent(30),
        move_on_drain: random.percent(30),
        standby_timeout_seconds: NonZeroU16::new(15),
    };
    let failover = if random.percent(30) { Failover::Manual } else { Failover::Automatic };
    VmSpec { hypervisor, volumes, failover, disk_mib: 100, min_healthy_seconds: Some(1), ..vm("db") }
}

impl World {
    /// Ends all faults, and does what only an operator can: uncordon hosts, free capacity and start the VM.
    pub fn recover(&mut self) {
        self.note(|| "faults end".to_owned());
        self.slowness = 0;
        self.commit_all();
        for host in 0..self.hosts.len() {
            self.hosts[host].faults.clear();
        }
        self.uncordon_all();
        self.log.push_back(Command::RemoveVm { name: rival() });
        self.declare();
    }

    /// Makes the instance leave its primary, by a failover, a drain or a move.
    pub fn leave_primary(&mut self) {
        let primary = self.state.volumes_on(&DB).expect("the instance is running");
        let mut others = self.state.nodes().keys().copied().filter(|node| *node != primary);
        let to = others.rfind(|node| self.hosts[index_of(*node)].cpus > 0).expect("two hosts with capacity remain");
        match self.random.below(4) {
            0 => self.drain(primary, DrainedVolumes::Move),
            1 | 2 if self.spec.volumes.is_replicated() => {
                self.fail(index_of(primary), Part::Power, u64::MAX);
                let placement = self.state.instances()[&DB].placement.as_ref().expect("the instance is running");
                if placement.unit.failover == Failover::Manual {
                    self.log.push_back(Command::SetNodeAlive { node: primary, alive: false });
                    self.log.push_back(Command::ConfirmDead { node: primary, abandon_volumes: false });
                }
            }
            _ => {
                self.log.push_back(Command::MoveVolumes {
                    instance: DB.clone(),
                    to,
                    force: false,
                    bandwidth_mib: None,
                });
            }
        }
        self.settle(Some(primary));
    }

    /// Runs until the guest writes on another host than `left`, and nothing else is left to do.
    pub fn settle(&mut self, left: Option<NodeId>) {
        let deadline = self.round + SETTLE_ROUNDS;
        let mut writes = self.checker.counts.writes;
        while self.round < deadline && self.checker.violation.is_none() {
            self.run_round();
            if self.round < self.last_change + QUIET_ROUNDS {
                writes = self.checker.counts.writes;
            } else if self.checker.counts.writes > writes && self.is_settled(left) {
                return;
            }
        }
        self.violate(Invariant::Progress, Self::describe);
    }

    pub fn is_settled(&self, left: Option<NodeId>) -> bool {
        let state = &self.state;
        let Some(primary) = state.volumes_on(&DB).filter(|primary| Some(*primary) != left) else { return false };
        let up = || self.hosts.iter().filter(|host| host.has(Part::Disk) && !state.is_removed(host.id));
        let has_candidate = up().any(|host| host.cpus > 0 && host.id != primary);
        let is_copied = match state.standby(&DB) {
            None => !self.spec.volumes.is_replicated(),
            Some(standby) => {
                (standby.copy == CopyState::InSync || !has_candidate)
                    && (standby.handover, standby.mode) == (None, self.spec.volumes.copy_mode())
                    && standby.reserved == state.request(&self.spec)
            }
        };
        let is_tidy = up().all(|host| {
            host.run.order == replication_orders(host.id, state).remove(&DB)
                && state.directories_on(host.id).iter().all(|found| found.fate == Fate::Kept && !found.abandoned)
        });
        self.hosts[index_of(primary)].runs_guest() && is_copied && is_tidy
    }
}
