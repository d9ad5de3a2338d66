//! A cluster whose guests can migrate, for tests of migrations.

use blixard_model::command::{Command, InstancePhase, NodeInfo, Reply, VmReport};
use blixard_model::manifest::VmSpec;
use blixard_model::migration::{
    AttemptPhase, Migration, MigrationFailure, MigrationOutcome, MigrationReport, Mobility,
};
use blixard_model::replication::CopyReport;
use blixard_model::types::{Level, NodeId};

use crate::state::tests::{Fixture, id, node_info, register};

pub const DB: &str = "db-0";

/// Returns a host that can send and receive guests.
pub fn relay_host() -> NodeInfo {
    NodeInfo { fence: Level::NEWEST, relay: Some("10.0.1.1:7424".parse().expect("an address")), ..node_info() }
}

impl Fixture {
    /// Returns a cluster of `nodes` in which `spec` runs as `db` on node 1, with any replica in sync on node 2.
    pub fn with_mobile_db(nodes: u64, spec: &VmSpec) -> Self {
        let mut fixture = Self::of_nodes(nodes);
        for node in 1..=nodes {
            fixture.propose(register(node, relay_host()));
        }
        if spec.disk_mib > 0 {
            fixture.start_db(spec);
        } else {
            fixture.declare(&[("db", spec.clone())]);
            fixture.run();
        }
        for instance in spec.instances(&id(DB).vm) {
            fixture.report_mobility(&instance.to_string(), Mobility::NamedCpu);
        }
        if spec.volumes.is_replicated() {
            fixture.report_copy(1, CopyReport::InSync);
        }
        assert_eq!(fixture.node_of(DB), Some(1));
        fixture
    }

    /// Reports an instance as running, with a runner of this mobility.
    pub fn report_mobility(&mut self, instance: &str, mobility: Mobility) {
        let placement = self.placement(instance).expect("the instance is placed");
        let report = VmReport {
            instance: id(instance),
            generation: placement.unit.generation,
            phase: InstancePhase::Running,
            restarts: 0,
            message: String::new(),
            ends: 0,
            last_exit: None,
            mobility: Some(mobility),
            finding: None,
        };
        self.propose(Command::Report { node: placement.node, vms: vec![report], tasks: vec![] });
    }

    pub fn migrate(&mut self, instance: &str, to: u64) -> Reply {
        self.propose(Command::Migrate { instance: id(instance), to: NodeId(to), bandwidth_mib: None })
    }

    pub fn migration(&self) -> Migration {
        self.state.migration(&id(DB)).expect("db-0 is migrating").clone()
    }

    pub fn migration_phase(&self) -> Option<AttemptPhase> {
        self.state.migration(&id(DB)).map(|migration| migration.phase)
    }

    pub fn migration_failure(&self) -> Option<MigrationFailure> {
        match self.state.last_migration(&id(DB))? {
            MigrationOutcome::Failed { failure, .. } => Some(failure.clone()),
            MigrationOutcome::Completed { .. } => None,
        }
    }

    /// Reports on the current migration of `db-0`.
    pub fn report_migration(&mut self, node: u64, report: MigrationReport) {
        let node = NodeId(node);
        let instance = id(DB);
        let attempt = self.migration().attempt;
        assert_eq!(self.propose(Command::ReportMigration { node, instance, attempt, report }), Reply::Done);
    }

    /// Makes the reports that take the migration of `db-0` to `phase`, or to its end.
    pub fn advance_migration(&mut self, phase: Option<AttemptPhase>) {
        while self.migration_phase() != phase {
            let Migration { from, to, phase, .. } = self.migration();
            let (node, report) = match phase {
                AttemptPhase::Checking => {
                    (from, MigrationReport::Checked(self.placement(DB).expect("it is placed").unit.runner))
                }
                AttemptPhase::Preparing => (to, MigrationReport::Ready),
                AttemptPhase::Copying => (to, MigrationReport::Received),
                AttemptPhase::Aborting => (from, MigrationReport::Released),
                AttemptPhase::Activating => (to, MigrationReport::Activated { pause_ms: Some(40) }),
            };
            self.report_migration(node.0, report);
            assert_ne!(self.migration_phase(), Some(phase), "the report ends the phase");
        }
    }

    /// Requests a migration of `db-0` to node 2, and takes it to `phase`.
    pub fn migrate_until(&mut self, phase: AttemptPhase) {
        assert_eq!(self.migrate(DB, 2), Reply::Done);
        self.settle();
        self.advance_migration(Some(phase));
    }
}
