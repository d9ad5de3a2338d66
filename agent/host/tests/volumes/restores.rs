//! What a restore changes, and what it leaves.

use std::fs;
use std::os::unix::fs::{FileExt as _, symlink};

use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::restore::RestoreRole;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::run_dir::{self, RunDir};
use blixard_model::runner_history::{ChoiceNumber, DataPlace, RunnerChoice};
use blixard_model::types::{Generation, StorePath};

use crate::host::{Host, new_host, text_of, volumes};

#[test]
fn a_backup_with_one_changed_byte_is_not_restored() {
    let (_dir, host) = new_host();
    let name = host.back_up("tuesday", 0);
    host.write("data.img", "today");
    // The byte is in a hole.
    let image = fs::File::options().write(true).open(host.target().join("db-0").join(name).join("data.img"));
    image.unwrap().write_all_at(b"x", 5000).unwrap();
    let error = host.restore(None).unwrap_err().to_string();
    assert!(error.contains("data.img does not match its checksum"), "{error}");
    assert_eq!((host.contents(), host.leftovers()), (volumes(&[("data.img", "today")]), vec![]));
}

#[test]
fn everything_that_the_backup_lacks_keeps_its_data() {
    let (dir, host) = new_host();
    host.back_up("customers", 0);
    host.write("data.img", "mistake");
    host.write("photos.img", "wedding");
    for directory in ["disks", ".scratch"] {
        fs::create_dir(host.path(directory)).unwrap();
        host.write(&format!("{directory}/a.img"), "nested");
    }
    symlink(dir.path().join("unmounted"), host.path("linked")).unwrap();
    let ids = host.volumes.update_note("db-0", |_| {}).unwrap().ids();
    let warnings = host.restore(None).unwrap();
    assert!(warnings.len() == 1 && warnings[0].contains("photos.img"), "{warnings:?}");
    assert_eq!(host.contents(), volumes(&[("data.img", "customers"), ("photos.img", "wedding")]));
    assert!(
        text_of(&host.path("disks/a.img")) == "nested"
            && host.path("linked").is_symlink()
            && !host.path(".scratch").exists()
    );
    assert_eq!(host.contents_of("db-0.given-up-1")["data.img"], "mistake");
    assert_eq!(host.volumes.update_note("db-0", |_| {}).unwrap().ids(), ids);
}

#[test]
fn a_renamed_volume_is_restored_under_its_new_name() {
    let (_dir, host) = new_host();
    host.back_up("customers", 0);
    fs::rename(host.path("data.img"), host.path("postgres.img")).unwrap();
    host.write("postgres.img", "mistake");
    assert_eq!(host.restore(None).unwrap(), [""; 0]);
    assert_eq!(host.contents(), volumes(&[("postgres.img", "customers")]));
}

#[test]
fn a_replacement_keeps_the_generation_and_sets_the_previous_volumes_aside() {
    let (_source_dir, source) = new_host();
    source.back_up("customers", 0);
    let store = source.store();
    let catalog = store.catalog(&source.progress).unwrap();
    let (dir, host) = new_host();
    host.back_up("experiments", 0);
    let before = host.volumes.update_note("db-0", |note| note.since = Generation(7)).unwrap();
    let operation = host.operation();
    let backup = operation.choose(&catalog, None).unwrap();
    let _staged = operation.stage(&store, backup, RestoreRole::Replacement, &Host::owner()).unwrap();
    operation.replace_stopped(&RunDir::new(dir.path())).unwrap();
    assert_eq!(host.contents(), volumes(&[("data.img", "customers")]));
    assert_eq!(host.contents_of("db-0.given-up-1")["data.img"], "experiments");
    let after = host.volumes.read_note("db-0").unwrap();
    assert_eq!(after.since, Generation(7));
    assert_eq!(after.backups.replaced, before.ids());
    assert!(after.ids().is_disjoint(&source.volumes.read_note("db-0").unwrap().ids()));
    assert!(after.fork.is_some(), "a standby must not take its copy for these volumes");
}

