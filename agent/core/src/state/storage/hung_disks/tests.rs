use blixard_model::command::{Command, DiskReport, InstancePhase, RecalledStart, Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Availability, Generation, NodeEpoch, NodeId};

use crate::reconcile::disks::{confirm_recalls, may_confirm};
use crate::state::tests::{Fixture, assert_refused, id, vm};

const NODE: NodeId = NodeId(1);

fn report(fixture: &mut Fixture, report: DiskReport) -> Reply {
    fixture.propose(Command::ReportDisk { node: NODE, report })
}

fn hang(fixture: &mut Fixture, launched: &[&str]) -> Vec<RecalledStart> {
    let launched = launched.iter().map(|name| id(name)).collect();
    let Reply::Recalled(recalled) = report(fixture, DiskReport::Hanging { launched }) else { panic!() };
    fixture.settle();
    recalled
}

/// Returns three nodes, the first of which is about to start `web-0`.
fn starting(spec: VmSpec) -> Fixture {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", spec)]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    fixture
}

fn with_volumes() -> VmSpec {
    VmSpec { disk_mib: 16, ..vm("web", 1) }
}

#[test]
fn a_node_with_a_stalled_disk_gets_nothing_new_until_it_recovers() {
    let mut fixture = Fixture::of_nodes(1);
    report(&mut fixture, DiskReport::Stalled);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), None);
    let place = Command::Place { instance: id("web-0"), node: NODE, generation: Generation(1) };
    assert_refused(&fixture.decide(place), &["disk", "stalled"]);

    report(&mut fixture, DiskReport::Working);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
}

#[test]
fn a_drain_stops_no_instance_for_a_node_with_a_stalled_disk() {
    let mut fixture = Fixture::of_nodes(2);
    report(&mut fixture, DiskReport::Stalled);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    fixture.set_node(2, Availability::Draining);
    fixture.settle();
    assert!(!fixture.placement("web-0").unwrap().stopping);
}

#[test]
fn a_stall_stops_no_start() {
    let mut fixture = starting(vm("web", 1));
    report(&mut fixture, DiskReport::Stalled);
    fixture.settle();
    assert!(!fixture.placement("web-0").unwrap().stopping);
}

#[test]
fn a_recalled_instance_is_placed_again_only_after_its_node_has_confirmed() {
    for spec in [vm("web", 1), with_volumes()] {
        let mut fixture = starting(spec);
        let recalled = hang(&mut fixture, &[]);
        assert_eq!((recalled.len(), fixture.node_of("web-0")), (1, Some(1)));
        assert_eq!(hang(&mut fixture, &[]), recalled, "the first reply may be lost");

        fixture.propose(confirm_recalls(NODE, recalled).unwrap());
        fixture.settle();
        assert_eq!(fixture.node_of("web-0"), Some(2));
    }
}

#[test]
fn only_the_fence_of_its_epoch_confirms_the_recall_of_an_automatic_instance() {
    let recalled = hang(&mut starting(vm("web", 1)), &[]).remove(0);
    let armed = [None, Some(NodeEpoch(1)), Some(NodeEpoch(2))];
    assert_eq!(armed.map(|armed| may_confirm(&recalled, armed)), [false, true, false]);
}

#[test]
fn an_instance_that_runs_or_is_tied_to_its_node_is_not_recalled() {
    let booting = starting(vm("web", 1));
    let pinned = starting(VmSpec { host: Some("node1".parse().unwrap()), ..vm("web", 1) });
    let mut running = starting(vm("web", 1));
    running.report("web-0", InstancePhase::Running);
    let mut imported = starting(with_volumes());
    let directories = vec![VolumeDirectory { name: "web-0".to_owned(), ..<_>::default() }];
    imported.propose(Command::ReportVolumes { node: NODE, directories });
    let mut restarting = starting(with_volumes());
    restarting.run();
    restarting.propose(Command::Restart { instance: id("web-0"), force: true });
    restarting.report("web-0", InstancePhase::Stopped);
    restarting.settle();

    for (mut fixture, launched) in
        [(booting, &["web-0"][..]), (pinned, &[]), (running, &[]), (imported, &[]), (restarting, &[])]
    {
        assert_eq!(hang(&mut fixture, launched), []);
        assert!(!fixture.placement("web-0").unwrap().stopping);
    }
}
