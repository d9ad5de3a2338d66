use std::fs;

use blixard_model::types::BootTime;

use super::*;
use crate::volumes::runner_history::tests::{booted, db, release};

fn storage() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(ROOT)).unwrap();
    dir
}

/// Returns the choice of a release, which has the release's number.
fn choose(number: u64) -> ChosenRunner {
    ChosenRunner {
        runner: release(number),
        choice: booted(number),
        place: DataPlace::Shared,
        restore_id: 0,
        is_compared: false,
        at: BootTime(0),
    }
}

/// Offers a release, and returns the runner that the storage then has.
fn offer(mount: &Path, number: u64) -> Result<StorePath, StorageError> {
    Ok(record(mount, &db(), &release(number), Some(&choose(number)))?.unwrap().runner)
}

#[test]
fn the_storage_records_a_later_runner_and_answers_an_earlier_one_with_its_history() {
    let mount = storage();
    assert_eq!([1, 2, 1].map(|number| offer(mount.path(), number).unwrap()), [1, 2, 2].map(release));
    assert_eq!(fs::read_dir(mount.path().join(ROOT).join(DIRECTORY)).unwrap().count(), 1);
}

#[test]
fn a_start_without_a_choice_begins_no_history_but_obeys_one() {
    let mount = storage();
    assert_eq!(record(mount.path(), &db(), &release(1), None).unwrap(), None);
    offer(mount.path(), 2).unwrap();
    assert_eq!(record(mount.path(), &db(), &release(1), None).unwrap().unwrap().runner, release(2));
}

#[test]
fn a_damaged_or_implausible_history_is_refused_and_kept() {
    let mount = storage();
    offer(mount.path(), 1).unwrap();
    let file = path(mount.path(), &db());
    let highest = RunnerHistory::new(release(1), booted(u64::MAX));
    let long = RunnerHistory { earlier: (2..200).map(release).collect(), ..RunnerHistory::new(release(1), booted(1)) };
    let [highest, long] = [highest, long].map(|history| serde_json::to_vec(&history).unwrap());
    for content in [b"{".to_vec(), vec![b' '; 1 << 20], highest, long] {
        fs::write(&file, &content).unwrap();
        assert!(matches!(offer(mount.path(), 1), Err(StorageError::DamagedHistory(_))));
        assert_eq!(fs::read(&file).unwrap(), content);
    }

    fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink("elsewhere", &file).unwrap();
    assert!(matches!(offer(mount.path(), 1), Err(StorageError::Access { .. })));
}

#[test]
fn a_storage_that_cannot_begin_a_history_does_not_prevent_the_start() {
    let unprepared = tempfile::tempdir().unwrap();
    assert_eq!(record(unprepared.path(), &db(), &release(1), Some(&choose(1))).unwrap(), None);
}

#[test]
fn a_choice_is_pending_until_the_storage_has_recorded_or_refused_it() {
    let dir = tempfile::tempdir().unwrap();
    let run_dir = RunDir::new(dir.path());
    run_dir.vm_chosen_runner(&db()).write(&choose(2)).unwrap();
    assert_eq!(pending(&run_dir, &db()), Some(choose(2)));

    let is_pending = |stored| {
        run_dir.vm_shared_history(&db()).write(&RunnerHistory::new(release(stored), booted(stored))).unwrap();
        pending(&run_dir, &db()).is_some()
    };
    assert_eq!([1, 2, 3].map(is_pending), [true, false, false]);
}
