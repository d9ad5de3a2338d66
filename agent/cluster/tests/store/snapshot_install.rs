//! Tests of snapshot installation: the store's contents at every point from the snapshot's first byte until its rows
//! are in the tables, including power cuts and disk errors.

use std::fs;

use blixard_cluster::store::{FsStoreDir, IncomingSnapshot, StateStore, StoreError};
use blixard_cluster::wal::{Replay, Wal};
use blixard_core::driver::{Checkpoint, Driver, DriverSettings, LogPosition, LogStore as _, Membership, Recovered};
use blixard_core::state::{RowChange, StateTable};
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::types::RaftId;
use blixard_testkit::faulty_disk::{Fault, FaultyDisk};
use blixard_testkit::random::Random;
use raft::eraftpb::{Entry, HardState};

use super::faulty_dir::FaultyStoreDir as Home;
use super::{Loaded, Rows, TestDir, at, committed, copied, put, record, row, seeds, snapshot_of};

/// Returns a closed store with an installed snapshot, and its expected contents.
fn overtaken() -> (TestDir, Loaded) {
    let from = TestDir::new();
    let to = TestDir::new();
    let expected = Loaded { installed: true, identity: Some(b"beta".to_vec()), ..from.fill() };
    let source = StateStore::open(&from.path()).unwrap().unwrap();
    let mut store = to.create();
    store.set_identity(b"beta").unwrap();
    store.commit(&[put(StateTable::Held, 255, 3)], &at(9), committed(9)).unwrap();
    let (incoming, _) = copied(&source, &to.path(), 1_000);
    store.install(incoming).unwrap();
    (to, expected)
}

#[test]
fn an_incomplete_snapshot_is_ignored_and_removed_at_startup() {
    let (dir, expected) = overtaken();
    let names = ["state.redb.incoming", "state.redb.unfinished"].map(|name| dir.directory.path().join(name));
    for name in &names {
        fs::write(name, "half of it").unwrap();
    }
    StateStore::remove_unfinished(&FsStoreDir::new(&dir.path())).unwrap();
    assert!(!names.iter().any(|name| name.exists()));
    assert_eq!(StateStore::open(&dir.path()).unwrap().unwrap().load().unwrap(), expected);
}

#[test]
fn a_snapshot_already_loaded_into_the_tables_is_ignored() {
    let (dir, _) = overtaken();
    let snapshot = fs::read(snapshot_of(&dir.path())).unwrap();
    let mut store = StateStore::open(&dir.path()).unwrap().unwrap();
    for index in [50, 51] {
        store.commit(&[], &at(index), committed(index)).unwrap();
        let expected = store.load::<Rows>().unwrap();
        // Simulate a power cut before the snapshot was removed.
        fs::write(snapshot_of(&dir.path()), &snapshot).unwrap();
        drop(store);
        store = StateStore::open(&dir.path()).unwrap().unwrap();
        assert_eq!((store.load().unwrap(), expected.installed), (expected, false));
        assert!(!snapshot_of(&dir.path()).exists());
    }
}

#[test]
fn a_snapshot_is_kept_if_loading_it_into_the_tables_fails() {
    let (dir, expected) = overtaken();
    let in_the_way = dir.directory.path().join("state.redb.unfinished");
    fs::create_dir(&in_the_way).unwrap();
    let mut store = StateStore::open(&dir.path()).unwrap().unwrap();
    let failed = store.commit(&[], &at(50), committed(50));
    assert!(matches!(failed, Err(StoreError::Create { .. })), "{failed:?}");
    fs::remove_dir(in_the_way).unwrap();
    drop(store);
    let mut store = StateStore::open(&dir.path()).unwrap().unwrap();
    assert_eq!(store.load().unwrap(), expected);
    store.commit(&[], &at(50), committed(50)).unwrap();
    assert_eq!(store.load().unwrap(), Loaded { installed: false, ..expected });
}

#[test]
fn a_later_snapshot_replaces_one_not_yet_loaded_into_the_tables() {
    let (dir, expected) = overtaken();
    let source = TestDir::new();
    let mut later = source.create();
    later.commit(&[put(StateTable::Vms, 1, 3)], &at(60), committed(60)).unwrap();
    let mut store = StateStore::open(&dir.path()).unwrap().unwrap();
    let (incoming, _) = copied(&later, &dir.path(), 1_000);
    store.install(incoming).unwrap();
    let rows = Rows([row(StateTable::Vms, 1)].into());
    assert_eq!(store.load().unwrap(), Loaded { rows, checkpoint: at(60), ..expected });
}

