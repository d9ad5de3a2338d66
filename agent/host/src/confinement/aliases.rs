//! The other paths under which a file is visible, because of bind mounts such as those of impermanence.
//!
//! `procfs` does not parse the mounts. It rejects the whole table if one path is not UTF-8, and leaves spaces escaped. Either
//! would leave an alias visible to a hypervisor.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub struct MountTable(Vec<Mount>);

struct Mount {
    device: String,
    /// The directory of the file system that is mounted.
    root: PathBuf,
    point: PathBuf,
}

impl MountTable {
    pub fn read() -> Self {
        Self::parse(&String::from_utf8_lossy(&std::fs::read("/proc/thread-self/mountinfo").unwrap_or_default()))
    }

    /// Parses the format of `proc_pid_mountinfo(5)`.
    fn parse(text: &str) -> Self {
        let mount = |line: &str| {
            let [_, _, device, root, point, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
            Some(Mount { device: device.to_owned(), root: unescape(root), point: unescape(point) })
        };
        Self(text.lines().filter_map(mount).collect())
    }

    /// Returns a canonical path, and the other paths of that directory, of its parts, and of what is mounted below it.
    pub fn aliases(&self, path: &Path) -> BTreeSet<PathBuf> {
        let below = self.0.iter().map(|mount| mount.point.as_path()).filter(|point| point.starts_with(path));
        below.chain([path]).flat_map(|path| self.aliases_in_file_system(path)).collect()
    }

    fn aliases_in_file_system(&self, path: &Path) -> BTreeSet<PathBuf> {
        let mut aliases = BTreeSet::from([path.to_owned()]);
        let above = self.0.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.point).ok()?)));
        let Some((own, rest)) = above.max_by_key(|(mount, _)| mount.point.components().count()) else {
            return aliases;
        };

        let in_file_system = own.root.join(rest);
        for mount in self.0.iter().filter(|mount| mount.device == own.device) {
            if let Ok(rest) = in_file_system.strip_prefix(&mount.root) {
                aliases.insert(mount.point.join(rest));
            } else if mount.root.starts_with(&in_file_system) {
                aliases.insert(mount.point.clone());
            }
        }
        aliases
    }
}

/// Decodes a path in a table of mounts.
pub fn unescape(field: &str) -> PathBuf {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_found_under_each_mount_of_its_file_system() {
        let table = MountTable::parse(
            "1 0 0:20 / / rw - tmpfs none rw\n\
             2 1 8:1 / /my\\040disk rw - ext4 /dev/sda1 rw\n\
             3 1 8:1 /blixard /var/lib/blixard rw - ext4 /dev/sda1 rw\n\
             4 1 8:1 /blixard/vms/db-0 /srv/db rw - ext4 /dev/sda1 rw\n\
             5 1 8:1 /home /home rw - ext4 /dev/sda1 rw\n\
             6 1 8:2 / /ssd rw - ext4 /dev/sda2 rw\n\
             7 3 8:2 /web /var/lib/blixard/vms/web-0 rw - ext4 /dev/sda2 rw\n",
        );
        let expected =
            ["/my disk/blixard/vms", "/srv/db", "/ssd/web", "/var/lib/blixard/vms", "/var/lib/blixard/vms/web-0"]
                .map(PathBuf::from);
        assert_eq!(table.aliases(Path::new("/var/lib/blixard/vms")), expected.into());
    }
}
