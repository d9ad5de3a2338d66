//! Volumes that are excluded from backups.

use std::fs;
use std::time::Duration;

use blixard_host::backup::restore::RestoreRole;
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::volumes::backup_history::{BackupSchedule, TargetKind};
use blixard_model::types::Timestamp;

use crate::host::{DAY_MS, new_host, volumes};

#[test]
fn a_restore_keeps_an_excluded_volume_and_a_snapshot_has_it() {
    let (_dir, mut host) = new_host();
    host.excluded = vec!["cache.img".to_owned(), "typo.img".to_owned()];
    host.write("data.img", "monday");
    host.write("cache.img", "monday");
    let mut made = host.back_up_to(&mut host.store(), 0).unwrap();
    made.warnings.retain(|warning| warning.contains(".img"));
    assert_eq!(made.warnings, [r#"backups.exclude lists "typo.img", but the VM has no such volume"#]);
    host.operation().snapshot(None).unwrap();
    host.write("data.img", "tuesday");
    host.write("cache.img", "tuesday");
    host.restore(None).unwrap();
    assert_eq!(host.contents(), volumes(&[("data.img", "monday"), ("cache.img", "tuesday")]));
    host.restore_from(&host.operation().snapshots(), None).unwrap();
    assert_eq!(host.contents()["cache.img"], "monday");
}

#[test]
fn the_last_backup_of_an_excluded_volume_stays_and_a_restore_names_what_it_does_not_keep() {
    let (_dir, mut host) = new_host();
    host.write("cache.img", "monday");
    let full = host.back_up("monday", 1);
    host.excluded = vec!["cache.img".to_owned()];
    host.back_up("tuesday", 1);
    let partial = host.back_up("wednesday", 1);
    assert_eq!(host.names(&host.store()), [full.as_str(), partial.as_str()]);
    let catalog = host.store().catalog(&host.progress).unwrap();
    let operation = host.operation();
    let warning =
        |name: &str, role| operation.exclusion_warnings(operation.choose(&catalog, Some(name)).unwrap(), role).concat();
    assert_eq!(warning(&partial, RestoreRole::Own), "");
    assert!(warning(&partial, RestoreRole::Replacement).contains("keeps its own data"));
    for role in [RestoreRole::Own, RestoreRole::Replacement] {
        assert!(warning(&full, role).contains("replaces it"));
    }
    for role in [RestoreRole::Moved, RestoreRole::Copy] {
        assert!(warning(&partial, role).contains("without its data"));
        assert_eq!(warning(&full, role), "");
    }
}

#[test]
fn an_instance_with_only_excluded_volumes_is_neither_backed_up_nor_overdue() {
    let (_dir, mut host) = new_host();
    host.excluded = vec!["cache.img".to_owned()];
    assert!(!host.operation().excludes_everything());
    host.write("cache.img", "monday");
    let schedule = BackupSchedule { targets: [TargetKind::Directory].into(), interval: Duration::from_millis(DAY_MS) };
    let scan = || host.volumes.find(&schedule, Timestamp(host.now.get())).unwrap().remove(0);
    scan();
    host.now.set(host.now.get() + DAY_MS);
    assert!(host.operation().excludes_everything());
    host.operation().skip_backup().unwrap();
    assert_eq!((scan().backed_up.0, scan().backup_due.0), (0, host.now.get() + DAY_MS));
    host.write("data.img", "customers");
    scan();
    fs::remove_file(host.path("data.img")).unwrap();
    assert!(!host.operation().excludes_everything(), "a lost volume must fail the backup");
}
