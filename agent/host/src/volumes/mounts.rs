//! Detects a backup target whose file system is not mounted. Its bare mount point would take the backup silently.
//!
//! Three sources say that a path must be a mount point: the configuration, `/etc/fstab`, and earlier backups. The last
//! covers disks that systemd does not mount, such as ZFS datasets and USB disks.
//!
//! `procfs` does not parse the tables. It rejects a whole table for one path that is not UTF-8, or for a comment or short line
//! in `/etc/fstab`, and it leaves spaces escaped.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::InstanceId;

use super::{VolumeDir, VolumesError};
use crate::confinement::aliases::unescape;

/// The mount points that backups have been written to, in a file among the notes.
const REMEMBERED: &str = ".backup-mounts.json";
const MOUNTS: &str = "/proc/self/mounts";

#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("no file system is mounted at {}\nhint: mount it, or change backups.mountPoint", .0.display())]
    Configured(PathBuf),
    #[error(
        "{} is in /etc/fstab, but is not mounted\nhint: mount it, or add --allow-unmounted to use the directory as it is",
        .0.display()
    )]
    Listed(PathBuf),
    #[error(
        "earlier backups went to a file system at {}, which is no longer mounted\nhint: mount it; if the backups have \
         moved to this disk for good, run `blixard volume backup --allow-unmounted` once",
        .0.display()
    )]
    Remembered(PathBuf),
}

/// Which mount points above a backup target must be mounted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MountCheck {
    All,
    Configured,
}

impl VolumeDir {
    /// Checks that no mount point above `target` is bare.
    ///
    /// # Errors
    /// Names the mount point.
    pub fn check_mounts(&self, target: &Path, configured: Option<&Path>, check: MountCheck) -> Result<(), MountError> {
        let target = resolve(target);
        let is_bare = |point: &PathBuf| target.starts_with(point) && !is_mount_point(point);
        if let Some(point) = configured.map(resolve).filter(is_bare) {
            return Err(MountError::Configured(point));
        }
        if check == MountCheck::Configured {
            return Ok(());
        }
        // A bind mount within one file system shows only in the mount table.
        let mounted = mount_points(MOUNTS);
        if let Some(point) =
            mount_points("/etc/fstab").into_iter().find(|point| is_bare(point) && !mounted.contains(point))
        {
            return Err(MountError::Listed(point));
        }
        self.remembered_mounts().into_iter().find(is_bare).map_or(Ok(()), |point| Err(MountError::Remembered(point)))
    }

    /// Remembers the mount point of a target that received a backup, in place of any other above it.
    ///
    /// # Errors
    /// `Note`.
    pub fn remember_mount(&self, target: &Path) -> Result<(), VolumesError> {
        let notes = self.lock_notes()?;
        let before = self.remembered_mounts();
        let target = resolve(target);
        let mut points: BTreeSet<_> = before.iter().filter(|point| !target.starts_with(point)).cloned().collect();
        // JSON cannot hold a path that is not UTF-8.
        let own = target.ancestors().find(|path| is_mount_point(path)).filter(|path| path.parent().is_some());
        points.extend(own.filter(|path| path.to_str().is_some()).map(Path::to_owned));
        if points == before { Ok(()) } else { notes.write_json(&self.notes_path(REMEMBERED), &points) }
    }

    /// Returns whether `target` is on the file system or the pool of an instance's volumes.
    pub fn shares_file_system(&self, instance: &InstanceId, target: &Path) -> bool {
        let volumes = self.path(&instance.to_string());
        let table = read_table(MOUNTS);
        let pool = |path: &Path| pool_of(&table, &resolve(path));
        device(target).is_some_and(|target| device(&volumes) == Some(target))
            || pool(target).is_some_and(|target| pool(&volumes) == Some(target))
    }

    fn remembered_mounts(&self) -> BTreeSet<PathBuf> {
        serde_json::from_slice(&fs::read(self.notes_path(REMEMBERED)).unwrap_or_default()).unwrap_or_default()
    }
}

/// Returns the instances whose directories in `root` are mount points. Touches no file system, so `root` must be resolved.
pub fn mounted_instances(root: &Path) -> BTreeSet<InstanceId> {
    let instance = |point: &PathBuf| point.strip_prefix(root).ok()?.to_str()?.parse().ok();
    mount_points(MOUNTS).iter().filter_map(instance).collect()
}

