//! Which files are a VM's disks, and whose permissions apply to them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

use blixard_host::account::AccountIds;
use blixard_host::backup::error::OperationError;

use crate::host::new_host;

#[test]
fn a_small_disk_is_backed_up_and_restored_with_the_volumes() {
    let (_dir, host) = new_host();
    host.write("data.img", "monday");
    fs::write(host.path("vars.fd"), [1; 1024]).unwrap();
    fs::write(host.path("console.log"), [1; 1024]).unwrap();
    assert_eq!(Vec::from_iter(host.volumes.disks(&host.instance).unwrap().unwrap()), ["data.img", "vars.fd"]);
    host.back_up("monday", 1);
    // The small disk's id now derives from another volume, which must neither defeat retention nor confuse a restore.
    host.write("added.img", "tuesday");
    host.back_up("tuesday", 1);
    assert_eq!(host.names(&host.store()).len(), 1);
    fs::write(host.path("vars.fd"), [2; 1024]).unwrap();
    host.restore(None).unwrap();
    assert_eq!(fs::read(host.path("vars.fd")).unwrap(), [1; 1024]);
}

#[test]
fn as_root_a_linked_image_is_read_with_the_permissions_of_the_vm_user() {
    let (dir, host) = new_host();
    host.account.replace(AccountIds { uid: 990, gid: 990, groups: Vec::new() });
    host.write("data.img", "data");
    let elsewhere = dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("notes"), "private").unwrap();
    symlink(elsewhere.join("notes"), host.path("extra.img")).unwrap();
    let set_mode = |path: &std::path::Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    for path in [dir.path(), host.volumes.root(), &host.path(""), &elsewhere, &elsewhere.join("notes")] {
        set_mode(path, 0o755);
    }
    host.back_up_to(&mut host.store(), 0).unwrap();
    set_mode(&elsewhere, 0o700);
    assert!(matches!(host.back_up_to(&mut host.store(), 0), Err(OperationError::ForeignLink(_))));
}

#[test]
fn as_root_a_volume_that_a_hypervisor_has_replaced_by_a_link_fails_the_backup() {
    for (target, hint) in [
        ("/srv/other.img", "chown -h root"),
        ("/proc/self/fd/0", "put the volume back"),
        ("/proc/self/fd/999", "put the volume back"),
        ("nothing.img", "put the volume back"),
        (".", "put the volume back"),
    ] {
        let (_dir, host) = new_host();
        host.write("data.img", "monday");
        host.write("logs.img", "monday");
        let whole = host.back_up("monday", 1);
        fs::remove_file(host.path("logs.img")).unwrap();
        symlink(target, host.path("logs.img")).unwrap();
        lchown(host.path("logs.img"), Some(990), None).unwrap();

        let error = host.back_up_to(&mut host.store(), 1).map(|made| made.warnings).expect_err(target).to_string();
        assert!(error.contains("logs.img") && error.contains(hint), "{target}: {error}");
        assert_eq!(host.names(&host.store()), [whole]);

        fs::remove_file(host.path("logs.img")).unwrap();
        let made = host.back_up_to(&mut host.store(), 1).unwrap();
        assert!(made.entry.partial().is_some(), "{made:?}");
    }
}
