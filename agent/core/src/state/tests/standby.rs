//! A cluster with the VM `db`, for tests of standbys.

use blixard_model::command::{Command, InstancePhase, Reply, VolumeDirectory};
use blixard_model::manifest::{VmSpec, VolumePolicy};
use blixard_model::replication::{CopyReport, Standby};
use blixard_model::types::{Availability, NodeId};

use crate::state::tests::{Fixture, id, vm};

/// Returns a VM with volumes, of which there are `copies`.
pub fn db(copies: u8) -> VmSpec {
    VmSpec { disk_mib: 100, volumes: VolumePolicy { replicas: copies, ..VolumePolicy::default() }, ..vm("db", 1) }
}

impl Fixture {
    /// Returns a cluster of `nodes` in which `spec` runs as `db`.
    pub fn with_db(nodes: u64, spec: &VmSpec) -> Self {
        let mut fixture = Self::of_nodes(nodes);
        fixture.start_db(spec);
        fixture
    }

    /// Returns a cluster in which `db-0` runs on node 1, and has a copy in sync on node 2.
    pub fn with_replica(nodes: u64) -> Self {
        let mut fixture = Self::with_db(nodes, &db(2));
        fixture.report_copy(1, CopyReport::InSync);
        fixture
    }

    pub fn start_db(&mut self, spec: &VmSpec) {
        self.declare(&[("db", spec.clone())]);
        self.run();
        for instance in spec.instances(&id("db-0").vm) {
            let node = self.state.volumes_on(&instance);
            let volumes = self.state.volumes_of(&instance);
            let found = VolumeDirectory { name: instance.to_string(), since: volumes.unwrap().since, ..<_>::default() };
            self.propose(Command::ReportVolumes { node: node.unwrap(), directories: vec![found] });
        }
        self.settle();
    }

    pub fn standby(&self) -> Standby {
        *self.state.standby(&id("db-0")).expect("db-0 has a standby")
    }

    /// Reports on the current attempt of `db-0`, or on the one that is being installed.
    pub fn report_copy(&mut self, node: u64, report: CopyReport) {
        let instance = id("db-0");
        let attempt = self.state.instances()[&instance].incoming_copy().unwrap_or_else(|| self.standby().attempt);
        assert_eq!(self.propose(Command::ReportCopy { node: NodeId(node), instance, attempt, report }), Reply::Done);
    }

    pub fn move_db(&mut self, to: u64) -> Reply {
        self.propose(Command::MoveVolumes { instance: id("db-0"), to: NodeId(to), force: false, bandwidth_mib: None })
    }

    /// Confirms the stop of `db-0`, seals its copy, and lets the scheduler decide.
    pub fn stop_and_seal(&mut self) {
        self.report("db-0", InstancePhase::Stopped);
        self.report_copy(self.standby().node.0, CopyReport::Sealed);
        self.settle();
    }

    pub fn set_alive(&mut self, node: u64, alive: bool) {
        self.decide(Command::SetNodeAlive { node: NodeId(node), alive });
    }

    /// Makes a node unreachable, and lets its lease expire.
    pub fn lose_node(&mut self, node: u64) {
        self.set_alive(node, false);
        self.decide(Command::Fence { node: NodeId(node), epoch: self.state.nodes()[&NodeId(node)].lease.epoch });
    }

    pub fn set_node(&mut self, node: u64, availability: Availability) {
        self.propose(Command::SetAvailability { node: NodeId(node), availability, abandon_volumes: false });
    }

    pub fn is_db_stopping(&self) -> bool {
        self.placement("db-0").is_some_and(|placement| placement.stopping)
    }
}
