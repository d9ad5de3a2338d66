//! Examples of a standby's replacement. `tests/replication` checks their combinations.

use blixard_model::replication::{CopyReport, CopyState, ReplicationOrder};
use blixard_model::types::{NodeId, Resources};

use crate::reconcile::replication_orders;
use crate::state::tests::{Fixture, id};

/// Returns a cluster in which `db-0` runs on node 1, and node 3 is replacing its standby, node 2.
fn replacing() -> Fixture {
    let mut fixture = Fixture::with_replica(4);
    fixture.move_db(3);
    fixture
}

fn standbys(fixture: &Fixture) -> (u64, Option<u64>) {
    (fixture.standby().node.0, fixture.state.previous_standby(&id("db-0")).map(|previous| previous.node.0))
}

#[test]
fn a_replaced_standby_keeps_its_order_and_its_reservation_until_the_new_one_is_in_sync() {
    let mut fixture = replacing();
    let order = |fixture: &Fixture, node| replication_orders(NodeId(node), &fixture.state).remove(&id("db-0"));
    let Some(ReplicationOrder::Primary(primary)) = order(&fixture, 1) else { panic!("node 1 is the primary") };
    let served: Vec<_> = primary.with_successor().map(|order| (order.standby.0, order.copy)).collect();
    assert_eq!(served, [(2, CopyState::InSync), (3, CopyState::OutOfSync)]);
    assert!(matches!(order(&fixture, 2), Some(ReplicationOrder::Standby(_))));
    assert_eq!(fixture.state.used(NodeId(2)), fixture.state.used(NodeId(3)));
    fixture.report_copy(1, CopyReport::InSync);
    assert_eq!((standbys(&fixture), order(&fixture, 2)), ((3, None), None));
    assert_eq!(fixture.state.used(NodeId(2)), Resources::default());
}

#[test]
fn a_move_that_is_cancelled_fails_or_turns_back_leaves_the_previous_standby_in_sync() {
    let endings: [fn(&mut Fixture); 4] = [
        |fixture| fixture.state.end_move(&id("db-0"), NodeId(3)),
        |fixture| drop(fixture.move_db(1)),
        |fixture| drop(fixture.move_db(2)),
        |fixture| fixture.report_copy(1, CopyReport::Failed("the disk is full".to_owned())),
    ];
    for end in endings {
        let mut fixture = replacing();
        end(&mut fixture);
        assert_eq!((standbys(&fixture), fixture.standby().copy), ((2, None), CopyState::InSync));
    }
}

#[test]
fn a_move_to_yet_another_host_keeps_the_previous_standby() {
    let mut fixture = replacing();
    fixture.move_db(4);
    assert_eq!(standbys(&fixture), (4, Some(2)));
}

#[test]
fn the_previous_standby_takes_over_from_a_lost_primary() {
    let mut fixture = replacing();
    fixture.set_alive(1, false);
    fixture.propose(blixard_model::command::Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
    fixture.settle();
    assert_eq!(standbys(&fixture), (2, None));
    fixture.report_copy(2, CopyReport::Sealed);
    fixture.settle();
    assert_eq!(fixture.node_of("db-0"), Some(2));
}
