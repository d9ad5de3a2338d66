//! Tests of placement by the real size of volumes. The node has 4096 MiB of disk space.

use blixard_model::command::{Command, InstancePhase, Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::types::NodeId;

use crate::reconcile::report_volumes;
use crate::schedule::{Capacity, PlacementChange, UnfitReason};
use crate::state::tests::{Fixture, id, vm};

const NODE: NodeId = NodeId(1);

fn sized(name: &str, disk_mib: u64) -> VmSpec {
    VmSpec { disk_mib, ..vm(name, 1) }
}

fn put(fixture: &mut Fixture, name: &str, disk_mib: u64, running: bool) {
    let put = Command::PutVm { name: name.parse().unwrap(), spec: sized(name, disk_mib), running, must: None };
    assert_eq!(fixture.propose(put), Reply::Done);
    fixture.run();
    if !running {
        fixture.report(&format!("{name}-0"), InstancePhase::Stopped);
    }
}

fn report(fixture: &mut Fixture, sizes: &[(&str, u64)]) {
    let directory = |(name, size_mib): &(&str, u64)| {
        let volumes = name.parse().ok().and_then(|id| fixture.state.volumes_of(&id)).unwrap_or_default();
        VolumeDirectory { name: (*name).to_owned(), since: volumes.since, size_mib: *size_mib, ..<_>::default() }
    };
    let found: Vec<_> = sizes.iter().map(directory).collect();
    let report = report_volumes(NODE, &fixture.state, &found).expect("the directories have changed");
    assert_eq!(fixture.propose(report), Reply::Done);
    assert_eq!(report_volumes(NODE, &fixture.state, &found), None);
}

#[test]
fn space_that_no_reservation_covers_is_not_given_to_new_instances() {
    let mut fixture = Fixture::of_nodes(1);
    put(&mut fixture, "db", 1000, true);
    report(&mut fixture, &[("db-0", 600)]);
    assert_eq!(fixture.state.unreserved_disk_mib(NODE), 0);
    report(&mut fixture, &[("db-0", 1500), ("db-0.given-up-1", 700), ("old-0", 1000)]);
    assert_eq!(fixture.state.unreserved_disk_mib(NODE), 500 + 700 + 1000);
    put(&mut fixture, "db", 1000, false);
    assert_eq!(fixture.state.unreserved_disk_mib(NODE), 1500 + 700 + 1000);

    put(&mut fixture, "new", 1000, true);
    let verdicts = Capacity::new(&fixture.state).explain(&fixture.state, &id("new-0"), &sized("new", 1000));
    assert_eq!(verdicts, [(NODE, Some(UnfitReason::Disk { needs: 1000, free: 896, total: 4096 }))]);
    assert_eq!(fixture.node_of("new-0"), None);
    report(&mut fixture, &[("db-0", 1500), ("old-0", 1000)]);
    fixture.settle();
    assert_eq!(fixture.node_of("new-0"), Some(1));
}

#[test]
fn an_instance_returns_to_its_volumes_on_an_overcommitted_node() {
    let mut fixture = Fixture::of_nodes(1);
    put(&mut fixture, "db", 3000, true);
    put(&mut fixture, "db", 3000, false);
    // Without a reported size, the space of the stopped VM is given away.
    put(&mut fixture, "other", 3000, true);
    report(&mut fixture, &[("db-0", 2500), ("old-0", 4000), ("other-0", 3000)]);
    put(&mut fixture, "db", 3000, true);
    assert_eq!([fixture.node_of("db-0"), fixture.node_of("other-0")], [Some(1); 2]);
    assert_eq!(fixture.state.unreserved_disk_mib(NODE), 4000);
}

#[test]
fn a_reservation_can_always_be_raised_to_the_real_size_but_further_only_into_free_space() {
    let mut fixture = Fixture::of_nodes(1);
    put(&mut fixture, "db", 1000, true);
    report(&mut fixture, &[("db-0", 2000), ("old-0", 3000)]);
    let placement = fixture.placement("db-0").unwrap();
    let change = |mib| Capacity::new(&fixture.state).change(&fixture.state, &id("db-0"), &placement, &sized("db", mib));
    assert_eq!(change(2000), Some(PlacementChange::InPlace));
    assert_eq!(change(2001), Some(PlacementChange::Blocked(UnfitReason::Disk { needs: 1, free: 0, total: 4096 })));
}
