//! Golden encoding of level 7: standbys, and the commands that copy volumes.

use blixard_model::command::Command;
use blixard_model::format::level_of_entry;
use blixard_model::manifest::{Manifest, VolumePolicy};
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, entry, replication_samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-replication.txt");

#[test]
fn replication_encoding_is_stable() {
    assert_golden_encoding(GOLDEN, Level(7), 0, &replication_samples());
}

#[test]
fn only_a_volume_policy_that_differs_from_the_default_requires_the_level() {
    let (name, spec) = Manifest::parse(MANIFEST.as_bytes()).unwrap().vms.pop_first().unwrap();
    let level = |move_on_drain| {
        let mut spec = spec.clone();
        spec.volumes = VolumePolicy { move_on_drain, ..VolumePolicy::default() };
        level_of_entry(&entry(Command::PutVm { name: name.clone(), spec, running: true, must: None }).encode())
    };
    assert_eq!([false, true].map(level), [1, 7].map(Level));
}
