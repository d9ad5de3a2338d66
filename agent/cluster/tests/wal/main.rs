//! Tests of the WAL on a real directory and on a simulated disk that loses power.

mod arbitrary_contents;

use std::fs;
use std::path::{Path, PathBuf};

use blixard_cluster::wal::{Replay, Wal, WalDir, WalError};
use blixard_core::driver::{LogPosition, LogStore};
use blixard_testkit::faulty_disk::{Fault, FaultyDisk};
use blixard_testkit::random::Random;
use raft::eraftpb::{Entry, HardState};

fn entry(index: u64, term: u64) -> Entry {
    let size = usize::try_from(index * 37 % 300).unwrap();
    Entry { index, term, data: vec![u8::try_from(index % 251).unwrap(); size], ..Entry::default() }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| entry(index, term)).collect()
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term, vote: 1, commit }
}

fn reopened(dir: &Path) -> Replay {
    Wal::open(dir).unwrap().1
}

fn open_error(dir: &Path) -> WalError {
    Wal::open(dir).err().expect("opening fails")
}

fn segment(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.log"))
}

/// Writes entries 1 to 30, one per batch, which fill three segments.
fn three_segments(dir: &Path) {
    let (mut log, _) = Wal::open_on(WalDir::open(dir).unwrap(), 2_000).unwrap();
    for index in 1..=30 {
        let first = (index == 1).then(|| hard_state(1, 0));
        log.write(&[entry(index, 1)], first.as_ref()).unwrap();
    }
    drop(log);
    assert!(segment(dir, 3).exists() && !segment(dir, 4).exists());
}

#[test]
fn written_entries_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft/log");
    let (mut log, replay) = Wal::open(&path).unwrap();
    assert_eq!(replay, Replay::default());
    log.write(&entries(1..=5, 1), Some(&hard_state(1, 0))).unwrap();
    log.write(&[], Some(&hard_state(2, 3))).unwrap();
    log.write(&entries(4..=4, 2), None).unwrap();
    drop(log);
    let expected = [entries(1..=3, 1), entries(4..=4, 2)].concat();
    for _ in 0..2 {
        let replay = reopened(&path);
        assert_eq!((replay.entries, replay.hard_state), (expected.clone(), hard_state(2, 3)));
    }
}

#[test]
fn a_probe_writes_to_the_disk_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let before = reopened(dir.path());
    let (mut log, _) = Wal::open(dir.path()).unwrap();
    let unprobed = std::fs::read(segment(dir.path(), 3)).unwrap();
    log.probe().unwrap();
    assert_ne!(std::fs::read(segment(dir.path(), 3)).unwrap(), unprobed);
    drop(log);
    assert_eq!(reopened(dir.path()), before);
}

#[test]
fn a_restart_forgets_all_entries_and_keeps_the_hard_state() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let (mut log, _) = Wal::open(dir.path()).unwrap();
    // One base past the end of the log, and one inside it, where the entries are from a deposed leader.
    for base in [LogPosition { index: 900, term: 4 }, LogPosition { index: 700, term: 5 }] {
        log.restart(base, &hard_state(6, base.index)).unwrap();
        log.write(&entries(base.index + 1..=base.index + 2, 6), None).unwrap();
        drop(log);
        let (opened, replay) = Wal::open(dir.path()).unwrap();
        let rest = entries(base.index + 1..=base.index + 2, 6);
        assert_eq!(replay, Replay { base, entries: rest, hard_state: hard_state(6, base.index) });
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "one segment and the lock");
        log = opened;
    }
}

#[test]
fn the_wal_restarts_after_a_snapshot_installed_in_the_store() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let (mut log, mut replay) = Wal::open(dir.path()).unwrap();
    let before = replay.clone();
    log.write(&[], Some(&hard_state(1, 20))).unwrap();
    replay.hard_state = hard_state(1, 20);
    log.restart_after_snapshot(&mut replay, LogPosition { index: 20, term: 1 }).unwrap();
    assert_eq!(replay.entries, before.entries, "the log already contains that entry");
    let installed = LogPosition { index: 500, term: 3 };
    log.restart_after_snapshot(&mut replay, installed).unwrap();
    let expected =
        Replay { base: installed, entries: Vec::new(), hard_state: HardState { term: 3, vote: 0, commit: 500 } };
    assert_eq!(replay, expected);
    drop(log);
    assert_eq!(reopened(dir.path()), expected);
}

#[test]
fn releasing_segments_keeps_later_entries_and_the_hard_state() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let (mut log, _) = Wal::open(dir.path()).unwrap();
    log.release_before(29).unwrap();
    drop(log);
    assert!(!segment(dir.path(), 1).exists() && !segment(dir.path(), 2).exists());
    let replay = reopened(dir.path());
    assert_eq!(replay.hard_state, hard_state(1, 0), "the hard state survives the deletion of its segment");
    let first = replay.entries.first().unwrap().index;
    assert!((2..=29).contains(&first));
    assert_eq!(replay.base, LogPosition { index: first - 1, term: 1 });
    assert_eq!(replay.entries, entries(first..=30, 1));
}

