//! A simulated host, grouped by what survives the exit of a process and the loss of power.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use blixard_core::state::{Assignment, State};
use blixard_model::migration;
use blixard_model::replication::{CopyReport, Guard, ReplicationOrder};
use blixard_model::types::{Attempt, Failover, Generation, Hash, InstanceId, NodeId};
use blixard_model::unit::VmUnit;
use blixard_testkit::random::Random;

use super::disk::{Blocks, Directory, Image, Proof, StandbyCopy};
use super::guest::{Process, RunState, Stage, WritingGuest};
use super::migration::{Hold, Migrator};
use super::primary::Primary;
use super::standby::Session;
use super::world::DB;

/// The parts of a host that can fail and recover independently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    Power,
    Agent,
    Relay,
    /// The connection to the servers.
    ClusterNetwork,
    /// The connection to other relays.
    StorageNetwork,
    /// Free space for a standby's copy.
    Space,
    /// The disk of the volumes, which returns errors.
    Disk,
    /// The same disk, which hangs.
    DiskResponse,
    /// The lease, without which an automatic instance is suspended. It resumes unless the host is fenced first.
    Lease,
}

/// The run directory, which is lost at boot.
#[derive(Clone, Default)]
pub struct RunDir {
    pub order: Option<ReplicationOrder>,
    /// The stored guards of the standby and of any successor. Empty until the relay has been a primary.
    pub guards: Vec<Guard>,
    /// What each standby is expected to prove. Only the histories with rollbacks store that.
    pub proofs: Vec<(NodeId, Proof)>,
    /// The hypervisor that has writes in flight, or had when it exited.
    pub writer: Option<u32>,
    pub report: Option<(Attempt, CopyReport)>,
    pub units: BTreeMap<InstanceId, VmUnit>,
    pub migration: Option<migration::MigrationOrder>,
    pub migration_report: Option<(Attempt, migration::MigrationReport)>,
    /// Whether a thread of the relay has begun to send the guest, and has not ended in order.
    pub was_sending: bool,
    pub hold: Option<Hold>,
    /// The last generation of the instance that the fence has stopped in this epoch, and so never admits again.
    pub stopped: Option<Generation>,
}

/// The memory of the relay.
#[derive(Clone, Default)]
pub struct Relay {
    /// One for the standby, and one for any successor.
    pub primaries: Vec<Primary>,
    /// The attempt in which this host's files equalled the other host's, and their [`Host::stamp`].
    pub handoff: Option<(Attempt, u32)>,
    pub session: Option<Session>,
    pub migrator: Option<Migrator>,
}

#[derive(Clone)]
pub struct Host {
    pub id: NodeId,
    pub cpus: u32,
    /// The failed parts, each with the time at which it recovers.
    pub faults: Vec<(Part, u64)>,
    pub directory: Option<Directory>,
    /// Changes, like a file's status, when a guest starts on the volumes or a restore replaces them.
    pub stamp: u32,
    pub copy: Option<StandbyCopy>,
    pub set_aside: Vec<Blocks>,
    pub run: RunDir,
    pub relay: Relay,
    /// The launcher, hypervisor or restore job of the instance.
    pub process: Option<Process>,
    /// The agent's view of the cluster, and the assignments that are on their way to it.
    pub view: Option<Rc<State>>,
    pub assignments: VecDeque<Assignment>,
    /// Whether a unit was stopped or the view has changed since the agent's last pass.
    pub is_dirty: bool,
    pub boots: u8,
    /// Changes whenever the fence loses its lease.
    pub nonce: u8,
    /// The last boot of the guest that a fault has ended on this host.
    pub lost_boot: Option<u32>,
}

