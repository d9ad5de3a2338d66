//! Identity, retention and verification in a directory, and the pause of a guest.

use std::fs;

use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::RunState;
use blixard_host::backup::operation::Operation;
use blixard_host::backup::snapshots::snapshot_for;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::verify::BackupSelection;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::types::StorePath;

use crate::host::{DAY_MS, Host, new_host, stored_text_of, text_of};

#[test]
fn a_reinstalled_host_neither_removes_nor_hides_the_earlier_backups() {
    let (_dir, host) = new_host();
    let customers = host.back_up("customers", 1);
    host.reinstall();
    let empty = [(); 3].map(|()| host.back_up("", 1));
    assert_eq!(host.names(&host.store()), [customers.clone(), empty[2].clone()]);
    let question = host.restore(None).unwrap_err().to_string();
    assert!(question.contains(&customers) && question.contains("--at"), "{question}");
    host.restore(Some(&customers)).unwrap();
    let next = host.back_up("more customers", 1);
    assert_eq!(host.names(&host.store()), [empty[2].clone(), next], "the restored volume continues its own backups");
    host.write("data.img", "mistake");
    host.restore(None).unwrap();
    assert_eq!(text_of(&host.path("data.img")), "more customers");
}

#[test]
fn a_renamed_host_and_a_wrong_clock_change_neither_order_nor_retention() {
    let (_dir, mut host) = new_host();
    for (day, text) in [(30_000, "monday"), (0, "tuesday"), (20_000, "wednesday"), (10_000, "thursday")] {
        host.now.set(day * DAY_MS);
        host.node = text.parse().unwrap();
        host.back_up(text, 2);
    }
    let kept = host
        .names(&host.store())
        .into_iter()
        .map(|name| text_of(&host.target().join("db-0").join(name).join("data.img")));
    assert_eq!(kept.collect::<Vec<_>>(), ["wednesday", "thursday"]);
}

