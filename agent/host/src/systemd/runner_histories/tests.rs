use std::fs;

use blixard_model::types::Generation;

use super::*;
use crate::run_dir;
use crate::runner::Runner;
use crate::volumes::runner_history::tests::{SINCE, VOLUMES, block_writes, booted, create, db, release, stage};

fn host(releases: &[u64]) -> (tempfile::TempDir, RunnerHistories) {
    let dir = tempfile::tempdir().unwrap();
    let histories = RunnerHistories::new(RunDir::new(dir.path().join("run")), VolumeDir::new(dir.path()));
    create(&histories.volumes, releases);
    (dir, histories)
}

impl RunnerHistories {
    fn choose(&self, place: DataPlace, number: u64) -> Result<(), UnitsError> {
        self.record(&db(), place, &release(number), booted(number))
    }

    fn current(&self, place: DataPlace) -> Option<RunnerHistory> {
        let runner = self.chosen(&db()).map_or(release(1), |chosen| chosen.runner);
        self.read(&NextUse { instance: db(), runner, place }, boot_time::now())
    }

    fn await_replacement(&self) {
        run_dir::write(&self.run_dir.volume_replacement(&db()), &None::<StorePath>).unwrap();
    }
}

fn next_use(number: u64, place: DataPlace) -> NextUse {
    NextUse { instance: db(), runner: release(number), place }
}

#[test]
fn a_choice_that_the_shared_storage_has_not_seen_does_not_refuse_the_runner_that_replaces_it() {
    let (_dir, host) = host(&[]);
    host.choose(DataPlace::Shared, 2).unwrap();
    let read = |number| host.read(&next_use(number, DataPlace::Shared), boot_time::now());
    assert_eq!([read(1), read(2)], [None, Some(RunnerHistory::new(release(2), booted(2)))]);
}

fn unit(number: u64) -> VmUnit {
    VmUnit::new(db(), release(number))
}

#[test]
fn a_choice_that_a_full_disk_has_not_stored_is_due_again_only_after_a_while() {
    let (_dir, host) = host(&[1]);
    block_writes(&host.volumes);
    host.record(&db(), VOLUMES, &release(1), booted(7)).unwrap();
    assert_eq!(host.current(VOLUMES).unwrap().choice, booted(7));
    assert_eq!(host.read(&next_use(1, VOLUMES), boot_time::now().after(RETRY_INTERVAL)).unwrap().choice, booted(1));

    host.choose(VOLUMES, 8).unwrap_err();
    assert_eq!(host.current(VOLUMES).unwrap().runner, release(1));
}

#[test]
fn new_volumes_get_the_choice_that_preceded_them() {
    let (_dir, host) = host(&[1, 2]);
    let later = Generation(SINCE.0 + 1);
    let place = DataPlace::Volumes(later);
    host.choose(place, 1).unwrap();
    let expected = Some(RunnerHistory::new(release(1), booted(1)));
    assert_eq!(host.current(place), expected);

    host.volumes.prepare(&db(), later, false, &Runner::of(&release(1))).unwrap();
    host.confirm(&unit(1), place).unwrap();
    assert_eq!(host.volumes.read_note("db-0").unwrap().history(), expected);
}

#[test]
fn a_restore_that_waits_for_a_restart_releases_a_held_runner() {
    let (_dir, host) = host(&[1, 2]);
    host.choose(VOLUMES, 2).unwrap();
    let _staged = stage(&host.volumes, 1);
    host.choose(VOLUMES, 1).expect_err("the job has not asked for the restart yet");

    host.await_replacement();
    assert!(host.current(VOLUMES).unwrap().admits(&release(1), booted(1)));
    host.choose(VOLUMES, 1).unwrap();
    host.volumes.replace_with_staged(&db()).unwrap();
    host.confirm(&unit(1), VOLUMES).unwrap();
    assert_eq!(host.current(VOLUMES), Some(RunnerHistory::new(release(1), booted(1))));
    assert_eq!(host.volumes.read_note("db-0.given-up-1").unwrap().history().unwrap().runner, release(2));
}

#[test]
fn a_runner_that_was_chosen_for_a_failed_restore_does_not_start_on_the_previous_volumes() {
    let (_dir, host) = host(&[1, 2]);
    let staged = stage(&host.volumes, 1);
    host.await_replacement();
    host.choose(VOLUMES, 1).unwrap();
    drop(staged);
    assert!(matches!(host.confirm(&unit(1), VOLUMES), Err(VolumesError::EarlierRunner { .. })));
    assert_eq!(host.current(VOLUMES).unwrap().runner, release(2));
}

#[test]
fn the_first_start_after_a_restore_ends_its_exception_even_without_a_choice() {
    let (_dir, host) = host(&[1, 2, 3]);
    let _staged = stage(&host.volumes, 2);
    host.volumes.replace_with_staged(&db()).unwrap();
    host.confirm(&unit(2), VOLUMES).unwrap();
    host.choose(VOLUMES, 1).unwrap_err();
}

#[test]
fn shared_storage_is_judged_by_the_copy_of_its_history_and_not_by_a_note() {
    let (_dir, host) = host(&[1, 5]);
    assert_eq!(host.current(DataPlace::Shared), None);
    host.choose(DataPlace::Shared, 1).unwrap();
    assert_eq!(host.current(DataPlace::Shared).unwrap().runner, release(1));

    let refusing = RunnerHistory::new(release(2), booted(2));
    host.run_dir.vm_shared_history(&db()).write(&refusing).unwrap();
    assert_eq!(host.current(DataPlace::Shared), Some(refusing));
    host.choose(DataPlace::Shared, 1).unwrap_err();
}

#[test]
fn a_choice_without_the_history_of_the_shared_storage_is_made_again_with_it() {
    let (_dir, host) = host(&[]);
    host.choose(DataPlace::Shared, 2).unwrap();
    let found = RunnerHistory::new(release(1), booted(1));
    host.run_dir.vm_shared_history(&db()).write(&found).unwrap();
    assert_eq!(host.current(DataPlace::Shared), Some(found));
    host.choose(DataPlace::Shared, 2).unwrap();
    assert_eq!(host.current(DataPlace::Shared).unwrap().runner, release(2));
}

#[tokio::test]
async fn a_live_update_waits_until_the_shared_storage_has_recorded_it() {
    let (_dir, host) = host(&[]);
    host.choose(DataPlace::Shared, 2).unwrap();
    tokio::time::timeout(MONITOR_POLL_INTERVAL, host.confirm_switch(&unit(2))).await.expect_err("it waits");
    host.run_dir.vm_shared_history(&db()).write(&RunnerHistory::new(release(2), booted(2))).unwrap();
    host.confirm_switch(&unit(2)).await.unwrap();
}

#[tokio::test]
async fn a_disk_that_hangs_leaves_the_histories_that_were_read_last() {
    let (dir, host) = host(&[1, 2]);
    let instances = vec![next_use(1, VOLUMES)];
    let known = BTreeMap::from([(db(), host.current(VOLUMES).unwrap())]);
    host.last_read.lock().unwrap().clone_from(&known);

    // Opening a FIFO blocks until it has a writer.
    let note = dir.path().join("vms/.volumes/db-0.json");
    fs::remove_file(&note).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &note, rustix::fs::Mode::RWXU).unwrap();
    assert_eq!(host.read_all(instances.clone()).await, known);
    assert_eq!(host.read_all(instances).await, known);
    fs::write(&note, "").unwrap();
}
