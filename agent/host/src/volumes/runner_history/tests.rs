use std::fs;

use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Generation, Timestamp};

use super::*;
use crate::account::AccountIds;
use crate::runner::Runner;
use crate::volumes::backup_history::BackupSchedule;
use crate::volumes::staging::Staged;

pub const SINCE: Generation = Generation(5);
pub const VOLUMES: DataPlace = DataPlace::Volumes(SINCE);

pub fn db() -> InstanceId {
    "db-0".parse().unwrap()
}

pub fn release(number: u64) -> StorePath {
    format!("/nix/store/{}-db-{number}", "a".repeat(32)).parse().unwrap()
}

/// Returns the choice of a host that has booted a system with some runner.
pub fn booted(number: u64) -> RunnerChoice {
    RunnerChoice { number: ChoiceNumber(number), ..RunnerChoice::default() }
}

fn owner() -> AccountIds {
    AccountIds { uid: rustix::process::getuid().as_raw(), gid: rustix::process::getgid().as_raw(), groups: Vec::new() }
}

/// Creates volumes on which these releases have run, each with its own number as that of its choice.
pub fn create(volumes: &VolumeDir, releases: &[u64]) {
    volumes.prepare(&db(), SINCE, false, &Runner::of(&release(1))).unwrap();
    fs::create_dir_all(volumes.path("db-0")).unwrap();
    fs::write(volumes.path("db-0").join("data.img"), "data").unwrap();
    for number in releases {
        volumes.record_runner(&db(), VOLUMES, &release(*number), booted(*number)).unwrap();
        volumes.update_note("db-0", |note| note.runner = Some(release(*number))).unwrap();
    }
}

/// Stages volumes that `writer` has written, as a restore does.
pub fn stage(volumes: &VolumeDir, writer: u64) -> Staged {
    let staged = Staged::create(volumes, &db(), &owner()).unwrap();
    fs::write(staged.path().join("data.img"), "restored").unwrap();
    staged.seal(|note| note.runner = Some(release(writer))).unwrap();
    staged
}

/// Makes every write of the note fail, as a full disk does.
pub fn block_writes(volumes: &VolumeDir) {
    fs::create_dir(volumes.notes_path("db-0.tmp")).unwrap();
}

fn host(releases: &[u64]) -> (tempfile::TempDir, VolumeDir) {
    let dir = tempfile::tempdir().unwrap();
    let volumes = VolumeDir::new(dir.path());
    create(&volumes, releases);
    (dir, volumes)
}

fn history(volumes: &VolumeDir, place: DataPlace) -> Option<RunnerHistory> {
    volumes.note_of_data(&db(), place)?.history()
}

#[test]
fn an_earlier_runner_is_refused_and_changes_nothing() {
    let (_dir, volumes) = host(&[1, 2]);
    let before = volumes.read_note("db-0");
    let refused = volumes.record_runner(&db(), VOLUMES, &release(1), booted(9));
    assert!(matches!(refused, Err(VolumesError::EarlierRunner { .. })), "{refused:?}");
    assert_eq!(volumes.read_note("db-0"), before);
}

#[test]
fn the_last_runner_of_a_released_note_begins_the_history() {
    let (_dir, volumes) = host(&[]);
    volumes.update_note("db-0", |note| note.runner = Some(release(1))).unwrap();
    assert_eq!(history(&volumes, VOLUMES), Some(RunnerHistory::new(release(1), RunnerChoice::default())));
    volumes.record_runner(&db(), VOLUMES, &release(2), booted(2)).unwrap();
    assert_eq!(history(&volumes, VOLUMES).unwrap().earlier, [release(1)]);
}

#[test]
fn abandoned_volumes_keep_their_history_to_themselves() {
    let (_dir, volumes) = host(&[1, 2]);
    let kept = history(&volumes, VOLUMES);
    let later = Generation(SINCE.0 + 1);
    let place = DataPlace::Volumes(later);
    assert_eq!(history(&volumes, place), None);
    volumes.record_runner(&db(), place, &release(1), booted(1)).unwrap();

    volumes.prepare(&db(), later, false, &Runner::of(&release(1))).unwrap();
    assert_eq!(history(&volumes, place), None);
    assert_eq!(volumes.read_note("db-0.given-up-1").unwrap().history(), kept);
}

#[test]
fn any_runner_may_follow_a_restore_and_then_the_older_ones_are_refused_again() {
    for (next, earlier) in [(1, vec![1, 2]), (2, vec![1]), (3, vec![1, 2])] {
        let (_dir, volumes) = host(&[1, 2, 3]);
        let _staged = stage(&volumes, 2);
        volumes.replace_with_staged(&db()).unwrap();
        volumes.record_runner(&db(), VOLUMES, &release(next), booted(next)).unwrap();

        let earlier = earlier.into_iter().map(release).collect();
        let expected = RunnerHistory { runner: release(next), choice: booted(next), earlier };
        assert_eq!(history(&volumes, VOLUMES), Some(expected));
    }
}

#[test]
fn a_full_disk_stops_only_a_change_of_the_runner() {
    let (_dir, volumes) = host(&[1]);
    volumes.record_runner(&db(), VOLUMES, &release(2), booted(2)).unwrap();
    block_writes(&volumes);
    let asked = RunnerChoice { is_asked: true, ..booted(9) };
    let recorded = [1, 2, 3].map(|number| volumes.record_runner(&db(), VOLUMES, &release(number), asked).is_ok());
    assert_eq!(recorded, [true, true, false], "release 2 was recorded, but only release 1 has run");
}

#[test]
fn the_history_of_host_directories_is_no_volume_and_outlasts_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = VolumeDir::new(dir.path());
    volumes.record_runner(&db(), DataPlace::Host, &release(2), booted(2)).unwrap();
    fs::create_dir(volumes.path("db-0")).unwrap();
    assert_eq!(volumes.find(&BackupSchedule::default(), Timestamp(1)).unwrap(), []);
    assert_eq!(volumes.generations().unwrap(), []);

    volumes.purge(&db()).unwrap();
    assert_eq!(volumes.instances(), []);
    assert_eq!(history(&volumes, DataPlace::Host), Some(RunnerHistory::new(release(2), booted(2))));
}
