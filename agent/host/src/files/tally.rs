//! Adds up the disk space of files that share it, by hard links or by reflinks.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::Path;

use fiemap::Fiemap;
use rustix::fs::OFlags;

/// Smaller files count by their blocks, because a file system may store them inline, where they have no extent.
const MIN_CLONE_BYTES: u64 = 64 << 10;

/// The space that has been counted so far, on one file system.
#[derive(Debug, Default)]
pub struct SpaceTally {
    inodes: HashSet<u64>,
    /// The ends of disjoint ranges on the device, by their starts.
    extents: BTreeMap<u64, u64>,
}

impl SpaceTally {
    /// Counts the contents of `directory`, and returns the bytes that were not counted before. What cannot be read takes
    /// no space. Only the files directly in it may be reflinks.
    pub fn add(&mut self, directory: &Path) -> u64 {
        let mut bytes = 0;
        let mut unvisited = vec![directory.to_owned()];
        while let Some(parent) = unvisited.pop() {
            for entry in parent.read_dir().into_iter().flatten().flatten() {
                if !self.inodes.insert(entry.ino()) {
                    continue;
                }
                let Ok(file) = entry.metadata() else { continue };
                if file.is_dir() {
                    unvisited.push(entry.path());
                }

                let may_be_clone = file.is_file() && parent == directory && file.blocks() * 512 >= MIN_CLONE_BYTES;
                let by_extents = if may_be_clone { self.add_extents(&entry.path()).ok() } else { None };
                bytes += by_extents.unwrap_or(file.blocks() * 512);
            }
        }
        bytes
    }

    /// Counts the extents of the files directly in `directory`, as far as they can be read.
    pub fn add_originals(&mut self, directory: &Path) {
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            if entry.metadata().is_ok_and(|file| file.is_file() && file.blocks() * 512 >= MIN_CLONE_BYTES) {
                _ = self.add_extents(&entry.path());
            }
        }
    }

    fn add_extents(&mut self, path: &Path) -> io::Result<u64> {
        let mut bytes = 0;
        for extent in Fiemap::new(super::open_file(path, OFlags::RDONLY)?) {
            let extent = extent?;
            bytes += self.add_range(extent.fe_physical, extent.fe_physical.saturating_add(extent.fe_length));
        }
        Ok(bytes)
    }

    /// Merges a range with those that it touches, and returns by how much their total has grown.
    fn add_range(&mut self, mut start: u64, mut end: u64) -> u64 {
        let mut known = 0;
        while let Some((&other_start, &other_end)) = self.extents.range(..=end).next_back()
            && other_end >= start
        {
            self.extents.remove(&other_start);
            known += other_end - other_start;
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.extents.insert(start, end);
        end - start - known
    }
}

/// Returns whether the file system of `directory` tells which blocks reflinks share. ZFS does not.
pub fn maps_extents(directory: &Path) -> bool {
    super::anonymous_file(directory).is_ok_and(|file| Fiemap::new(file).all(|extent| extent.is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_count_once() {
        let mut tally = SpaceTally::default();
        let added =
            [(10, 20), (30, 40), (12, 18), (15, 35), (0, 50), (50, 51)].map(|(from, to)| tally.add_range(from, to));
        assert_eq!(added, [10, 10, 0, 10, 20, 1]);
    }
}