/// Returns `path` with the share that it is on, if that is a network file system.
pub(crate) fn network_name(path: &Path) -> Option<String> {
    let table = read_table(MOUNTS);
    let mount = innermost(&table, &resolve(path))?;
    let is_network = matches!(mount.kind, "nfs" | "nfs4" | "cifs" | "smb3" | "ceph");
    is_network.then(|| format!("{} {}", mount.source, path.display()))
}

fn innermost<'a>(table: &'a str, path: &Path) -> Option<Entry<'a>> {
    let above = entries(table).filter(|entry| path.starts_with(&entry.point));
    above.max_by_key(|entry| entry.point.components().count())
}

/// Returns the ZFS pool or the Btrfs device of `path`. Each of their datasets and subvolumes has its own device number.
fn pool_of<'a>(table: &'a str, path: &Path) -> Option<&'a str> {
    let innermost = innermost(table, path)?;
    match innermost.kind {
        "zfs" => innermost.source.split('/').next(),
        "btrfs" => Some(innermost.source),
        _ => None,
    }
}

/// Resolves the symlinks in the part of `path` that exists.
pub fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = |existing: &Path| Some(existing.canonicalize().ok()?.join(path.strip_prefix(existing).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.clone()).components().collect()
}

/// Returns the device of the file system with the directory `path`, if that exists.
pub fn device(path: &Path) -> Option<u64> {
    // The final dot triggers an automount.
    fs::metadata(path.join(".")).ok().map(|found| found.dev())
}

/// Compares devices, because a unit's sandbox makes the target a bind mount whether or not its disk is there.
fn is_mount_point(path: &Path) -> bool {
    device(path).is_some_and(|own| path.parent().is_none_or(|parent| device(parent) != Some(own)))
}

/// Returns the mount points in a file with the format of `fstab(5)`.
fn mount_points(table: &str) -> BTreeSet<PathBuf> {
    entries(&read_table(table)).map(|entry| entry.point).collect()
}

fn read_table(path: &str) -> String {
    String::from_utf8_lossy_owned(fs::read(path).unwrap_or_default())
}

struct Entry<'a> {
    source: &'a str,
    point: PathBuf,
    kind: &'a str,
}

fn entries(table: &str) -> impl Iterator<Item = Entry<'_>> {
    table.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let source = fields.next().filter(|source| !source.starts_with('#'))?;
        let point = fields.next().filter(|point| point.starts_with('/'))?;
        let point = unescape(point);
        Some(Entry { source, point, kind: fields.next().unwrap_or_default() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_swap_are_not_mount_points() {
        let table = "# /dev/a /old ext4\n/dev/b none swap sw\n\nnas:/x  /mnt/my\\040backups/ nfs noauto 0 0\nbroken\n";
        assert_eq!(entries(table).map(|entry| entry.point).collect::<Vec<_>>(), [PathBuf::from("/mnt/my backups")]);
    }

    #[test]
    fn datasets_and_subvolumes_belong_to_their_pool() {
        let table = "tank/root / zfs rw\ntank/vms/db /vms/db-0 zfs rw\nusb /usb zfs rw\n/dev/b /b btrfs rw\nnas:/ /b/nas nfs rw\n";
        let pools = ["/backups", "/vms/db-0", "/usb/x", "/b/x", "/b/nas/x"].map(|path| pool_of(table, Path::new(path)));
        assert_eq!(pools, [Some("tank"), Some("tank"), Some("usb"), Some("/dev/b"), None]);
    }

    #[test]
    fn a_bare_mount_point_is_refused_until_the_operator_accepts_it() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        let point = dir.path().canonicalize().unwrap().join("usb");
        let target = point.join("backups");
        let link = dir.path().join("link");
        fs::create_dir(&point).unwrap();
        std::os::unix::fs::symlink(&point, &link).unwrap();
        volumes.check_mounts(&target, None, MountCheck::All).unwrap();
        assert!(matches!(
            volumes.check_mounts(&target, Some(&point), MountCheck::Configured),
            Err(MountError::Configured(_))
        ));
        volumes.lock_notes().unwrap().write_json(&volumes.notes_path(REMEMBERED), &[&point]).unwrap();
        for path in [&target, &link.join("other")] {
            assert!(
                matches!(volumes.check_mounts(path, None, MountCheck::All), Err(MountError::Remembered(found)) if found == point)
            );
        }
        volumes.check_mounts(dir.path(), None, MountCheck::All).unwrap();
        volumes.check_mounts(&target, None, MountCheck::Configured).unwrap();
        volumes.remember_mount(&target).unwrap();
        volumes.check_mounts(&target, None, MountCheck::All).unwrap();
    }
}