#[test]
fn a_truncated_or_corrupt_snapshot_is_rejected() {
    let (dir, _) = overtaken();
    let snapshot = snapshot_of(&dir.path());
    let intact = fs::read(&snapshot).unwrap();
    let cut = (0..intact.len()).step_by(intact.len() / 97).map(|length| intact[..length].to_vec());
    let altered = (0..intact.len()).step_by(intact.len() / 211).map(|offset| {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x55;
        bytes
    });
    for bytes in cut.chain(altered) {
        fs::write(&snapshot, bytes).unwrap();
        let loaded = StateStore::open(&dir.path()).and_then(|store| store.unwrap().load::<Rows>());
        let error = loaded.expect_err("the snapshot is corrupt");
        assert!(matches!(error, StoreError::Damaged { .. } | StoreError::OtherFormat { .. }), "{error}");
        assert!(error.to_string().contains("state.redb.snapshot"), "{error}");
    }
    fs::write(&snapshot, &intact).unwrap();
    assert!(StateStore::open(&dir.path()).unwrap().unwrap().load::<Rows>().is_ok());
}

#[test]
fn a_snapshot_from_a_newer_agent_is_reported_as_newer_not_corrupt() {
    let (dir, _) = overtaken();
    let snapshot = snapshot_of(&dir.path());
    let intact = fs::read(&snapshot).unwrap();
    let refusal = |bytes: &[u8]| {
        fs::write(&snapshot, bytes).unwrap();
        let loaded = StateStore::open(&dir.path()).and_then(|store| store.unwrap().load::<Rows>());
        loaded.expect_err("the snapshot is from another version").to_string()
    };
    let mut other_format = intact.clone();
    let version = "blixard snapshot\n".len();
    other_format[version] += 1;
    let told = refusal(&other_format);
    assert!(told.contains("format 2") && told.contains(NEWER_AGENT_HINT), "{told}");
    let unknown_table = postcard::to_vec(&(vec![(99_u8, vec![1_u8], vec![1_u8])], Some(1_u64))).unwrap();
    let told = refusal(&[intact, record(&unknown_table)].concat());
    assert!(told.contains(NEWER_AGENT_HINT), "{told}");
}

#[test]
fn a_snapshot_without_its_store_is_rejected() {
    let (dir, expected) = overtaken();
    let away = dir.directory.path().join("away");
    fs::rename(dir.path(), &away).unwrap();
    let error = StateStore::open(&dir.path()).err().expect("the store is missing");
    assert!(matches!(error, StoreError::SnapshotAlone { .. }), "{error}");
    assert!(
        error.to_string().contains("state.redb.snapshot") && error.to_string().contains("put the store back"),
        "{error}"
    );
    fs::rename(away, dir.path()).unwrap();
    assert_eq!(StateStore::open(&dir.path()).unwrap().unwrap().load().unwrap(), expected);
}

/// The disk of a follower.
struct Machine {
    power: FaultyDisk,
    home: Home,
}

/// A follower with an open WAL and store.
struct Follower {
    log: Wal<FaultyDisk>,
    store: StateStore<Home>,
    replay: Replay,
    loaded: Loaded,
}

/// Durable progress of a follower.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Step {
    Behind,
    /// The snapshot is installed in the store.
    Overtaken,
    /// The WAL has entries after the snapshot.
    Acknowledged,
    /// The snapshot's rows and the later changes are in the tables.
    InTables,
}

const BEFORE: u64 = 9;
const SNAPSHOT: u64 = 50;
const AFTER: u64 = 53;

fn checkpoint(index: u64) -> Checkpoint {
    Checkpoint { membership: Membership { voters: [1, 2, 3].map(RaftId).into(), ..Membership::default() }, ..at(index) }
}

fn log_entries(range: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    range.map(|index| Entry { index, term: 1, data: vec![7; 100], ..Entry::default() }).collect()
}

fn hard_state(commit: u64) -> HardState {
    HardState { term: 1, vote: 1, commit }
}

/// Returns the changes applied after the snapshot.
fn applied_since() -> Vec<RowChange> {
    vec![put(StateTable::Held, 254, 3)]
}

