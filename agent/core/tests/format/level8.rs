//! Golden encoding of level 8: the identities of shared storage.

use blixard_core::command::{Command, Entry};
use blixard_core::format::level_of_entry;
use blixard_core::types::{Hash, Level};
use blixard_testkit::samples::{entry, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/8.txt");

fn registration(mount_points: &[&str]) -> Entry {
    let mut commands = samples().into_iter().map(|entry| entry.command);
    let mut command = commands.find(|command| matches!(command, Command::RegisterNode { .. })).unwrap();
    if let Command::RegisterNode { worker, understands, .. } = &mut command {
        *understands = Level(8);
        worker.storage_ids = mount_points.iter().map(|path| ((*path).to_owned(), Hash::of(b"nas"))).collect();
    }
    entry(command)
}

#[test]
fn storage_id_encoding_is_stable() {
    let new = [entry(Command::RaiseLevel { level: Level(8) }), registration(&["/mnt"])];
    assert_golden_encoding(GOLDEN, Level(8), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn only_a_storage_id_requires_the_level() {
    assert_eq!([&[][..], &["/mnt"]].map(|paths| level_of_entry(&registration(paths).encode())), [1, 8].map(Level));
}
