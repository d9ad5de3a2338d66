//! Tests of the placement and failover of VMs on shared storage.

use blixard_model::command::{Command, InstancePhase, NodeInfo, Reply};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{BootTime, Failover, Need, NodeEpoch, NodeId};

use crate::lease::Grants;
use crate::schedule::{Capacity, UnfitReason};
use crate::state::tests::{Fixture, id, node_info, register, vm};

const MOUNT: &str = "mount:/mnt";
const RESET: &str = "fence:reset";

fn parsed<T: FromIterator<Need>>(needs: &[&str]) -> T {
    needs.iter().map(|need| need.parse().unwrap()).collect()
}

fn db(needs: &[&str]) -> [(&'static str, VmSpec); 1] {
    [("db", VmSpec { needs: parsed(needs), ..vm("db", 1) })]
}

fn offer(fixture: &mut Fixture, node: u64, needs: &[&str]) {
    assert_eq!(fixture.propose(register(node, NodeInfo { capabilities: parsed(needs), ..node_info() })), Reply::Done);
}

/// Returns a cluster that runs db-0 on node 1. Node 2 has only the mount, and node 3 can also reset itself.
fn running(needs: &[&str]) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    offer(&mut fixture, 1, &[MOUNT, RESET]);
    fixture.declare(&db(needs));
    fixture.run();
    offer(&mut fixture, 2, &[MOUNT]);
    offer(&mut fixture, 3, &[MOUNT, RESET]);
    assert_eq!(fixture.node_of("db-0"), Some(1));
    fixture
}

fn fence_first_node(fixture: &mut Fixture) {
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: false });
    assert_eq!(fixture.decide(Command::Fence { node: NodeId(1), epoch: NodeEpoch(1) }), Reply::Done);
    fixture.settle();
}

#[test]
fn without_a_reset_an_instance_leaves_a_fenced_host_only_after_confirm_dead() {
    let mut fixture = running(&[MOUNT]);
    fence_first_node(&mut fixture);
    assert_eq!(fixture.node_of("db-0"), Some(1));
    fixture.propose(Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
    fixture.settle();
    assert!(matches!(fixture.node_of("db-0"), Some(2 | 3)));
}

#[test]
fn with_a_reset_an_instance_fails_over_to_a_host_that_can_reset() {
    let mut fixture = running(&[MOUNT, RESET]);
    fence_first_node(&mut fixture);
    assert_eq!(fixture.node_of("db-0"), Some(3));
    let verdicts = Capacity::new(&fixture.state).explain(&fixture.state, &id("db-0"), &db(&[MOUNT, RESET])[0].1);
    assert_eq!(verdicts[1], (NodeId(2), Some(UnfitReason::Lacks(Need::Reset))));
}

#[test]
fn the_leader_waits_longer_for_a_host_that_may_hold_unsynced_writes() {
    let at = |ms: u64| BootTime(ms * 1_000_000);
    let node = NodeId(1);
    for (needs, wait_ms) in [(&[][..], 17_800), (&[MOUNT], 17_800), (&[MOUNT, RESET], 24_400)] {
        let mut fixture = running(needs);
        // The placement counts, whatever is declared by now.
        fixture.declare(&[]);
        let state = &fixture.state;
        let mut grants = Grants::default();
        grants.grant(state, node, NodeEpoch(1), at(0)).unwrap();

        let confirm_dead = Command::ConfirmDead { node, abandon_volumes: false };
        assert!(grants.rejection_reason(state, &confirm_dead, at(wait_ms - 1)).is_some(), "{needs:?}");
        assert_eq!(grants.decide(state, |_| false, at(wait_ms - 1)), [], "{needs:?}");
        assert_eq!(grants.decide(state, |_| false, at(wait_ms)), [Command::Fence { node, epoch: NodeEpoch(1) }]);
    }
}

#[test]
fn an_outage_of_the_storage_stops_no_instance() {
    let mut fixture = running(&[MOUNT, RESET]);
    let before = fixture.placement("db-0");
    offer(&mut fixture, 1, &[RESET]);
    fixture.settle();
    assert_eq!(fixture.placement("db-0"), before);
}

#[test]
fn an_automatic_instance_that_gets_unfenced_storage_is_placed_again_as_manual() {
    for earlier in [&[][..], &[MOUNT, RESET]] {
        let mut fixture = running(earlier);
        assert_eq!(fixture.placement("db-0").unwrap().unit.failover, Failover::Automatic);
        fixture.declare(&db(&[MOUNT]));
        fixture.settle();
        assert!(fixture.placement("db-0").unwrap().stopping, "{earlier:?}");
        fixture.report("db-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(fixture.placement("db-0").unwrap().unit.failover, Failover::Manual, "{earlier:?}");
    }
}