impl Machine {
    /// Returns a machine whose store and WAL end before the snapshot.
    fn behind() -> Self {
        let power = FaultyDisk::default();
        let home = Home::new(&power);
        let mut store = StateStore::create_in(home.clone()).unwrap();
        store.set_identity(b"beta").unwrap();
        store.commit(&[put(StateTable::Vms, 255, 3)], &checkpoint(BEFORE), committed(BEFORE)).unwrap();
        let (mut log, _) = Wal::open_on(power.clone(), 1_500).unwrap();
        log.write(&log_entries(1..=12), Some(&hard_state(BEFORE))).unwrap();
        Self { power, home }
    }

    fn after_power_cut(&self, random: &mut Random) -> Self {
        let power = self.power.after_power_cut(random);
        let home = self.home.after_power_cut(&power, random);
        Self { power, home }
    }

    /// Opens the WAL and the store as the agent does, and checks that Raft accepts their contents.
    fn start(&self) -> Result<Follower, String> {
        let told = |error: &dyn std::error::Error| blixard_sys::error_chain(error);
        StateStore::remove_unfinished(&self.home).map_err(|error| told(&error))?;
        let (mut log, mut replay) = Wal::open_on(self.power.clone(), 1_500).map_err(|error| told(&error))?;
        let store =
            StateStore::open_in(self.home.clone()).map_err(|error| told(&error))?.expect("the store was created");
        let loaded: Loaded = store.load().map_err(|error| told(&error))?;
        if loaded.installed {
            log.restart_after_snapshot(&mut replay, loaded.checkpoint.position).map_err(|error| told(&error))?;
        }
        let recovered = Recovered {
            base: replay.base,
            entries: replay.entries.clone(),
            hard_state: replay.hard_state.clone(),
            membership: loaded.checkpoint.membership.clone(),
            applied: loaded.checkpoint.position.index,
        };
        Driver::new(DriverSettings::new(RaftId(1), 7), recovered).map_err(|error| told(&error))?;
        Ok(Follower { log, store, replay, loaded })
    }
}

impl Follower {
    /// Returns the step that the follower has reached, and asserts that its data matches that step.
    fn step(&self, source: &Loaded, at: &str) -> Step {
        let Loaded { rows, checkpoint: held, installed, identity } = &self.loaded;
        assert_eq!(identity.as_deref(), Some(b"beta".as_slice()), "{at}");
        let last = self.replay.entries.last().map_or(self.replay.base.index, |entry| entry.index);
        let mut all = source.rows.clone();
        match held.position.index {
            BEFORE => {
                assert_eq!((rows, last, *installed), (&Rows([row(StateTable::Vms, 255)].into()), 12, false), "{at}");
                Step::Behind
            }
            SNAPSHOT => {
                assert_eq!((rows, *installed), (&all, true), "{at}");
                assert!(last == SNAPSHOT || last == AFTER, "{at}: the log ends at {last}");
                if last == AFTER { Step::Acknowledged } else { Step::Overtaken }
            }
            AFTER => {
                all.0.insert(row(StateTable::Held, 254));
                assert_eq!((rows, last, *installed), (&all, AFTER, false), "{at}");
                Step::InTables
            }
            index => panic!("{at}: nothing was ever written at {index}"),
        }
    }

    /// Runs the steps after `from`, calling `reached` as each becomes durable.
    fn continue_from(&mut self, from: Step, source: &StateStore, mut reached: impl FnMut(Step)) -> Result<(), String> {
        let told = |error: &dyn std::error::Error| blixard_sys::error_chain(error);
        if from < Step::Overtaken {
            let reader = source.reader().unwrap().unwrap();
            let begun = IncomingSnapshot::begin(self.store.dir().clone(), checkpoint(SNAPSHOT));
            let mut incoming = begun.map_err(|error| told(&error))?;
            while !incoming
                .put(&reader.chunk(&incoming.resume_token(), 2_000).unwrap().0)
                .map_err(|error| told(&error))?
            {}
            self.store.install(incoming).map_err(|error| told(&error))?;
            reached(Step::Overtaken);
            let base = LogPosition { index: SNAPSHOT, term: 1 };
            self.log.restart(base, &hard_state(SNAPSHOT)).map_err(|error| told(&error))?;
        }
        if from < Step::Acknowledged {
            let entries = log_entries(SNAPSHOT + 1..=AFTER);
            self.log.write(&entries, Some(&hard_state(AFTER))).map_err(|error| told(&error))?;
            reached(Step::Acknowledged);
        }
        if from < Step::InTables {
            let kept = self.store.commit(&applied_since(), &checkpoint(AFTER), committed(AFTER));
            kept.map_err(|error| told(&error))?;
            reached(Step::InTables);
        }
        Ok(())
    }
}

