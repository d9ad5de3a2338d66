//! Tests that a backup either yields exactly the rows of one checkpoint or is rejected.

use std::ops::ControlFlow;

use blixard_cluster::pki::Secrets;
use blixard_cluster::store::{
    BackupFileError, BackupHeader, SEALED_FILES_SINCE, open_files, read_backup, write_backup,
};
use blixard_model::types::{Level, Timestamp};

use super::*;

fn head() -> BackupHeader {
    let position = LogPosition { index: 50, term: 1 };
    BackupHeader { level: Level(1), position, taken_at: Timestamp(7), by: "alpha".parse().unwrap() }
}

/// Returns the rows of a store that spans several chunks, and the chunks of its backup.
fn backed_up() -> (Rows, Vec<Vec<u8>>) {
    let place = TestDir::new();
    let mut store = place.create();
    let rows: Vec<RowChange> = (0..200_u8).map(|key| put(StateTable::ALL[usize::from(key) % 12], key, 5000)).collect();
    store.commit(&rows, &at(50), committed(50)).unwrap();
    let reader = store.reader().unwrap().unwrap();
    let mut chunks = Vec::new();
    let put = |piece| {
        chunks.push(piece);
        ControlFlow::Continue(())
    };
    write_backup(&reader, &head(), None, put).unwrap();
    (store.load().unwrap().rows, chunks)
}

fn read(bytes: &[u8]) -> Result<Rows, BackupFileError> {
    let mut rows = Rows::default();
    let read = read_backup(bytes, |about| assert_eq!(*about, head()), |row| rows.extend([row]))?;
    assert_eq!(read, head());
    Ok(rows)
}

#[test]
fn a_backup_round_trips() {
    let (rows, chunks) = backed_up();
    assert!(chunks.len() > 4, "the backup has several chunks");
    assert_eq!(read(&chunks.concat()).unwrap(), rows);
}

#[test]
fn saved_files_are_sealed_or_left_out() {
    let place = TestDir::new();
    let mut store = place.create();
    let saved = put(StateTable::Files, 7, 500);
    let plain = saved.value.clone().unwrap().to_vec();
    store.commit(&[put(StateTable::Vms, 1, 20), saved], &at(50), committed(50)).unwrap();
    let reader = store.reader().unwrap().unwrap();
    let [secrets, other] = [1, 2].map(|byte| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [byte; 32]).unwrap();
        Secrets::read(file.path(), None).unwrap()
    });

    let stored_value = |secret| {
        let mut bytes = Vec::new();
        let put = |piece| {
            bytes.extend(piece);
            ControlFlow::Continue(())
        };
        write_backup(&reader, &BackupHeader { level: SEALED_FILES_SINCE, ..head() }, secret, put).unwrap();
        assert!(!bytes.windows(100).any(|window| window == &plain[200..300]));
        let mut values = Vec::new();
        read_backup(&bytes[..], |_| (), |(_, _, value)| values.push(value.to_vec())).unwrap();
        assert_eq!(values.len(), 2);
        values.pop().unwrap()
    };
    let sealed = stored_value(Some(secrets.current()));
    assert_eq!(open_files(SEALED_FILES_SINCE, &sealed, &secrets).unwrap().as_ref(), Some(&plain));
    assert!(open_files(SEALED_FILES_SINCE, &sealed, &other).is_err());
    assert_eq!(open_files(SEALED_FILES_SINCE, &stored_value(None), &secrets).unwrap(), None);
    assert_eq!(open_files(Level(11), &plain, &secrets).unwrap(), Some(plain), "a released agent's backup");
}

#[test]
fn a_truncated_backup_is_rejected_at_any_length() {
    let (_, chunks) = backed_up();
    let intact = chunks.concat();
    let mut ends: Vec<usize> = (0..200).chain(intact.len() - 100..intact.len()).collect();
    let mut end = 0;
    for piece in &chunks[..chunks.len() - 1] {
        end += piece.len();
        ends.extend([end - 1, end, end + 1, end + 9]);
    }
    for end in ends {
        let refused = read(&intact[..end]).unwrap_err();
        assert!(matches!(refused, BackupFileError::Truncated | BackupFileError::Foreign), "{end}: {refused}");
    }
}

#[test]
fn a_corrupt_reordered_or_extended_backup_is_rejected() {
    let (_, chunks) = backed_up();
    let intact = chunks.concat();
    for at in (0..400).chain((400..intact.len()).step_by(4_999)).chain(intact.len() - 50..intact.len()) {
        let mut garbled = intact.clone();
        garbled[at] ^= 0x40;
        assert!(read(&garbled).is_err(), "byte {at}");
    }
    let of = |order: &[usize]| order.iter().flat_map(|piece| chunks[*piece].clone()).collect::<Vec<u8>>();
    let last = chunks.len() - 1;
    let mut order: Vec<usize> = (0..=last).collect();
    order.swap(1, 2);
    let swapped = read(&of(&order)).unwrap_err();
    assert!(matches!(swapped, BackupFileError::Damaged { .. }), "intact records in the wrong order: {swapped}");
    order.remove(2);
    assert!(matches!(read(&of(&order)), Err(BackupFileError::Damaged { .. })), "a record is missing");
    assert!(matches!(read(&[&intact[..], b"x"].concat()), Err(BackupFileError::Damaged { .. })));
}

#[test]
fn a_newer_backup_is_distinguished_from_a_foreign_file() {
    let (_, chunks) = backed_up();
    let mut newer = chunks.concat();
    newer[15] = 2;
    let refused = read(&newer).unwrap_err();
    assert!(matches!(refused, BackupFileError::OtherFormat { version: 2 }), "{refused}");
    assert!(refused.to_string().contains(NEWER_AGENT_HINT), "{refused}");
    let unknown_table = postcard::to_vec(&(vec![(99_u8, vec![1_u8], vec![1_u8])], Some(1_u64))).unwrap();
    let refused = read(&[&chunks[0][..], &record(&unknown_table)].concat()).unwrap_err();
    assert!(
        matches!(refused, BackupFileError::Newer { .. }) && refused.to_string().contains(NEWER_AGENT_HINT),
        "{refused}"
    );
    for other in [&b"redb\x1a\x0a\xa9\x0d\x0a"[..], b"", b"blixard snapshot\n"] {
        assert!(matches!(read(other), Err(BackupFileError::Foreign)));
    }
}