#[test]
fn a_copy_gets_new_ids_and_a_moved_volume_keeps_its_own() {
    let (dir, host) = new_host();
    host.back_up("customers", 0);
    let store = host.store();
    let original = host.volumes.read_note("db-0").unwrap().ids();
    let catalog = store.catalog(&host.progress).unwrap();
    for (role, name) in [(RestoreRole::Copy, "copy"), (RestoreRole::Moved, "moved")] {
        let other = Host::new(&dir.path().join(name));
        let operation = other.operation();
        let _staged = operation.stage(&store, operation.choose(&catalog, None).unwrap(), role, &Host::owner()).unwrap();
        operation.replace_stopped(&RunDir::new(dir.path())).unwrap();
        assert_eq!(other.contents(), volumes(&[("data.img", "customers")]));
        assert_eq!(other.volumes.update_note("db-0", |_| {}).unwrap().ids() == original, role == RestoreRole::Moved);
    }
}

#[test]
fn an_instance_that_was_started_during_the_copy_keeps_its_volumes() {
    let (_dir, host) = new_host();
    host.back_up("customers", 0);
    host.write("data.img", "today");
    run_dir::write(&RunDir::new(host.root.join("run")).vm(&host.instance), &()).unwrap();
    assert!(matches!(host.restore(None), Err(OperationError::Running { .. })));
    assert_eq!((host.contents(), host.leftovers()), (volumes(&[("data.img", "today")]), vec![]));
}

#[test]
fn a_rollback_to_an_older_snapshot_keeps_the_newer_ones_whatever_the_guest_was_doing() {
    let (_dir, host) = new_host();
    let running = RunState::Running { qmp_socket: None };
    let snapshots = host.operation().snapshots();
    for (name, state) in [("stopped", RunState::Stopped), ("paused", RunState::Paused), ("running", running.clone())] {
        host.write("data.img", name);
        host.write(&format!("{name}.img"), "added");
        host.state.replace(state.clone());
        host.operation().snapshot(Some(name)).unwrap();
        assert_eq!(*host.state.borrow(), state);
    }
    host.is_pause_failing.set(true);
    assert!(matches!(host.operation().snapshot(None), Err(OperationError::Guest { action: "pause", .. })));
    assert_eq!(host.state.replace(RunState::Stopped), running);
    host.restore_from(&snapshots, Some("unknown")).unwrap_err();
    for (name, left_out) in [("stopped", 2), ("running", 0), ("paused", 1)] {
        assert_eq!(host.restore_from(&snapshots, Some(name)).unwrap().len(), left_out);
        assert_eq!(text_of(&host.path("data.img")), name);
    }
}

#[test]
fn a_set_aside_copy_is_restored_under_the_current_names_and_then_released() {
    const ASIDE: &str = "db-0.given-up-1";
    let (_dir, host) = new_host();
    let instance = "db-0".parse().unwrap();
    host.back_up("older", 0);
    host.write("data.img", "newer");
    host.restore(None).unwrap();
    fs::rename(host.path("data.img"), host.path("postgres.img")).unwrap();
    let ids = host.volumes.update_note("db-0", |_| {}).unwrap().ids();

    let staged = host.operation().stage_set_aside(ASIDE, RestoreRole::Own, &Host::owner()).unwrap();
    assert_eq!(staged.warnings, [""; 0]);
    host.volumes.release_set_aside(&instance, ASIDE).unwrap();
    assert_eq!(host.contents_of(ASIDE), volumes(&[("data.img", "newer")]), "it is not in use yet");
    host.volumes.replace_with_staged(&instance).unwrap();
    host.volumes.release_set_aside(&instance, ASIDE).unwrap();
    assert_eq!(host.contents(), volumes(&[("postgres.img", "newer")]));
    assert_eq!(host.contents_of("db-0.given-up-2"), volumes(&[("postgres.img", "older")]));
    assert!(!host.volumes.path(ASIDE).exists());
    assert_eq!(host.volumes.update_note("db-0", |_| {}).unwrap().ids(), ids);
}

#[test]
fn the_runner_history_leaves_and_returns_with_a_set_aside_copy() {
    let (_dir, host) = new_host();
    let place = DataPlace::Volumes(Generation(0));
    let release = |number: u64| format!("/nix/store/{}-db-{number}", "a".repeat(32)).parse::<StorePath>().unwrap();
    let start = |number| {
        let choice = RunnerChoice { number: ChoiceNumber(number), ..RunnerChoice::default() };
        host.volumes.record_runner(&host.instance, place, &release(number), choice)?;
        host.volumes.update_note("db-0", |note| note.runner = Some(release(number)))
    };
    host.write("data.img", "empty");
    start(1).unwrap();
    host.back_up("of release 1", 0);
    start(2).unwrap();
    start(3).unwrap();

    host.restore(None).unwrap();
    assert_eq!(start(1).unwrap().history().unwrap().earlier, []);

    let _staged = host.operation().stage_set_aside("db-0.given-up-1", RestoreRole::Own, &Host::owner()).unwrap();
    host.volumes.replace_with_staged(&host.instance).unwrap();
    assert_eq!(start(3).unwrap().history().unwrap().earlier, [release(1), release(2)]);
    start(1).unwrap_err();
}

