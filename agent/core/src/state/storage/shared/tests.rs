use blixard_model::command::NodeInfo;
use blixard_model::manifest::VmSpec;

use super::*;
use crate::state::tests::{Fixture, node_info, register, vm};

fn mount(fixture: &mut Fixture, node: u64, storage: Option<&str>) {
    let storage_ids = storage.map(|storage| ("/mnt".to_owned(), Hash::of(storage.as_bytes()))).into_iter().collect();
    let capabilities = [Need::Mount("/mnt".to_owned())].into();
    fixture.propose(register(node, NodeInfo { capabilities, storage_ids, ..node_info() }));
}

fn run_db(fixture: &mut Fixture) {
    fixture.declare(&[("db", VmSpec { needs: [Need::Mount("/mnt".to_owned())].into(), ..vm("db", 1) })]);
    fixture.run();
}

fn foreign(fixture: &Fixture) -> [bool; 2] {
    [1, 2].map(|node| fixture.state.foreign_storage(NodeId(node)).next().is_some())
}

#[test]
fn the_storage_of_the_first_placement_stays_the_expected_one() {
    let mut fixture = Fixture::of_nodes(2);
    mount(&mut fixture, 1, Some("nas"));
    assert!(fixture.state.storage_ids().is_empty(), "no VM has data there");
    run_db(&mut fixture);
    mount(&mut fixture, 2, Some("other"));
    assert_eq!(foreign(&fixture), [false, true]);
    mount(&mut fixture, 1, Some("other"));
    fixture.declare(&[]);
    assert_eq!(foreign(&fixture), [true, true]);
}

#[test]
fn after_an_upgrade_the_host_of_a_running_vm_decides() {
    let mut fixture = Fixture::of_nodes(2);
    mount(&mut fixture, 1, None);
    run_db(&mut fixture);
    mount(&mut fixture, 2, Some("other"));
    mount(&mut fixture, 1, Some("nas"));
    assert_eq!(foreign(&fixture), [false, true]);
}