#[test]
fn a_torn_tail_is_truncated_and_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let last = segment(dir.path(), 3);
    let mut intact = fs::read(&last).unwrap();
    assert_eq!(intact.last(), Some(&0), "the newest segment is padded");
    while intact.pop_if(|byte| *byte == 0).is_some() {}
    for (cut, zeros) in [(1, 0), (1, 1), (20, 0), (20, 600), (0, 700)] {
        let mut bytes = intact[..intact.len() - cut].to_vec();
        bytes.extend(vec![0; zeros]);
        fs::write(&last, bytes).unwrap();
        let (mut log, replay) = Wal::open(dir.path()).unwrap();
        let kept = if cut == 0 { 30 } else { 29 };
        assert_eq!(replay.entries, entries(1..=kept, 1), "cut {cut}, zeros {zeros}");
        log.write(&[entry(kept + 1, 2)], Some(&hard_state(2, 0))).unwrap();
        drop(log);
        assert_eq!(reopened(dir.path()).entries.last(), Some(&entry(kept + 1, 2)));
    }
}

#[test]
fn corruption_before_valid_records_is_reported_with_file_and_offset() {
    for sequence in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        three_segments(dir.path());
        let path = segment(dir.path(), sequence);
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let error = open_error(dir.path());
        let within = |offset: u64| usize::try_from(offset).unwrap() <= middle;
        assert!(matches!(&error, WalError::Damaged { path: at, offset } if *at == path && within(*offset)));
        assert!(error.to_string().contains("move raft/ out of the data directory"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), bytes, "a failed open changes nothing");
    }
}

#[test]
fn a_torn_tail_in_an_earlier_segment_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let path = segment(dir.path(), 2);
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::Damaged { .. }));
    fs::remove_file(&path).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::MissingSegment { path: missing } if missing == path));
}

#[test]
fn foreign_newer_and_headerless_files_are_distinguished() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    let path = segment(dir.path(), 3);
    let intact = fs::read(&path).unwrap();
    fs::write(&path, "[Unit]\nDescription=…").unwrap();
    assert!(matches!(open_error(dir.path()), WalError::ForeignFile { .. }));
    fs::write(&path, "").unwrap();
    assert!(matches!(open_error(dir.path()), WalError::Damaged { offset: 0, .. }));
    fs::write(&path, &intact[..30]).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::Damaged { offset: 0, .. }));
    let mut newer = intact.clone();
    newer[8] = 9;
    fs::write(&path, newer).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::NewerFormat { version: 9, .. }));
    fs::write(&path, intact).unwrap();
    fs::write(dir.path().join("notes.log"), "").unwrap();
    assert!(matches!(open_error(dir.path()), WalError::ForeignFile { .. }));
}

#[test]
fn a_segment_with_the_wrong_file_name_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    three_segments(dir.path());
    fs::copy(segment(dir.path(), 2), segment(dir.path(), 3)).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::Damaged { offset: 0, .. }));
}

#[test]
fn a_second_agent_cannot_open_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let held = Wal::open(dir.path()).unwrap();
    assert!(matches!(open_error(dir.path()), WalError::Locked { .. }));
    drop(held);
    Wal::open(dir.path()).unwrap();
}

#[test]
fn a_file_where_the_directory_should_be_is_an_error_that_names_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    fs::write(&path, "").unwrap();
    let error = open_error(&path);
    assert!(matches!(error, WalError::OpenDirectory { .. }) && error.to_string().contains("log"), "{error}");
}

#[test]
fn all_writes_are_rejected_after_a_failed_write() {
    let power = FaultyDisk::default();
    let (mut log, _) = Wal::open_on(power.clone(), 1_000).unwrap();
    log.write(&entries(1..=1, 1), Some(&hard_state(1, 0))).unwrap();
    power.fail_after(1, Fault::Once(libc::EIO));
    assert!(matches!(log.write(&entries(2..=2, 1), None), Err(WalError::WriteSegment { .. })));
    assert!(matches!(log.write(&entries(2..=2, 1), None), Err(WalError::WriteAfterFailure)));
    assert!(matches!(log.release_before(1), Err(WalError::WriteAfterFailure)));
}

