use blixard_model::command::{Command, ManifestOrigin};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::runner_history::ChoiceNumber;

use super::*;
use crate::state::tests::{Fixture, manifest, vm};

fn database(vcpus: u32) -> (&'static str, VmSpec) {
    ("db", VmSpec { vcpus, disk_mib: 8, ..vm("db", 1) })
}

fn web(vcpus: u32) -> (&'static str, VmSpec) {
    ("web", VmSpec { vcpus, ..vm("web", 1) })
}

fn offer_at_boot(fixture: &mut Fixture, node: u64, manifest: &Manifest) {
    let from = ManifestOrigin::Host {
        node: NodeId(node),
        activated: false,
        authority: false,
        carried: 0,
        number: ChoiceNumber::default(),
    };
    fixture.propose(Command::OfferManifest { manifest: manifest.clone(), from });
}

/// Returns a cluster in which a user has applied `manifests` in order.
fn cluster(hosts: u64, manifests: &[&Manifest]) -> Fixture {
    let mut fixture = Fixture::of_nodes(hosts);
    for manifest in manifests {
        let from = ManifestOrigin::User("a test".to_owned());
        let reply = fixture.propose(Command::OfferManifest { manifest: (*manifest).clone(), from });
        assert_eq!(reply.refusal(), None);
    }
    fixture
}

fn waits(fixture: &Fixture, node: u64, earlier: &Manifest) -> bool {
    Rollback::of(&fixture.state, NodeId(node), earlier.hash()).expect("the manifest is an earlier one").waits()
}

#[test]
fn a_rollback_waits_only_if_it_changes_or_removes_a_vm_with_data() {
    let current = manifest(&[database(2), web(2)]);
    for (earlier, expected) in [
        (manifest(&[database(1), web(2)]), true),
        (manifest(&[web(2)]), true),
        (manifest(&[database(2), web(1)]), false),
        (manifest(&[database(2)]), false),
    ] {
        assert_eq!(waits(&cluster(3, &[&earlier, &current]), 1, &earlier), expected, "{earlier:?}");
    }
}

#[test]
fn data_in_a_hosts_directory_or_on_shared_storage_counts() {
    let uses = VmSpec { uses: vec!["/srv/db".to_owned()], ..vm("db", 1) };
    let shared = VmSpec { needs: vec!["mount:/mnt/vms".parse().unwrap()], ..vm("db", 1) };
    assert!(uses.has_data() && shared.has_data() && !vm("db", 1).has_data());
}

#[test]
fn a_rollback_waits_until_more_than_half_of_the_hosts_declare_it() {
    let earlier = manifest(&[database(1)]);
    let current = manifest(&[database(2)]);
    for (hosts, needed) in [(1, 1), (2, 2), (3, 2), (4, 3)] {
        let mut fixture = cluster(hosts, &[&earlier, &current]);
        for node in 1..needed {
            assert!(waits(&fixture, node, &earlier), "host {node} of {hosts}");
            offer_at_boot(&mut fixture, node, &earlier);
            assert!(waits(&fixture, node, &earlier), "a host counts once");
        }
        assert!(!waits(&fixture, needed, &earlier), "host {needed} of {hosts}");
    }
}

#[test]
fn with_most_hosts_adoption_every_rollback_waits() {
    let earlier = manifest(&[web(1)]);
    let mut current = manifest(&[web(2)]);
    current.cluster.adopt = AdoptionPolicy::MostHosts;
    assert!(waits(&cluster(3, &[&earlier, &current]), 1, &earlier));
}

#[test]
fn a_new_or_current_manifest_is_no_rollback() {
    let current = manifest(&[database(2)]);
    let fixture = cluster(3, &[&current]);
    for declared in [&current, &manifest(&[database(3)])] {
        assert_eq!(Rollback::of(&fixture.state, NodeId(1), declared.hash()), None);
    }
}

#[test]
fn a_manifest_that_is_no_longer_stored_waits_until_it_is_pending_and_can_be_compared() {
    let all: Vec<_> = (1..=10).map(|vcpus| manifest(&[database(1), web(vcpus)])).collect();
    let mut fixture = cluster(3, &all.iter().collect::<Vec<_>>());
    assert!(waits(&fixture, 1, &all[0]));
    offer_at_boot(&mut fixture, 1, &all[0]);
    assert!(!waits(&fixture, 1, &all[0]));
}