fn write_old_note(host: &Host, images: &str) {
    fs::create_dir_all(host.volumes.path(".volumes")).unwrap();
    fs::write(
        host.volumes.path(".volumes/db-0.json"),
        format!(r#"{{"since":1,"written":0,"images":{images},"backed_up":1}}"#),
    )
    .unwrap();
}

#[test]
fn only_the_files_that_an_older_release_backed_up_get_legacy_ids() {
    let (_dir, host) = new_host();
    host.write("data.img", "customers");
    host.write("logs.img", "logs");
    write_old_note(&host, r#"["data.img","logs.img"]"#);
    host.volumes.update_note("db-0", |_| {}).unwrap();
    host.write("empty", "");
    fs::rename(host.path("empty"), host.path("data.img")).unwrap();
    fs::rename(host.path("logs.img"), host.path("renamed.img")).unwrap();
    let ids = host.back_up_to(&mut host.store(), 1).unwrap().entry.metadata.unwrap().ids;
    assert!(ids["renamed.img"].0 == "legacy:alpha:logs.img" && !ids["data.img"].0.starts_with("legacy"), "{ids:?}");
}

#[test]
fn a_lost_host_that_returns_cannot_supersede_the_backups_of_its_successor() {
    let (dir, lost) = new_host();
    lost.back_up("before the loss", 1);
    let successor = Host { node: "beta".parse().unwrap(), is_home: true.into(), ..Host::new(&dir.path().join("beta")) };
    successor.restore_from(&lost.store(), None).unwrap();
    let made = successor.back_up_to(&mut lost.store(), 1).unwrap();
    assert!(matches!(lost.back_up_to(&mut lost.store(), 1), Err(OperationError::Superseded(_))));
    assert_eq!(lost.names(&lost.store()), [made.entry.name]);
}

#[test]
fn backups_of_an_older_release_restore_and_are_rotated_out() {
    let (_dir, host) = new_host();
    host.write("data.img", "old");
    let old = host.target().join("db-0/2020-01-01T00-00-00Z");
    fs::create_dir_all(&old).unwrap();
    let bytes = fs::copy(host.path("data.img"), old.join("data.img")).unwrap();
    fs::write(
        old.join("backup.json"),
        format!(r#"{{"instance":"db-0","node":"alpha","images":{{"data.img":{bytes}}}}}"#),
    )
    .unwrap();
    write_old_note(&host, r#"["data.img"]"#);
    let first = host.back_up("new", 2);
    assert_eq!(host.restore(None).unwrap(), [""; 0]);
    let warnings = host.restore(Some("2020-01-01T00-00-00Z")).unwrap();
    assert!(text_of(&host.path("data.img")) == "old" && warnings[0].contains("without checksums"), "{warnings:?}");
    let second = host.back_up("newer", 2);
    assert_eq!(host.names(&host.store()), [first, second]);
}

#[test]
fn either_copy_of_the_metadata_is_enough_and_a_changed_one_is_not_believed() {
    let (_dir, host) = new_host();
    let names = ["monday", "tuesday"].map(|day| host.back_up(day, 0));
    let newest = host.target().join("db-0").join(&names[1]);
    let json = fs::read_to_string(newest.join("backup.json")).unwrap();
    fs::write(newest.join("backup.json"), json.replace(r#""sequence": 2"#, r#""sequence": 0"#)).unwrap();
    assert_eq!(host.names(&host.store()), names);
    for file in fs::read_dir(&newest).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().unwrap() == "json" {
            fs::write(file, "").unwrap();
        }
    }
    let error = host.restore(None).unwrap_err().to_string();
    assert!(error.starts_with(&format!("{} is damaged", names[1])), "{error}");
    host.back_up("wednesday", 1);
    host.restore(None).unwrap();
    assert_eq!(
        host.damage(&host.store()),
        ["its metadata is unreadable"],
        "it is not removed, because its volume is unknown"
    );
}

#[test]
fn verification_finds_damage_which_is_remembered_until_the_backup_is_gone() {
    let (_dir, host) = new_host();
    let names = ["monday", "tuesday", "wednesday", "thursday"].map(|day| host.back_up(day, 0));
    let image = |number: usize| host.target().join("db-0").join(&names[number]).join("data.img");
    fs::copy(image(0), image(1)).unwrap();
    fs::write(image(2), "short").unwrap();
    fs::remove_file(image(3)).unwrap();
    let damage = host.damage(&host.store());
    for (found, expected) in damage.iter().zip(["does not match its checksum", "has 5 bytes", "cannot be read"]) {
        assert!(found.starts_with("data.img ") && found.contains(expected), "{damage:?}");
    }
    let remembered = || host.volumes.read_note("db-0").unwrap().backups.damaged.into_values().flatten().count();
    host.back_up("friday", 2);
    assert_eq!(
        (damage.len(), remembered(), host.names(&host.store()).len()),
        (3, 3, 5),
        "monday is the second good one"
    );
    host.back_up("saturday", 2);
    assert_eq!((remembered(), host.names(&host.store()).len()), (0, 2));
}

#[test]
fn the_damage_of_a_directory_that_is_gone_is_forgotten_unless_it_is_the_configured_one() {
    let (_dir, host) = new_host();
    let name = host.back_up("monday", 0);
    fs::write(host.target().join("db-0").join(name).join("data.img"), "short").unwrap();
    host.damage(&host.store());
    fs::remove_dir_all(host.target()).unwrap();
    let remains = [Some(TargetKind::Directory), None].map(|target| {
        Operation { target, ..host.operation() }.verify(&host.store(), BackupSelection::All).unwrap_err();
        host.volumes.read_note("db-0").unwrap().backups.damaged.len()
    });
    assert_eq!(remains, [1, 0]);
}

#[test]
fn a_backup_without_its_image_does_not_count_even_before_a_verification() {
    let (_dir, host) = new_host();
    let names = ["monday", "tuesday"].map(|day| host.back_up(day, 0));
    fs::remove_file(host.target().join("db-0").join(&names[1]).join("data.img")).unwrap();
    assert_eq!(host.operation().list(&host.store()).unwrap()[1].1.as_deref(), Some("data.img is missing"));
    host.back_up("wednesday", 2);
    assert!(host.names(&host.store()).contains(&names[0]));
}

#[test]
fn a_backup_without_any_volume_fails_and_a_restore_names_one_that_starts_empty() {
    let (_dir, host) = new_host();
    host.write("logs.img", "logs");
    let both = host.back_up("data", 1);
    fs::remove_file(host.path("logs.img")).unwrap();
    let partial = host.back_up("data", 1);
    fs::remove_file(host.path("data.img")).unwrap();
    assert!(matches!(host.back_up_to(&mut host.store(), 1), Err(OperationError::NoVolumes(_))));
    assert_eq!(host.names(&host.store()), [both.as_str(), partial.as_str()]);
    let warnings = host.restore(Some(&partial)).unwrap();
    assert_eq!(warnings, [r#""logs.img" is neither restored nor on this host, so it has no data"#]);
}

#[test]
fn another_hypervisor_is_resumed_before_the_target_is_written_and_after_a_failure() {
    let (_dir, host) = new_host();
    let running = RunState::Running { qmp_socket: None };
    host.state.replace(running.clone());
    host.back_up("data", 0);
    assert_eq!(host.pauses.take(), [(true, 0), (false, 0)]);
    fs::File::create(host.path("backup.json")).unwrap().set_len(1 << 20).unwrap();
    host.operation().snapshot(None).expect_err("the image collides with the metadata");
    assert_eq!((host.pauses.take().len(), host.state.replace(RunState::Paused)), (2, running));
    fs::remove_file(host.path("backup.json")).unwrap();
    host.back_up("data", 0);
    assert_eq!(host.pauses.take(), [(true, 0), (false, 0)], "the user may resume the guest meanwhile");
}

#[test]
fn a_cancelled_or_concurrent_operation_changes_nothing() {
    let (_dir, host) = new_host();
    let first = host.back_up("data", 1);
    let mut other_host = host.store();
    let _lock = host.volumes.lock_instance(&host.instance).unwrap();
    assert!(host.volumes.lock_instance(&host.instance).unwrap_err().to_string().contains("in progress"));
    other_host.open_for_writing(&host.progress).unwrap();
    assert!(matches!(host.back_up_to(&mut host.store(), 1), Err(OperationError::TargetBusy(_))));
    host.progress.cancel();
    assert!(matches!(host.back_up_to(&mut other_host, 1), Err(OperationError::Cancelled(_))));
    assert!(matches!(host.restore(None), Err(OperationError::Cancelled(_))));
    assert_eq!((host.names(&host.store()), host.leftovers()), (vec![first], vec![]));
}

#[test]
fn repeated_failed_updates_keep_the_snapshot_of_the_last_good_runner() {
    let (_dir, host) = new_host();
    let runner = |name: &str| format!("/nix/store/{}-{name}", "a".repeat(32)).parse::<StorePath>().unwrap();
    let update_from = |host: &Host, ran: &str, last_good: &str| {
        host.write("data.img", ran);
        host.volumes.update_note("db-0", |note| note.runner = Some(runner(ran))).unwrap();
        host.operation().snapshot_before_update(Some(&runner(last_good))).unwrap();
        let catalog = host.operation().snapshots().catalog(&host.progress).unwrap();
        let name = snapshot_for(&catalog, &runner(last_good)).unwrap().name;
        (stored_text_of(&host.volumes.path(".snapshots/db-0").join(name).join("data.img")), catalog.entries().len())
    };
    host.write("data.img", "mine");
    host.operation().snapshot(Some("mine")).unwrap();
    let seen =
        [("a", "a"), ("b", "a"), ("c", "a"), ("d", "d")].map(|(ran, last_good)| update_from(&host, ran, last_good));
    assert_eq!(seen, [("a", 2), ("a", 3), ("a", 4), ("d", 5)].map(|(text, count)| (text.to_owned(), count)));
}

#[test]
fn a_snapshot_name_is_a_plain_unused_name() {
    let (_dir, host) = new_host();
    host.write("data.img", "data");
    host.operation().snapshot(Some("v1.2_a-b")).unwrap();
    for name in ["v1.2_a-b", "", "..", "a/b", "-x", "unfinished", "a b", &"a".repeat(65)] {
        let error = host.operation().snapshot(Some(name)).unwrap_err();
        assert!(matches!(error, OperationError::InvalidName(_) | OperationError::NameTaken(_)), "{name}: {error}");
    }
    host.operation().delete_snapshot("../db-0").unwrap_err();
    host.operation().delete_snapshot("v1.2_a-b").unwrap();
    assert_eq!(host.names(&host.operation().snapshots()), [""; 0]);
}

#[test]
fn manual_and_scheduled_backups_do_not_displace_each_other() {
    let (_dir, host) = new_host();
    let back_up = |is_scheduled| {
        host.is_scheduled.set(is_scheduled);
        host.now.set(host.now.get() + crate::host::DAY_MS);
        host.back_up("data", 2)
    };
    let made = [true, false, false, false, true, true].map(back_up);
    assert_eq!(host.names(&host.store()), made[2..]);

    let manual = [false, false, false].map(back_up);
    assert_eq!(host.names(&host.store()), [&made[4..], &manual[1..]].concat());
}

#[test]
fn a_frequent_schedule_also_keeps_the_first_backup_of_each_day() {
    let (_dir, host) = new_host();
    host.is_scheduled.set(true);
    let start = host.now.get();
    let made = [0, 1, 24, 25, 48, 49, 50, 51].map(|hour| {
        host.now.set(start + hour * 3_600_000);
        host.back_up("data", 2)
    });
    assert_eq!(host.names(&host.store()), [2, 4, 6, 7].map(|index| made[index].clone()));
}

#[test]
fn a_late_retention_of_manual_backups_does_not_count_a_scheduled_one() {
    let (_dir, host) = new_host();
    let made = [false, true].map(|is_scheduled| {
        host.is_scheduled.set(is_scheduled);
        host.back_up("data", 0)
    });
    host.is_scheduled.set(false);
    host.operation().apply_retention(&mut host.store(), std::num::NonZeroUsize::MIN).unwrap();
    assert_eq!(host.names(&host.store()), made);
}
