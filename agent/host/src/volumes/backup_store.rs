//! The backups of an instance's volumes, in a directory that a person has chosen.
//!
//! ```text
//!   db-0/2026-12-21T02-00-05Z/data.img      a volume, as it was at that time
//!                             backup.json   the host that it is of; written last
//!   db-0/unfinished/                        what a backup leaves behind that was killed; the next one removes it
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use blixard_core::types::{InstanceId, NodeName, Timestamp};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

const ABOUT: &str = "backup.json";
const UNFINISHED: &str = "unfinished";

/// The text beside the images of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct About {
    pub instance: InstanceId,
    pub node: NodeName,
    /// The images by their names, with their sizes in bytes.
    pub images: BTreeMap<String, u64>,
}

/// The directory with all backups of one instance.
#[derive(Debug)]
pub struct Backups(PathBuf);

/// A backup that is being made, and is removed if it isn't finished.
#[derive(Debug)]
pub struct Unfinished<'a> {
    backups: &'a Backups,
    path: PathBuf,
}

impl Backups {
    pub fn of(directory: &Path, instance: &InstanceId) -> Self {
        Self(directory.join(instance.to_string()))
    }

    /// The directory of a backup with this name.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// The names of all whole backups, the earliest first.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn names(&self) -> io::Result<BTreeSet<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries?,
        };
        let mut names = BTreeSet::new();
        for entry in entries {
            let Ok(name) = entry?.file_name().into_string() else { continue };
            if is_time(&name) && self.path(&name).join(ABOUT).exists() {
                names.insert(name);
            }
        }
        Ok(names)
    }

    /// The text about a backup.
    ///
    /// # Errors
    /// It isn't there, or isn't whole.
    pub fn about(&self, name: &str) -> io::Result<About> {
        Ok(serde_json::from_slice(&fs::read(self.path(name).join(ABOUT))?)?)
    }

    /// Begins a backup. The directory that a person has chosen has to be there: it may be a disk that isn't mounted.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn begin(&self) -> io::Result<Unfinished<'_>> {
        let path = self.0.join(UNFINISHED);
        if !self.0.exists() {
            fs::DirBuilder::new().mode(0o700).create(&self.0)?;
        }
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Unfinished { backups: self, path })
    }

    /// The backups of each host, the earliest first. A host that got the instance later began with other volumes.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn by_node(&self) -> io::Result<BTreeMap<NodeName, Vec<String>>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for name in self.names()? {
            all.entry(self.about(&name)?.node).or_default().push(name);
        }
        Ok(all)
    }

    /// Removes the earliest backups that this host has made of the instance, up to this number. Returns their names.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn prune(&self, node: &NodeName, keep: usize) -> io::Result<Vec<String>> {
        let mut old = self.by_node()?.remove(node).unwrap_or_default();
        old.truncate(old.len().saturating_sub(keep));
        for name in &old {
            // Without this text it is no backup any more, however far the removal gets.
            fs::remove_file(self.path(name).join(ABOUT))?;
            fs::remove_dir_all(self.path(name))?;
        }
        Ok(old)
    }
}

impl Unfinished<'_> {
    /// Makes the file for an image.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn create(&self, image: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.path.join(image))
    }

    /// Gives the backup its name, once all of it is on the disk.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn finish(self, at: Timestamp, instance: &InstanceId, node: &NodeName) -> io::Result<String> {
        let mut images = BTreeMap::new();
        for image in fs::read_dir(&self.path)? {
            let image = image?;
            let name = image.file_name().into_string().map_err(|_| io::ErrorKind::InvalidFilename)?;
            images.insert(name, image.metadata()?.len());
        }
        let text = self.create(ABOUT)?;
        serde_json::to_writer_pretty(&text, &About { instance: instance.clone(), node: node.clone(), images })?;
        text.sync_all()?;
        File::open(&self.path)?.sync_all()?;
        // Two may be made within a second.
        let mut names = (0..).map(|later| name_of(Timestamp(at.0 + later * 1000)));
        let name = names.find(|name| !self.backups.path(name).exists()).expect("times don't end");
        fs::rename(&self.path, self.backups.path(&name))?;
        File::open(&self.backups.0)?.sync_all()?;
        Ok(name)
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        // It has another name once it is finished. Otherwise the next backup tries it again.
        _ = fs::remove_dir_all(&self.path);
    }
}

/// The name of a backup: a time that every file system takes, and that sorts by itself.
fn name_of(at: Timestamp) -> String {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or_default();
    let at = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (date, month) = (at.date(), u8::from(at.month()));
    format!("{:04}-{month:02}-{:02}T{:02}-{:02}-{:02}Z", date.year(), date.day(), at.hour(), at.minute(), at.second())
}

/// Whether a name is such a time.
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
    fn only_whole_backups_count_and_only_surplus_ones_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let backups = Backups::of(dir.path(), &"db-0".parse().unwrap());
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
        assert_eq!(fs::read_dir(backups.path(".")).unwrap().count(), 2 + 3 + 1, "what is another's stays");
        assert_eq!(backups.about(&made[2]).unwrap().images["data.img"], 5);
        assert_eq!([0, 1].map(|_| make(&backups, 20_004, "beta")), ["2024-10-08T00-00-00Z", "2024-10-08T00-00-01Z"]);
        assert!(!backups.path(UNFINISHED).exists());
        assert_eq!(backups.by_node().unwrap().into_values().map(|names| names.len()).collect::<Vec<_>>(), [2, 2]);
    }
}
