use blixard_model::command::Command;
use blixard_model::fence::{SuspendedInstances, SuspensionId};
use blixard_model::types::{BootTime, NodeEpoch};

use super::*;
use crate::state::tests::{Fixture, NEXT_BOOT, id, vm};

/// Returns a cluster in which `web-0` runs, and only its node is schedulable.
fn running() -> (Fixture, u64) {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    let node = fixture.node_of("web-0").unwrap();
    for other in (1..=3).filter(|other| *other != node) {
        let availability = blixard_model::types::Availability::Cordoned;
        fixture.propose(Command::SetAvailability { node: NodeId(other), availability, abandon_volumes: false });
    }
    (fixture, node)
}

fn record(fixture: &Fixture) -> FencingRecord {
    fixture.state.instances()[&id("web-0")].fencing()
}

fn report(fixture: &mut Fixture, node: u64, since_seconds: u64, outcome: SuspensionOutcome) {
    let since = BootTime(since_seconds * 1_000_000_000);
    let suspension = Suspension {
        id: SuspensionId { epoch: NodeEpoch(1), since },
        instances: SuspendedInstances { frozen: [id("web-0")].into(), killed: [].into() },
        until: since.after(std::time::Duration::from_secs(42)),
        outcome: Some(outcome),
    };
    assert_eq!(fixture.propose(Command::ReportSuspension { node: NodeId(node), suspension }), Reply::Done);
}

#[test]
fn kills_count_as_restarts_and_are_reported_when_they_repeat() {
    let (mut fixture, node) = running();
    for kills in 1..=6 {
        fixture.arm(node);
        fixture.run();
        assert_eq!(record(&fixture).kills, kills);
        assert_eq!(fixture.state.instances()[&id("web-0")].restarts_on_host(), kills);
        assert_eq!(record(&fixture).repeated_interruptions(fixture.later()), (kills >= 5).then_some(kills));
    }
    assert_eq!(record(&fixture).repeated_interruptions(Timestamp(fixture.later().0 + RECOVERY_MS)), None);
}

#[test]
fn the_other_end_of_a_migration_does_not_count() {
    let (mut fixture, node) = running();
    report(&mut fixture, node % 3 + 1, 10, SuspensionOutcome::Resumed);
    assert_eq!(record(&fixture), FencingRecord::default());
}

#[test]
fn a_reboot_is_no_kill() {
    let (mut fixture, node) = running();
    fixture.start_agent(node, NEXT_BOOT);
    fixture.arm(node);
    fixture.run();
    assert_eq!(record(&fixture), FencingRecord::default());
}

#[test]
fn a_suspension_is_recorded_once_and_its_kill_is_not_counted_twice() {
    let (mut fixture, node) = running();
    report(&mut fixture, node, 10, SuspensionOutcome::Resumed);
    report(&mut fixture, node, 10, SuspensionOutcome::Resumed);
    fixture.arm(node);
    report(&mut fixture, node, 90, SuspensionOutcome::TimedOut);
    let FencingRecord { suspensions, kills, consecutive, .. } = record(&fixture);
    assert_eq!([suspensions, kills, consecutive], [2, 1, 2]);
    let events = fixture.state.events_after(0).filter(|(_, event)| event.kind() == "suspended");
    assert_eq!(
        events.map(|(_, event)| event.reason()).collect::<Vec<_>>(),
        [
            "the host's lease expired; after 42 s the instance was resumed",
            "the host's lease expired; after 42 s the instance was killed, because the suspension reached its limit"
        ]
    );
}
