//! Tests of the store on a real file, including that it never gets ahead of the WAL.

mod backup;
mod disk_errors;
mod faulty_dir;
mod power_cut;
mod snapshot_install;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_cluster::store::{ChunkError, FsStoreDir, IncomingSnapshot, StateStore, StoreError, rows_of};
use blixard_cluster::wal::{Replay, Wal};
use blixard_core::driver::{
    Checkpoint, CommitOnDisk, Driver, DriverSettings, EntryContent, LogPosition, Membership, Recovered, WalWrite,
};
use blixard_core::state::{RowChange, StateTable};
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::types::RaftId;
use raft::eraftpb::HardState;
use redb::TableDefinition;

/// Returns the number of seeds to run: `BLIXARD_SEEDS`, or the default. Each seed injects a fault at every write.
fn seeds(default: u32) -> u32 {
    std::env::var("BLIXARD_SEEDS").map_or(default, |text| text.parse().expect("the value is a number"))
}

/// Contents of a store as a set of rows.
type Loaded = blixard_cluster::store::Loaded<Rows>;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Rows(BTreeSet<(StateTable, Vec<u8>, Vec<u8>)>);

impl<'a> Extend<(StateTable, &'a [u8], &'a [u8])> for Rows {
    fn extend<T: IntoIterator<Item = (StateTable, &'a [u8], &'a [u8])>>(&mut self, rows: T) {
        self.0.extend(rows.into_iter().map(|(table, key, value)| (table, key.to_vec(), value.to_vec())));
    }
}

struct TestDir {
    directory: tempfile::TempDir,
}

impl TestDir {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("state.redb")
    }

    fn create(&self) -> StateStore {
        StateStore::create(&self.path()).unwrap()
    }

    /// Creates, fills and closes a store, and returns its contents.
    fn fill(&self) -> Loaded {
        let mut store = self.create();
        store.set_identity(b"alpha").unwrap();
        store.commit(&many_rows(), &at(50), committed(50)).unwrap();
        store.load().unwrap()
    }

    /// Opens a copy of the store as it would be found if the process were killed now.
    fn killed(&self) -> StateStore {
        let copy = self.directory.path().join("copy.redb");
        fs::copy(self.path(), &copy).unwrap();
        match fs::copy(snapshot_of(&self.path()), snapshot_of(&copy)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            copied => _ = copied.unwrap(),
        }
        StateStore::open(&copy).unwrap().unwrap()
    }
}

/// Returns the path of a store's installed snapshot.
fn snapshot_of(store: &Path) -> PathBuf {
    let mut name = store.as_os_str().to_owned();
    name.push(".snapshot");
    PathBuf::from(name)
}

/// Returns the proof that a WAL with this commit index would give.
fn committed(index: u64) -> CommitOnDisk {
    let hard_state = HardState { term: 1, vote: 1, commit: index };
    Recovered { hard_state, ..Recovered::default() }.commit()
}

fn at(index: u64) -> Checkpoint {
    Checkpoint { position: LogPosition { index, term: 1 }, membership: Membership::bootstrapped_by(RaftId(1)) }
}

fn many_rows() -> Vec<RowChange> {
    (0..200_u8).map(|key| put(StateTable::ALL[usize::from(key) % StateTable::ALL.len()], key, 100)).collect()
}

fn put(table: StateTable, key: u8, size: usize) -> RowChange {
    RowChange { table, key: vec![key], value: Some(vec![key; size].into()) }
}

fn row(table: StateTable, key: u8) -> (StateTable, Vec<u8>, Vec<u8>) {
    (table, vec![key], vec![key; 3])
}

/// Frames `bytes` as a snapshot or backup record with a valid checksum.
fn record(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap().to_le_bytes();
    [&length[..], &crc32c::crc32c(bytes).to_le_bytes(), bytes].concat()
}

fn open_error(path: &Path) -> StoreError {
    StateStore::open(path).err().expect("opening fails")
}

#[test]
fn rows_checkpoint_and_identity_round_trip() {
    let dir = TestDir::new();
    let mut store = dir.create();
    assert_eq!(store.load().unwrap(), Loaded::default());
    store.set_identity(b"alpha").unwrap();
    let changes = [
        put(StateTable::Vms, 1, 3),
        put(StateTable::Nodes, 2, 3),
        put(StateTable::Vms, 3, 3),
        put(StateTable::Vms, 1, 3),
    ];
    store.commit(&changes, &at(7), committed(7)).unwrap();
    let removal = RowChange { table: StateTable::Vms, key: vec![3], value: None };
    store.commit(&[removal], &at(8), committed(8)).unwrap();
    let expected = Loaded {
        rows: Rows([row(StateTable::Nodes, 2), row(StateTable::Vms, 1)].into()),
        checkpoint: at(8),
        installed: false,
        identity: Some(b"alpha".to_vec()),
    };
    assert_eq!(store.load().unwrap(), expected);
    assert_eq!(dir.killed().load().unwrap(), expected);
    drop(store);
    assert_eq!(StateStore::open(&dir.path()).unwrap().unwrap().load().unwrap(), expected);
}

