//! Golden encoding of level 7: the sizes of volume directories.

use blixard_model::command::{Command, VolumeDirectory};
use blixard_model::format::level_of_entry;
use blixard_model::types::{Level, NodeId};
use blixard_testkit::samples::{entry, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-volumes.txt");

fn report(size_mib: u64) -> Command {
    let directory = VolumeDirectory { name: "db-0".to_owned(), size_mib, ..VolumeDirectory::default() };
    Command::ReportVolumes { node: NodeId(1), directories: vec![directory] }
}

#[test]
fn volume_size_encoding_is_stable() {
    let new = [Command::RaiseLevel { level: Level(7) }, report(10_240)].map(entry);
    assert_golden_encoding(GOLDEN, Level(7), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn only_a_size_requires_the_level() {
    assert_eq!([0, 1].map(|size_mib| level_of_entry(&entry(report(size_mib)).encode())), [2, 7].map(Level));
}
