//! The backups of an instance's volumes, in a directory chosen by the operator.
//!
//! ```text
//!   db-0/2026-12-21T02-00-05Z/data.img      a volume as of that time
//!                             backup.json   metadata, including the source host; written last
//!   db-0/unfinished/                        left by a killed backup; removed by the next backup
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use blixard_core::types::{InstanceId, NodeName, Timestamp};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

const METADATA_FILE: &str = "backup.json";
const UNFINISHED: &str = "unfinished";

/// The contents of `backup.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupMetadata {
    pub instance: InstanceId,
    pub node: NodeName,
    /// The size in bytes of each image, by name.
    pub images: BTreeMap<String, u64>,
}

/// The directory with all backups of one instance.
#[derive(Debug)]
pub struct Backups(PathBuf);

/// A backup in progress. It is removed on drop unless it was finished.
#[derive(Debug)]
pub struct PartialBackup<'a> {
    backups: &'a Backups,
    path: PathBuf,
}

impl Backups {
    pub fn new(directory: &Path, instance: &InstanceId) -> Self {
        Self(directory.join(instance.to_string()))
    }

    /// Returns the directory of the backup `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the names of all complete backups, oldest first.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries?,
        };
        let mut names = BTreeSet::new();
        for entry in entries {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if is_time(&name) && self.path(&name).join(METADATA_FILE).exists() {
                names.insert(name);
            }
        }
        Ok(names)
    }

    /// Reads a backup's metadata.
    ///
    /// # Errors
    /// Fails if the file is missing or invalid.
    pub fn metadata(&self, name: &str) -> io::Result<BackupMetadata> {
        Ok(serde_json::from_slice(&fs::read(self.path(name).join(METADATA_FILE))?)?)
    }

    /// Starts a backup. The target directory is never created, because its absence may mean an unmounted disk.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn begin(&self) -> io::Result<PartialBackup<'_>> {
        let path = self.0.join(UNFINISHED);
        if !self.0.exists() {
            fs::DirBuilder::new().mode(0o700).create(&self.0)?;
        }
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(PartialBackup { backups: self, path })
    }

    /// Returns each host's backups, oldest first. A host that got the instance later started with different volumes.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn by_node(&self) -> io::Result<BTreeMap<NodeName, Vec<String>>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for name in self.names()? {
            all.entry(self.metadata(&name)?.node).or_default().push(name);
        }
        Ok(all)
    }

    /// Removes all but the newest `keep` backups made by `node`. Returns the names of the removed backups.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn prune(&self, node: &NodeName, keep: usize) -> io::Result<Vec<String>> {
        let mut old = self.by_node()?.remove(node).unwrap_or_default();
        old.truncate(old.len().saturating_sub(keep));
        for name in &old {
            // Remove the metadata first, so that a partly removed backup is not listed.
            fs::remove_file(self.path(name).join(METADATA_FILE))?;
            fs::remove_dir_all(self.path(name))?;
        }
        Ok(old)
    }
}

impl PartialBackup<'_> {
    /// Creates the file for an image.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(&self, image: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path.join(image))
    }

    /// Writes the metadata, syncs the backup and renames it to its final name, which is returned.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn finish(self, at: Timestamp, instance: &InstanceId, node: &NodeName) -> io::Result<String> {
        let mut images = BTreeMap::new();
        for image in fs::read_dir(&self.path)? {
            let image = image?;
            let name = image.file_name().into_string().map_err(|_| io::ErrorKind::InvalidFilename)?;
            images.insert(name, image.metadata()?.len());
        }
        let text = self.create(METADATA_FILE)?;
        serde_json::to_writer_pretty(
            &text,
            &BackupMetadata { instance: instance.clone(), node: node.clone(), images },
        )?;
        text.sync_all()?;
        File::open(&self.path)?.sync_all()?;
        // Two backups may be made within one second.
        let mut names = (0..).map(|later| name_of(Timestamp(at.0 + later * 1000)));
        let name = names.find(|name| !self.backups.path(name).exists()).expect("the sequence of names is infinite");
        fs::rename(&self.path, self.backups.path(&name))?;
        File::open(&self.backups.0)?.sync_all()?;
        Ok(name)
    }
}

impl Drop for PartialBackup<'_> {
    fn drop(&mut self) {
        // A finished backup has already been renamed. If the removal fails, the next backup retries it.
        _ = fs::remove_dir_all(&self.path);
    }
}

/// Returns a backup's name: a timestamp that is valid on every file system and sorts chronologically.
fn name_of(at: Timestamp) -> String {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or_default();
    let at = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (date, month) = (at.date(), u8::from(at.month()));
    format!("{:04}-{month:02}-{:02}T{:02}-{:02}-{:02}Z", date.year(), date.day(), at.hour(), at.minute(), at.second())
}

/// Returns whether `name` has the format of `name_of`.
fn is_time(name: &str) -> bool {
    let pattern = "0000-00-00T00-00-00Z";
    let fits = |(is, like): (char, char)| if like == '0' { is.is_ascii_digit() } else { is == like };
    name.len() == pattern.len() && name.chars().zip(pattern.chars()).all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;

    fn make(backups: &Backups, day: u64, node: &str) -> String {
        let unfinished = backups.begin().unwrap();
        fs::write(unfinished.path.join("data.img"), day.to_string()).unwrap();
        unfinished.finish(Timestamp(day * DAY), &"db-0".parse().unwrap(), &node.parse().unwrap()).unwrap()
    }

    #[test]
    fn only_complete_backups_count_and_only_surplus_ones_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let backups = Backups::new(dir.path(), &"db-0".parse().unwrap());
        assert!(backups.names().unwrap().is_empty());
        let made: Vec<_> = (1..=3).map(|day| make(&backups, 20_000 + day, "alpha")).collect();
        assert_eq!(made[0], "2024-10-05T00-00-00Z");
        for other in ["2024-10-01T00-00-00Z", "2024-10-01", "photos"] {
            fs::create_dir(backups.path(other)).unwrap();
        }
        std::mem::forget(backups.begin().unwrap());
        assert_eq!(backups.names().unwrap().into_iter().collect::<Vec<_>>(), made);
        let [alpha, beta] = ["alpha", "beta"].map(|node| node.parse().unwrap());
        assert_eq!(backups.prune(&alpha, 2).unwrap(), made[..1]);
        for node in [&alpha, &beta] {
            assert_eq!(backups.prune(node, 2).unwrap(), [""; 0]);
        }
        assert_eq!(fs::read_dir(backups.path(".")).unwrap().count(), 2 + 3 + 1, "other owners are unaffected");
        assert_eq!(backups.metadata(&made[2]).unwrap().images["data.img"], 5);
        assert_eq!([0, 1].map(|_| make(&backups, 20_004, "beta")), ["2024-10-08T00-00-00Z", "2024-10-08T00-00-01Z"]);
        assert!(!backups.path(UNFINISHED).exists());
        assert_eq!(backups.by_node().unwrap().into_values().map(|names| names.len()).collect::<Vec<_>>(), [2, 2]);
    }
}
