use blixard_model::command::{Command, Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::types::NodeId;

use super::*;
use crate::state::tests::{Fixture, manifest, vm};

#[test]
fn a_plan_matches_the_effect_of_applying_the_manifest() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 2)), ("db", vm("db", 1)), ("old", vm("old", 1))]);
    fixture.settle();
    let next =
        manifest(&[("web", VmSpec { memory_mib: 900, ..vm("web", 2) }), ("db", vm("other", 1)), ("new", vm("new", 1))]);
    let lines: Vec<_> = plan(&fixture.state, &next).unwrap().iter().map(ToString::to_string).collect();
    assert_eq!(
        lines,
        [
            "restart db-0: new runner",
            "start new-0: new instance",
            "stop old-0: no longer declared",
            "update web-0: memory 1024 → 1028 MiB",
            "update web-1: memory 1024 → 1028 MiB",
        ]
    );
    assert_eq!(
        plan(&fixture.state, &manifest(&[("web", vm("web", 2)), ("db", vm("db", 1)), ("old", vm("old", 1))])),
        Ok(vec![])
    );
}

#[test]
fn a_plan_ignores_cli_managed_vms_and_is_rejected_when_applying_would_be() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    let put = Command::PutVm { name: "db".parse().unwrap(), spec: vm("db", 1), running: true, must: None };
    assert_eq!(fixture.propose(put), Reply::Done);
    fixture.settle();
    let lines = plan(&fixture.state, &manifest(&[])).unwrap();
    assert_eq!(lines.iter().map(ToString::to_string).collect::<Vec<_>>(), ["stop web-0: no longer declared"]);
    for vms in [[("db", vm("x", 1))], [("x", vm("db", 1))]] {
        let conflict = plan(&fixture.state, &manifest(&vms)).unwrap_err();
        assert_eq!(fixture.declare(&vms), Reply::Refusal(Box::new(conflict)));
    }
}

#[test]
fn a_live_update_is_planned_only_for_a_guest_that_runs() {
    let live = |runner| VmSpec { update_policy: Some(UpdatePolicy::Live), ..vm(runner, 1) };
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", live("a"))]);
    fixture.run();
    let planned = |fixture: &Fixture, spec| plan(&fixture.state, &manifest(&[("web", spec)])).unwrap().remove(0).live;
    assert_eq!(planned(&fixture, live("b")), Some((live("a").runners.remove(0), live("b").runners.remove(0))));
    assert_eq!(planned(&fixture, vm("b", 1)), None);
    fixture.report("web-0", InstancePhase::Paused);
    assert_eq!(planned(&fixture, live("b")), None);
}

#[test]
fn a_plan_names_both_declarations_of_an_instance_with_volumes() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) }), ("web", vm("web", 1))]);
    fixture.settle();
    let next = manifest(&[("db", VmSpec { disk_mib: 20, ..vm("db2", 1) }), ("web", vm("web2", 1))]);
    let planned = plan(&fixture.state, &next).unwrap();
    let sizes = planned.into_iter().map(|change| change.volumes.map(|both| both.map(|declared| declared.disk_mib)));
    assert_eq!(sizes.collect::<Vec<_>>(), [Some([10, 20]), None]);
}

#[test]
fn the_plan_of_a_rename_says_what_happens_to_the_data() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
    fixture.settle();
    let renamed = manifest(&[("postgres", VmSpec { disk_mib: 10, ..vm("postgres", 1) })]);
    let stop = "no longer declared; its volumes stay on node1";
    let planned = plan(&fixture.state, &renamed).unwrap();
    assert_eq!(planned[0].why, format!("{stop}{RENAME_ADVICE}"));
    assert_eq!(planned[1].why, "new instance; starts empty, with new volumes");

    let directories = vec![VolumeDirectory { name: "postgres-0".to_owned(), ..VolumeDirectory::default() }];
    assert_eq!(fixture.propose(Command::ReportVolumes { node: NodeId(1), directories }), Reply::Done);
    let planned = plan(&fixture.state, &renamed).unwrap();
    assert_eq!(planned[0].why, stop);
    assert_eq!(planned[1].why, "new instance; uses the volumes kept on node1");
}