#[test]
fn a_full_disk_at_any_write_is_reported_and_loses_nothing() {
    let mut met = 0;
    for failing in 0.. {
        let power = FaultyDisk::default();
        let (mut log, _) = Wal::open_on(power.clone(), 500).unwrap();
        power.fail_after(failing, Fault::Permanent(libc::ENOSPC));
        let refused = (1..=20).find_map(|index| Some((index, log.write(&[entry(index, 1)], None).err()?)));
        let Some((refused, error)) = refused else { break };
        let message = blixard_sys::error_chain(&error);
        assert!(
            message.contains("/power/") && message.contains("has free space") && message.contains("No space left"),
            "{message}"
        );
        // Opening also fails until there is free space, because it rewrites the last segment.
        drop(log);
        let error = Wal::open_on(power.clone(), 500).err().expect("the disk is still full");
        assert!(matches!(error, WalError::WriteSegment { .. }), "{error}");
        power.fail_after(usize::MAX, Fault::PowerCut);
        let (_, replay) = Wal::open_on(power, 500).unwrap();
        let kept = replay.entries.len() as u64;
        assert!(kept == refused - 1 || kept == refused, "{kept} entries, and the write of {refused} was refused");
        assert_eq!(replay.entries, entries(1..=kept, 1), "at write {failing}");
        met += 1;
    }
    assert!(met > 50, "{met}");
}

/// Expected contents of the WAL, up to the last acknowledged or the last attempted write.
#[derive(Clone, Default, Debug, PartialEq)]
struct Model {
    entries: Vec<Entry>,
    hard_state: HardState,
    released_before: u64,
}

impl Model {
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) {
        if let Some(first) = entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend_from_slice(entries);
        }
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    fn matches(&self, replay: &Replay) -> bool {
        let base = replay.base.index;
        let rest: Vec<_> = self.entries.iter().filter(|entry| entry.index > base).cloned().collect();
        let base_term = self.entries.iter().find(|entry| entry.index == base).map_or(0, |entry| entry.term);
        (base == 0 || base < self.released_before)
            && rest == replay.entries
            && base_term == replay.base.term
            && self.hard_state == replay.hard_state
    }
}

/// Randomly appends, overwrites, commits and releases until a write fails. `model` tracks the acknowledged writes; the
/// error also includes the attempted write.
fn work(log: &mut Wal<FaultyDisk>, model: &mut Model, random: &mut Random, steps: usize) -> Result<(), Model> {
    for _ in 0..steps {
        let last = model.entries.len() as u64;
        let HardState { term, commit, .. } = model.hard_state;
        let mut attempted = model.clone();
        let done = match random.index(10) {
            0 => {
                let commit = commit + random.index(usize::try_from(last - commit).unwrap() + 1) as u64;
                attempted.hard_state.commit = commit;
                log.write(&[], Some(&attempted.hard_state))
            }
            1 => {
                attempted.released_before = commit.max(1);
                log.release_before(commit.max(1))
            }
            2 => {
                // A new term, whose leader overwrites some uncommitted entries.
                let first = commit + 1 + random.index(usize::try_from(last - commit).unwrap() + 1) as u64;
                let batch = entries(first..=first + random.index(4) as u64, term + 1);
                attempted.write(&batch, Some(&hard_state(term + 1, commit)));
                log.write(&batch, Some(&hard_state(term + 1, commit)))
            }
            _ => {
                let batch = entries(last + 1..=last + 1 + random.index(4) as u64, term.max(1));
                let state = (term == 0).then(|| hard_state(1, 0));
                attempted.write(&batch, state.as_ref());
                log.write(&batch, state.as_ref())
            }
        };
        match done {
            Ok(()) => *model = attempted,
            Err(_) => return Err(attempted),
        }
    }
    Ok(())
}

#[test]
fn no_power_cut_loses_what_was_acknowledged() {
    let mut cuts = 0;
    let mut half_done = 0;
    for seed in 0..4 {
        let power = FaultyDisk::default();
        let (mut log, _) = Wal::open_on(power.clone(), 1_500).unwrap();
        let opened = power.writes();
        work(&mut log, &mut Model::default(), &mut Random::new(seed), 120).unwrap();
        let writes = power.writes() - opened;
        for cut in 0..writes {
            let power = FaultyDisk::default();
            let (mut log, _) = Wal::open_on(power.clone(), 1_500).unwrap();
            power.cut_after(cut);
            let mut model = Model::default();
            let attempted = work(&mut log, &mut model, &mut Random::new(seed), 120).unwrap_err();
            let mut random = Random::new(seed ^ (cut as u64) << 20);
            let mut disk = power.after_power_cut(&mut random);
            // The power may fail again while the WAL is being opened.
            disk.cut_after(random.index(8));
            if Wal::open_on(disk.clone(), 1_500).is_err() {
                disk = disk.after_power_cut(&mut random);
            }
            disk.cut_after(usize::MAX);
            let (_, replay) =
                Wal::open_on(disk, 1_500).unwrap_or_else(|error| panic!("seed {seed} cut {cut}: {error}"));
            assert!(
                model.matches(&replay) || attempted.matches(&replay),
                "seed {seed} cut {cut}: acknowledged {model:?}, found {replay:?}"
            );
            cuts += 1;
            half_done += usize::from(!model.matches(&replay));
        }
    }
    assert!(cuts > 800 && half_done > 50, "{cuts} cuts, {half_done} of which kept what was not acknowledged");
}
