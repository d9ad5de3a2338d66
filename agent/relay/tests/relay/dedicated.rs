//! Instances whose directory is a file system of its own.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use blixard_model::replication::{CopyMode, CopyState};

use crate::cluster::Cluster;
use crate::host::Host;

struct Mount(PathBuf);

impl Mount {
    fn on(host: &Host) -> Self {
        let path = host.volume("");
        fs::create_dir(&path).unwrap();
        assert!(Command::new("mount").args(["-t", "tmpfs", "test"]).arg(&path).status().unwrap().success());
        Self(path)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        assert!(Command::new("umount").arg("--lazy").arg(&self.0).status().unwrap().success());
    }
}

#[test]
fn as_root_a_copy_is_installed_in_a_mount_whether_or_not_it_is_older_than_the_mount() {
    for is_older in [false, true] {
        let mut cluster = Cluster::new(CopyMode::Replica, 2);
        let early = (!is_older).then(|| Mount::on(cluster.standby()));
        cluster.wait_for_copy(CopyState::Sealed);
        let _mount = early.unwrap_or_else(|| Mount::on(cluster.standby()));
        assert_eq!(cluster.standby().copy("").starts_with(cluster.standby().volume("")), !is_older);
        let images = cluster.volumes();
        cluster.promote();
        assert_eq!(cluster.volumes(), images);
        assert_eq!(cluster.primary().volumes.standby_copies(), []);

        // The mount can be a primary, and then a standby again.
        cluster.record.standby = Some(0);
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.promote();
        cluster.record.standby = Some(1);
        cluster.wait_for_copy(CopyState::Sealed);
        assert_eq!([cluster.volumes(), cluster.copy()], [images.clone(), images]);
    }
}
