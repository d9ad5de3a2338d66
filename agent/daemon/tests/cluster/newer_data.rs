//! Unreadable data from a newer agent: the error says so, and does not advise discarding the data.

use std::path::{Path, PathBuf};

use blixard_testkit::agents::Host;
use redb::{Database, TableDefinition};

use super::cloned_data::copy_of;

/// Modifies the data in a directory to look as if a newer agent had written it.
type Change = fn(&Path);

/// Overwrites the bytes of `file` at offset `at`.
fn overwrite(file: &Path, at: usize, with: &[u8]) {
    let mut bytes = std::fs::read(file).unwrap();
    bytes[at..at + with.len()].copy_from_slice(with);
    std::fs::write(file, bytes).unwrap();
}

/// Writes a row to the store's `meta` table.
fn put_meta_row(dir: &Path, row: &str, value: &[u8]) {
    let database = Database::open(dir.join("state.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap().insert(row, value).unwrap();
    transaction.commit().unwrap();
}

fn segment(dir: &Path) -> PathBuf {
    dir.join("log/0000000000000001.log")
}

/// Appends a record of an unknown type, with valid checksums, to the WAL.
fn append_unknown_record(dir: &Path) {
    let mut bytes = std::fs::read(segment(dir)).unwrap();
    // The record replaces the padding after the last frame.
    let mut end = 48;
    while let Some(length @ 1..) = bytes[end..].first_chunk().copied().map(u32::from_le_bytes) {
        end += 12 + length as usize;
    }
    bytes.truncate(end);
    let place = [&bytes[20..28], &(bytes.len() as u64).to_le_bytes()].concat();
    let checksum = |covered: &[u8]| crc32c::crc32c(&[&place, covered].concat()).to_le_bytes();
    let record = [9, 0, 0, 0, 0];
    let head = [[5, 0, 0, 0], checksum(&record)].concat();
    bytes.extend([&head[..], &checksum(&head), &record].concat());
    std::fs::write(segment(dir), bytes).unwrap();
}

const CHANGES: [(&str, Change); 9] = [
    ("another format of the log", |dir| overwrite(&segment(dir), 8, &[2])),
    ("another kind of record in the log", append_unknown_record),
    ("another format of the store", |dir| put_meta_row(dir, "format", &2_u32.to_le_bytes())),
    ("another layout of the store's file", |dir| {
        for version_at in [64, 192] {
            overwrite(&dir.join("state.redb"), version_at, &[4]);
        }
    }),
    ("another checkpoint", |dir| put_meta_row(dir, "checkpoint", &[0xff])),
    ("another enrollment", |dir| put_meta_row(dir, "identity", &[9])),
    ("another format of a snapshot", |dir| {
        std::fs::write(dir.join("state.redb.snapshot"), b"blixard snapshot\n\x02\0\0\0").unwrap();
    }),
    ("another first record of a snapshot", |dir| {
        let record = [0xff];
        let head = [&1_u32.to_le_bytes()[..], &crc32c::crc32c(&record).to_le_bytes()].concat();
        let file = [&b"blixard snapshot\n\x01\0\0\0"[..], &head, &record].concat();
        std::fs::write(dir.join("state.redb.snapshot"), file).unwrap();
    }),
    ("another reason to use the data nowhere", |dir| {
        std::fs::write(dir.join("machine"), "none, as it is the moon's\n").unwrap();
    }),
];

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_newer_agent_is_reported_as_such_and_not_as_corrupt() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    agent.stop().await;
    for (newer, change) in CHANGES {
        let copied = copy_of(&alpha);
        change(&copied.dir.path().join("data/raft"));
        let refused = copied.start().wait_for_exit().await.expect_err(newer);
        assert!(refused.contains("written by a newer agent; upgrade this agent"), "{newer}: {refused}");
        assert!(!["away", "move raft/", "corrupt"].iter().any(|word| refused.contains(word)), "{newer}: {refused}");
    }
}
