use blixard_model::command::Reply;
use blixard_model::manifest::VmSpec;
use blixard_model::migration::{AttemptPhase, MigrationReport};
use blixard_model::replication::{CopyReport, CopyState};
use blixard_model::types::{Availability, Failover, NodeId};

use crate::state::tests::{Fixture, db, id};

/// Proposes what `node`, as a worker, asks for after its disk has failed. Returns whether it asks for anything.
fn fail_disk(fixture: &mut Fixture, node: u64) -> bool {
    let view = fixture.state.assignment(NodeId(node), fixture.index).state().unwrap();
    let Some(command) = view.leave_failed_disk(NodeId(node), &id("db-0")) else { return false };
    assert_eq!(fixture.propose(command), Reply::Done);
    fixture.settle();
    true
}

#[test]
fn an_automatic_instance_restarts_on_its_standby_once_its_stop_is_confirmed() {
    let mut fixture = Fixture::with_replica(3);
    assert!(fail_disk(&mut fixture, 1));
    assert!(fixture.is_db_stopping() && fixture.node_of("db-0") == Some(1));
    assert!(!fail_disk(&mut fixture, 1), "it asks once");
    fixture.stop_and_seal();
    assert_eq!(fixture.state.volumes_on(&id("db-0")), Some(NodeId(2)));
}

#[test]
fn a_restart_replaces_a_live_migration() {
    let mut fixture = Fixture::with_mobile_db(3, &db(2));
    fixture.migrate_until(AttemptPhase::Checking);
    assert!(fail_disk(&mut fixture, 1));
    if fixture.migration_phase() == Some(AttemptPhase::Aborting) {
        fixture.report_migration(1, MigrationReport::Released);
        fixture.settle();
    }
    assert!(fixture.is_db_stopping());
    fixture.stop_and_seal();
    assert_eq!(fixture.state.volumes_on(&id("db-0")), Some(NodeId(2)));
}

#[test]
fn an_instance_stays_if_its_failover_is_manual_or_its_standby_cannot_take_it() {
    let mut manual = Fixture::with_db(3, &VmSpec { failover: Failover::Manual, ..db(2) });
    manual.report_copy(1, CopyReport::InSync);
    let out_of_sync = Fixture::with_db(3, &db(2));
    let mut cordoned = Fixture::with_replica(3);
    cordoned.set_node(2, Availability::Cordoned);
    for mut fixture in [manual, out_of_sync, cordoned] {
        assert!(!fail_disk(&mut fixture, 1));
    }
}

#[test]
fn a_copy_on_a_failed_disk_is_out_of_sync_unless_it_is_the_last_one() {
    let mut fixture = Fixture::with_replica(3);
    fixture.set_alive(1, false);
    assert!(!fail_disk(&mut fixture, 2));
    fixture.set_alive(1, true);
    assert!(fail_disk(&mut fixture, 2));
    assert_eq!(fixture.standby().copy, CopyState::OutOfSync);
}