#[test]
fn a_missing_store_is_none_and_an_existing_one_is_never_overwritten() {
    let dir = TestDir::new();
    assert!(StateStore::open(&dir.path()).unwrap().is_none());
    drop(dir.create());
    assert!(matches!(StateStore::create(&dir.path()), Err(StoreError::CreateOverExisting { .. })));
    let names = fs::read_dir(dir.directory.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(names.into_iter().all(|name| name != "state.redb.unfinished"));
}

#[test]
fn an_interrupted_creation_is_redone() {
    let dir = TestDir::new();
    fs::write(dir.directory.path().join("state.redb.unfinished"), "half of it").unwrap();
    assert!(StateStore::open(&dir.path()).unwrap().is_none());
    assert_eq!(dir.create().load().unwrap(), Loaded::default());
}

#[test]
fn a_checkpoint_ahead_of_the_log_is_refused_and_writes_nothing() {
    let dir = TestDir::new();
    let mut store = dir.create();
    let ahead = store.commit(&[put(StateTable::Vms, 1, 3)], &at(5), committed(4));
    assert!(matches!(ahead, Err(StoreError::AheadOfLog { applied: 5, commit: 4 })));
    assert_eq!(dir.killed().load().unwrap(), Loaded::default());
    store.commit(&[put(StateTable::Vms, 1, 3)], &at(5), committed(5)).unwrap();
    assert_eq!(dir.killed().checkpoint(), &at(5));
}

/// Transfers `from` to an incoming snapshot at `path`, in chunks of `bytes`. Also returns the transferred rows.
fn copied(from: &StateStore, path: &Path, bytes: usize) -> (IncomingSnapshot, Rows) {
    let reader = from.reader().unwrap().unwrap();
    let mut incoming = IncomingSnapshot::begin(FsStoreDir::new(path), reader.checkpoint().clone()).unwrap();
    let mut passed = Rows::default();
    loop {
        let (chunk, next) = reader.chunk(&incoming.resume_token(), bytes).unwrap();
        let is_last = incoming.put(&chunk).unwrap();
        passed.extend(rows_of(&chunk).unwrap());
        assert_eq!((is_last, incoming.resume_token()), (next.is_none(), next.unwrap_or(incoming.resume_token())));
        if is_last {
            return (incoming, passed);
        }
    }
}

#[test]
fn a_snapshot_replaces_the_store_atomically_and_keeps_the_identity() {
    let from = TestDir::new();
    let to = TestDir::new();
    let expected = from.fill();
    let source = StateStore::open(&from.path()).unwrap().unwrap();
    for bytes in [1, 1_000, 1 << 20] {
        let mut store = StateStore::open(&to.path()).unwrap().unwrap_or_else(|| to.create());
        store.set_identity(b"beta").unwrap();
        store.commit(&[put(StateTable::Held, 255, 3)], &at(9), committed(9)).unwrap();
        let (incoming, passed) = copied(&source, &to.path(), bytes);
        assert_eq!(passed, expected.rows);
        assert_eq!(to.killed().checkpoint(), &at(9), "nothing changes before the snapshot is installed");
        store.install(incoming).unwrap();
        let mut installed = Loaded { identity: Some(b"beta".to_vec()), installed: true, ..expected.clone() };
        assert_eq!(store.load().unwrap(), installed);
        assert_eq!(to.killed().load().unwrap(), installed, "the snapshot is on disk");
        assert!(store.reader().unwrap().is_none(), "the snapshot's rows are not in the tables yet");
        store.commit(&[put(StateTable::Held, 254, 3)], &at(51), committed(51)).unwrap();
        installed.installed = false;
        installed.checkpoint = at(51);
        installed.rows.0.insert(row(StateTable::Held, 254));
        assert_eq!(to.killed().load().unwrap(), installed, "the log has been reset");
        assert_eq!(copied(&store, &to.path(), bytes).1, installed.rows, "the rows can be served to peers");
        assert!(!snapshot_of(&to.path()).exists());
        drop(store);
        fs::remove_file(to.path()).unwrap();
    }
}

#[test]
fn a_reader_is_isolated_from_later_commits() {
    let from = TestDir::new();
    let to = TestDir::new();
    let expected = from.fill();
    let mut source = StateStore::open(&from.path()).unwrap().unwrap();
    let mut store = to.create();
    let reader = source.reader().unwrap().unwrap();
    let mut incoming = IncomingSnapshot::begin(FsStoreDir::new(&to.path()), reader.checkpoint().clone()).unwrap();
    while !incoming.put(&reader.chunk(&incoming.resume_token(), 500).unwrap().0).unwrap() {
        let index = source.checkpoint().position.index + 1;
        let changes: Vec<_> = many_rows().into_iter().map(|change| RowChange { value: None, ..change }).collect();
        source.commit(&changes, &at(index), committed(index)).unwrap();
    }
    store.install(incoming).unwrap();
    let loaded: Loaded = store.load().unwrap();
    assert_eq!(loaded.rows, expected.rows);
    assert_eq!(store.checkpoint(), &at(50));
    store.commit(&[], &at(60), committed(60)).unwrap();
}

#[test]
fn the_row_hash_is_stable_across_releases() {
    let dir = TestDir::new();
    let mut store = dir.create();
    let rows: Vec<RowChange> = (0..250).map(|key| put(StateTable::Vms, key, 4_000)).collect();
    store.commit(&rows, &at(7), committed(7)).unwrap();
    let hash = store.reader().unwrap().unwrap().hash().unwrap();
    assert_eq!(hash.to_string(), "211ea7aa6129618a875568453123b51afa5a44f42d2ba20a43262e8db838074f");
}

#[test]
fn an_incomplete_or_undecodable_snapshot_is_rejected() {
    let from = TestDir::new();
    let to = TestDir::new();
    from.fill();
    let source = StateStore::open(&from.path()).unwrap().unwrap();
    let reader = source.reader().unwrap().unwrap();
    let mut incoming = IncomingSnapshot::begin(FsStoreDir::new(&to.path()), reader.checkpoint().clone()).unwrap();
    let (_, next) = reader.chunk(&[], 5_000).unwrap();
    let (rest, _) = reader.chunk(&next.unwrap(), 1 << 20).unwrap();
    assert!(matches!(incoming.put(&rest), Err(ChunkError::Incomplete { total: 200, .. })));
    let mut incoming = IncomingSnapshot::begin(FsStoreDir::new(&to.path()), reader.checkpoint().clone()).unwrap();
    assert!(matches!(incoming.put(b"\xff\xff"), Err(ChunkError::Unreadable)));
    let unknown_table = postcard::to_vec(&(vec![(99_u8, vec![1_u8], vec![1_u8])], None::<u64>)).unwrap();
    let newer = incoming.put(&unknown_table).unwrap_err();
    assert!(matches!(newer, ChunkError::Unreadable) && newer.to_string().contains(NEWER_AGENT_HINT), "{newer}");
}

#[test]
fn a_second_agent_cannot_open_the_store() {
    let dir = TestDir::new();
    let store = dir.create();
    assert!(matches!(open_error(&dir.path()), StoreError::Locked { .. }));
    drop(store);
    assert!(StateStore::open(&dir.path()).unwrap().is_some());
}

#[test]
fn foreign_and_empty_files_are_refused_and_left_alone() {
    let dir = TestDir::new();
    for content in ["", "SQLite format 3\0", "redb", "[Unit]\nDescription=a unit"] {
        fs::write(dir.path(), content).unwrap();
        let error = open_error(&dir.path());
        assert!(matches!(error, StoreError::ForeignFile { .. }), "{content:?}: {error}");
        assert!(error.to_string().contains("state.redb"), "{error}");
        assert_eq!(fs::read_to_string(dir.path()).unwrap(), content);
    }
    fs::remove_file(dir.path()).unwrap();
    drop(redb::Database::create(dir.path()).unwrap());
    assert!(matches!(open_error(&dir.path()), StoreError::ForeignFile { .. }), "a redb file of another program");
}

#[test]
fn a_store_of_another_format_is_refused_with_its_number() {
    let dir = TestDir::new();
    drop(dir.create());
    let database = redb::Database::open(dir.path()).unwrap();
    let transaction = database.begin_write().unwrap();
    let meta = TableDefinition::<&str, &[u8]>::new("meta");
    transaction.open_table(meta).unwrap().insert("format", 9_u32.to_le_bytes().as_slice()).unwrap();
    transaction.commit().unwrap();
    drop(database);
    assert!(matches!(open_error(&dir.path()), StoreError::OtherFormat { version: 9, .. }));
}

#[test]
fn a_truncated_file_is_rejected_at_any_length() {
    let dir = TestDir::new();
    dir.fill();
    let intact = fs::read(dir.path()).unwrap();
    for part in 1..20 {
        fs::write(dir.path(), &intact[..intact.len() * part / 20]).unwrap();
        let error = open_error(&dir.path());
        assert!(matches!(error, StoreError::Damaged { .. }), "{part} twentieths: {error:?}");
    }
}

#[test]
fn a_flipped_byte_is_detected_or_harmless() {
    let dir = TestDir::new();
    let expected = dir.fill();
    let intact = fs::read(dir.path()).unwrap();
    let mut refused = 0;
    for offset in (0..intact.len()).step_by(intact.len() / 211) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x55;
        fs::write(dir.path(), bytes).unwrap();
        match StateStore::open(&dir.path()) {
            Ok(store) => assert_eq!(store.unwrap().load().unwrap(), expected, "byte {offset}"),
            Err(error) => {
                assert!(error.to_string().contains("state.redb"), "byte {offset}: {error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
}

#[test]
fn a_directory_that_cannot_be_written_is_an_error_that_names_the_store() {
    let dir = TestDir::new();
    let file = dir.directory.path().join("a file");
    fs::write(&file, "").unwrap();
    let path = file.join("state.redb");
    let error = StateStore::create(&path).err().unwrap();
    assert!(matches!(error, StoreError::Create { .. }) && error.to_string().contains("a file/state.redb"), "{error}");
    assert!(matches!(open_error(&path), StoreError::Open { .. }));
    let missing = dir.directory.path().join("missing/state.redb");
    assert!(matches!(StateStore::create(&missing), Err(StoreError::Create { .. })));
}

const ALONE: RaftId = RaftId(1);

/// Applies everything that the driver commits, one row per command, and returns the rows.
fn process_ready(driver: &mut Driver, log: &mut Wal) -> Vec<RowChange> {
    let mut rows = Vec::new();
    while let Some(turn) = driver.next_batch() {
        if let Some(durable) = WalWrite::write_all(turn.write.into_iter().collect(), log).unwrap() {
            assert!(driver.persisted(durable).is_empty(), "there are no peers");
        }
        for entry in turn.committed {
            driver.applied(entry.position.index);
            if let EntryContent::Command(key) = entry.content {
                rows.push(RowChange { table: StateTable::Tasks, key, value: Some([].into()) });
            }
        }
    }
    rows
}

#[test]
fn a_repeatedly_killed_server_keeps_all_acknowledged_entries() {
    let directory = tempfile::tempdir().unwrap();
    let logs = directory.path().join("log");
    let path = directory.path().join("state.redb");
    drop(StateStore::create(&path).unwrap());
    let mut expected = 0_u32;
    for boot in 0..10 {
        let (mut log, Replay { base, entries, hard_state }) = Wal::open(&logs).unwrap();
        let mut store = StateStore::open(&path).unwrap().unwrap();
        let Loaded { checkpoint, rows, .. } = store.load().unwrap();
        let applied = checkpoint.position.index;
        let recovered =
            Recovered { base, entries, hard_state, membership: Membership::bootstrapped_by(ALONE), applied };
        let mut driver =
            Driver::new(DriverSettings { cache_bytes: 0, ..DriverSettings::new(ALONE, boot) }, recovered).unwrap();
        driver.campaign_if_sole_voter();
        let mut changes = process_ready(&mut driver, &mut log);
        let replayed = changes.iter().map(|change| &change.key);
        let held: Vec<_> = rows.0.iter().map(|(_, key, _)| key).chain(replayed).cloned().collect();
        assert_eq!(held, (0..expected).map(|number| number.to_be_bytes().to_vec()).collect::<Vec<_>>(), "boot {boot}");
        for number in expected..expected + 30 {
            driver.propose(number.to_be_bytes().to_vec()).unwrap();
            changes.extend(process_ready(&mut driver, &mut log));
            if number % 50 == 0 {
                let record = driver.record_commit();
                let durable = WalWrite::write_all(vec![record], &mut log).unwrap().unwrap();
                let commit = durable.commit();
                let _ = driver.persisted(durable);
                let status = driver.status();
                let position = LogPosition { index: status.applied, term: status.term };
                let checkpoint = Checkpoint { position, membership: status.membership };
                store.commit(&changes, &checkpoint, commit).unwrap();
                changes.clear();
                log.release_before(driver.checkpointed(checkpoint)).unwrap();
            }
        }
        expected += 30;
    }
}