/// Injects `fault` at each write in turn, simulates a power cut, and counts the steps found after recovery.
/// With odd seeds, the server also restarts before the power cut and so sees unsynced data.
fn every_write(fault: fn(usize) -> Fault, seed: u64, found: &mut [u32; 4], failures_of_starts: &mut u32) {
    let dir = TestDir::new();
    let expected = dir.fill();
    let source = StateStore::open(&dir.path()).unwrap().unwrap();
    let machine = Machine::behind();
    let mut follower = machine.start().unwrap();
    let before = machine.power.writes();
    follower.continue_from(Step::Behind, &source, |_| {}).unwrap();
    let writes = machine.power.writes() - before;
    for failing in 0..writes {
        let at = format!("write {failing} of {writes}, {:?}, seed {seed}", fault(failing));
        let machine = Machine::behind();
        let mut follower = machine.start().unwrap();
        let mut reached = Step::Behind;
        machine.power.fail_after(failing, fault(failing));
        follower.continue_from(Step::Behind, &source, |step| reached = step).expect_err(&at);
        drop(follower);
        if seed % 2 == 1 {
            machine.power.fail_after(usize::MAX, Fault::PowerCut);
            let shown = machine.start().unwrap_or_else(|error| panic!("{at}: {error}")).step(&expected, &at);
            assert!(shown >= reached, "{at}: {reached:?} was on disk, and the system shows {shown:?}");
            // The follower may report this step to the leader, which may then truncate its log.
            reached = shown;
        }
        let mut random = Random::new(seed << 20 ^ failing as u64);
        let mut machine = machine.after_power_cut(&mut random);
        // The fault may recur during startup.
        machine.power.fail_after(random.index(8), fault(failing));
        if machine.start().is_err() {
            *failures_of_starts += 1;
            machine = machine.after_power_cut(&mut random);
        }
        machine.power.fail_after(usize::MAX, Fault::PowerCut);
        let mut follower = machine.start().unwrap_or_else(|error| panic!("{at}: {error}"));
        let step = follower.step(&expected, &at);
        assert!(step >= reached, "{at}: {reached:?} was on disk, but found {step:?}");
        found[step as usize] += 1;
        // The recovered follower must work normally.
        follower.continue_from(step, &source, |_| {}).unwrap_or_else(|error| panic!("{at}: {error}"));
        drop(follower);
        let end = machine.after_power_cut(&mut random).start().unwrap().step(&expected, &at);
        assert_eq!(end, Step::InTables, "{at}");
    }
}

fn no_failure_loses_a_snapshot(fault: fn(usize) -> Fault) {
    let mut found = [0; 4];
    let mut failures_of_starts = 0;
    let seeds = seeds(2);
    for seed in 0..seeds {
        every_write(fault, seed.into(), &mut found, &mut failures_of_starts);
    }
    println!("{found:?}, {failures_of_starts}");
    assert!(found.iter().all(|times| *times > 4) && failures_of_starts > 20 * seeds, "{found:?}, {failures_of_starts}");
}

#[test]
fn no_power_cut_loses_a_snapshot_or_later_acknowledged_entries() {
    no_failure_loses_a_snapshot(|_| Fault::PowerCut);
}

#[test]
fn no_disk_error_loses_a_snapshot_or_later_acknowledged_entries() {
    no_failure_loses_a_snapshot(|failing| Fault::Permanent([libc::ENOSPC, libc::EIO, libc::EROFS][failing % 3]));
}

#[test]
fn a_store_found_at_startup_survives_a_power_cut() {
    let mut failing = 0;
    let mut created = false;
    while !created {
        let power = FaultyDisk::default();
        let home = Home::new(&power);
        power.cut_after(failing);
        created = StateStore::create_in(home.clone()).is_ok();
        power.cut_after(usize::MAX);
        let found = StateStore::open_in(home.clone()).unwrap().is_some();
        for seed in 0..8 {
            let mut random = Random::new(seed << 20 ^ failing as u64);
            let power = power.after_power_cut(&mut random);
            let again = StateStore::open_in(home.after_power_cut(&power, &mut random)).unwrap().is_some();
            assert!(again || !found, "write {failing}, seed {seed}: the snapshot existed and was lost");
        }
        failing += 1;
    }
}