impl Host {
    pub fn new(id: NodeId, cpus: u32) -> Self {
        Self {
            id,
            cpus,
            faults: Vec::new(),
            directory: None,
            stamp: 0,
            copy: None,
            set_aside: Vec::new(),
            run: RunDir::default(),
            relay: Relay::default(),
            process: None,
            view: None,
            assignments: VecDeque::new(),
            is_dirty: true,
            boots: 0,
            nonce: 0,
            lost_boot: None,
        }
    }

    pub fn has(&self, part: Part) -> bool {
        self.faults.iter().all(|(failed, _)| *failed != part && *failed != Part::Power)
    }

    pub fn reaches_cluster(&self) -> bool {
        self.has(Part::Agent) && self.has(Part::ClusterNetwork)
    }

    pub fn is_suspended(&self) -> bool {
        !self.has(Part::Lease) && self.run.units.get(&DB).is_some_and(|unit| unit.failover == Failover::Automatic)
    }

    pub fn has_failed_disk(&self) -> bool {
        self.has(Part::Power) && !self.has(Part::Disk)
    }

    pub fn can_use_disk(&self) -> bool {
        self.has(Part::Disk) && self.has(Part::DiskResponse)
    }

    pub fn set_directory_aside(&mut self) {
        let directory = self.directory.take().filter(|directory| !directory.is_missing);
        self.set_aside.extend(directory.map(|directory| directory.image.cache));
        self.is_dirty = true;
    }

    pub fn set_copy_aside(&mut self) {
        self.set_aside.extend(self.copy.take().filter(StandbyCopy::is_worth_keeping).map(|copy| copy.last_complete()));
    }

    pub fn boot(&self) -> Hash {
        Hash::from_bytes([self.boots; 32])
    }

    pub fn runs_guest(&self) -> bool {
        self.guest().is_some_and(|guest| guest.state == RunState::Running)
    }

    /// Returns the guest in this host's hypervisor, even if it is paused.
    pub fn guest(&self) -> Option<&WritingGuest> {
        if let Stage::Running(guest) = &self.process.as_ref()?.stage { Some(guest) } else { None }
    }

    pub fn guest_mut(&mut self) -> Option<&mut WritingGuest> {
        self.process.as_mut()?.guest()
    }

    /// Returns whether the hypervisor has the files of a copy that is not installed yet.
    pub fn uses_copy(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.uses_copy)
    }

    /// Returns the hypervisor's guest and its disk.
    pub fn guest_and_image(&mut self) -> Option<(&mut WritingGuest, &mut Image)> {
        let image = if self.uses_copy() { &mut self.copy.as_mut()?.image } else { &mut self.directory.as_mut()?.image };
        Some((self.process.as_mut()?.guest()?, image))
    }

    /// Records that a fault is about to end the hypervisor.
    pub fn lose_guest(&mut self) {
        self.lost_boot = self.guest().map(|guest| guest.memory.boot).or(self.lost_boot);
    }

    pub fn lose_power(&mut self, random: &mut Random) {
        self.lose_guest();
        self.directory.iter_mut().for_each(|directory| directory.image.lose_power(random));
        self.copy.iter_mut().for_each(|copy| copy.image.lose_power(random));
        self.run = RunDir::default();
        self.relay = Relay::default();
        self.process = None;
        self.boots += 1;
        self.forget_view();
        self.lose_lease();
    }

    /// Makes the agent take a read barrier before it acts again.
    pub fn forget_view(&mut self) {
        self.view = None;
        self.assignments.clear();
    }

    pub fn lose_lease(&mut self) {
        let units = self.run.units.iter().filter(|(_, unit)| unit.failover == Failover::Automatic);
        for id in units.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            if id == *DB {
                self.lose_guest();
            }
            self.stop_unit(&id);
        }
        self.run.stopped = None;
        self.nonce = self.nonce.wrapping_add(1);
        self.is_dirty = true;
    }

    pub fn stop_unit(&mut self, id: &InstanceId) {
        self.run.units.remove(id);
        self.process.take_if(|process| *id == *DB && process.is_of_unit());
        self.is_dirty = true;
    }
}