fn reseed(host: &Host) {
    let _staged = host.operation().stage_new_image("data.img", &Host::owner(), |path| fs::write(path, "new")).unwrap();
    host.volumes.replace_with_staged(&host.instance).unwrap();
}

#[test]
fn undoing_a_reseed_restores_another_volume_only_if_that_was_lost() {
    for (is_moved, expected) in [(true, "later"), (false, "earlier")] {
        let (_dir, host) = new_host();
        host.write("photos.img", "earlier");
        host.back_up("system", 0);
        reseed(&host);
        let id = host.volumes.read_note("db-0").unwrap().volumes["photos.img"].id.clone();
        fs::remove_file(host.path("photos.img")).unwrap();
        host.write("photos.img", "later");
        // A volume that has moved away and back is another file with the same id.
        host.volumes
            .update_note("db-0", |note| {
                if is_moved {
                    note.set_id("photos.img", &host.path("photos.img"), id);
                }
            })
            .unwrap();
        let _staged = host.operation().stage_set_aside("db-0.given-up-1", RestoreRole::Own, &Host::owner()).unwrap();
        host.volumes.replace_with_staged(&host.instance).unwrap();
        host.volumes.release_set_aside(&host.instance, "db-0.given-up-1").unwrap();
        assert_eq!(host.contents(), volumes(&[("data.img", "system"), ("photos.img", expected)]));
        assert!(!host.volumes.path("db-0.given-up-1").exists());
    }
}

#[test]
fn a_guest_never_writes_to_a_volume_that_another_set_aside_copy_preserves() {
    let (_dir, host) = new_host();
    host.write("photos.img", "earlier");
    host.back_up("system", 0);
    reseed(&host);
    let staged = host.operation().stage_new_image("photos.img", &Host::owner(), |path| fs::write(path, "new")).unwrap();
    host.volumes.replace_with_staged(&host.instance).unwrap();
    drop(staged);

    let _staged = host.operation().stage_set_aside("db-0.given-up-1", RestoreRole::Moved, &Host::owner()).unwrap();
    host.volumes.replace_with_staged(&host.instance).unwrap();
    host.volumes.release_set_aside(&host.instance, "db-0.given-up-1").unwrap();
    assert_eq!(host.contents(), volumes(&[("data.img", "system"), ("photos.img", "earlier")]));
    fs::write(host.path("photos.img"), "later").unwrap();
    assert_eq!(text_of(&host.volumes.path("db-0.given-up-2").join("photos.img")), "earlier");
    assert!(!host.volumes.path("db-0.given-up-1").exists());
}

#[test]
fn an_unrecorded_link_to_a_current_volume_is_not_among_the_images_to_restore() {
    let (_dir, host) = new_host();
    host.write("photos.img", "any");
    host.back_up("system", 0);
    reseed(&host);
    host.volumes.update_note("db-0.given-up-1", |note| note.carried_over.clear()).unwrap();
    let images = host.operation().images_to_restore("db-0.given-up-1", RestoreRole::Own).unwrap();
    assert_eq!(Vec::from_iter(images), ["data.img"]);
}

#[test]
fn a_restore_after_a_reseed_takes_the_latest_backup() {
    for image in ["data.img", "photos.img"] {
        let (_dir, host) = new_host();
        host.write(image, "any");
        let earlier = host.back_up("before", 1);
        reseed(&host);
        host.back_up("after", 1);
        for (name, expected) in [(None, "after"), (Some(&earlier[..]), "before")] {
            host.restore(name).unwrap();
            assert_eq!(host.contents()["data.img"], expected);
        }
    }
}

#[test]
fn a_reseed_of_the_only_volume_is_no_conflict_for_the_standby() {
    let (_dir, host) = new_host();
    host.back_up("before", 0);
    let standby = host.volumes.read_note("db-0").unwrap();
    reseed(&host);
    assert_eq!(standby.reason_to_keep(&host.volumes.read_note("db-0").unwrap()).unwrap().conflict(), None);
}
