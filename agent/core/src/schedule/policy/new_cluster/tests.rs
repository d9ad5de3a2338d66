//! New clusters whose hosts join one after another.

use blixard_model::command::{Command, InstancePhase, NodeInfo, Reply};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{NodeId, NodeRole, Timestamp};

use crate::schedule::{Pass, depends_on_time};
use crate::state::tests::{Fixture, id, new_node, node_info, register, vm};

/// A cluster with the VM `web`, and one leader's scheduler.
struct Cluster {
    fixture: Fixture,
    pass: Pass,
}

impl Cluster {
    /// Returns a cluster whose first host has just come up.
    fn new(listed_servers: usize, web: VmSpec) -> Self {
        let mut fixture = Fixture::bootstrapped(listed_servers, NodeRole::Auto);
        fixture.declare(&[("web", web)]);
        let mut cluster = Self { fixture, pass: Pass::finished() };
        cluster.run_after(0);
        cluster
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.fixture.index * 1000)
    }

    fn join(&mut self, node: u64) {
        self.fixture.join(node, NodeRole::Auto);
    }

    /// Lets time pass, and carries out decisions until there are none. Returns each replica's node, or `-`.
    fn run_after(&mut self, seconds: u64) -> String {
        self.fixture.index += seconds;
        let replicas: Vec<_> = self.fixture.state.instances().keys().map(ToString::to_string).collect();
        loop {
            let before = self.fixture.index;
            self.pass.restart(self.now().into());
            for decision in self.pass.decide(&self.fixture.state, usize::MAX) {
                assert_eq!(self.fixture.decide(decision), Reply::Done);
            }
            for replica in &replicas {
                let Some(placement) = self.fixture.placement(replica) else { continue };
                let phase = if placement.stopping { InstancePhase::Stopped } else { InstancePhase::Running };
                if placement.phase != phase {
                    self.fixture.report(replica, phase);
                }
            }
            if self.fixture.index == before {
                let nodes = replicas.iter().map(|replica| self.fixture.node_of(replica));
                return nodes.map(|node| node.map_or("-".to_owned(), |node| node.to_string())).collect();
            }
        }
    }
}

#[test]
fn a_second_replica_waits_until_the_next_server_has_joined_and_armed() {
    let mut cluster = Cluster::new(3, vm("a", 2));
    assert_eq!(cluster.run_after(1), "1-");
    for node in [2, 3] {
        cluster.fixture.propose(Command::Admit(new_node(node)));
    }
    assert_eq!(cluster.run_after(1), "1-");
    for node in [2, 3] {
        cluster.fixture.propose(register(node, NodeInfo { no_fence: Some("not started".to_owned()), ..node_info() }));
    }
    assert_eq!(cluster.run_after(1), "1-");
    cluster.fixture.register(2, NodeRole::Auto);
    cluster.fixture.arm(2);
    assert_eq!(cluster.run_after(1), "12");
}

#[test]
fn replicas_start_without_missing_servers_and_move_to_them_within_the_budget() {
    let mut cluster = Cluster::new(3, vm("a", 3));
    cluster.fixture.index += 30;
    assert!(depends_on_time(&cluster.fixture.state, cluster.now().into()));
    assert_eq!(cluster.run_after(0), "111");
    cluster.join(2);
    cluster.join(3);
    assert_eq!(cluster.run_after(30), "111", "the hosts have been up for less than a minute");
    assert!(cluster.pass.has_postponed_move());
    assert_eq!(cluster.run_after(30), "211");
    assert_eq!(cluster.run_after(30), "231");
}

#[test]
fn an_operators_move_is_not_undone() {
    let mut cluster = Cluster::new(1, vm("a", 2));
    cluster.join(2);
    assert_eq!(cluster.run_after(60), "21");
    let back = Command::Move { instance: id("web-0"), to: NodeId(1), abandon_volumes: false, force: false };
    cluster.fixture.propose(back);
    assert_eq!(cluster.run_after(0), "11");
    assert_eq!(cluster.run_after(600), "11");
}

#[test]
fn an_upgraded_leader_moves_nothing() {
    let mut cluster = Cluster::new(1, vm("a", 2));
    cluster.join(2);
    cluster.pass = Pass::finished();
    assert_eq!(cluster.run_after(60), "11");
}

#[test]
fn a_host_that_joins_after_the_first_hour_gets_no_running_replica() {
    let mut cluster = Cluster::new(1, vm("a", 2));
    cluster.run_after(3600);
    cluster.join(2);
    assert_eq!(cluster.run_after(60), "11");
}
