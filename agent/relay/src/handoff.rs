//! What a host remembers of its images when the primary and the standby swap their roles.
//!
//! After a planned move, both hosts have the same data unless one of them is damaged, so they stay in sync. No resync
//! mistakes such a difference for a write of the guest and overwrites what may be the good version. The next comparison
//! finds it, and keeps both.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use blixard_host::files::open_file;
use blixard_model::types::Attempt;
use rustix::fs::OFlags;

use crate::wire::Lineage;

/// More than the resolution of any file system's timestamps.
const BACKDATING: Duration = Duration::from_secs(2);

/// What is known about images for as long as nothing writes to them.
pub struct Handoff {
    /// The attempt in which both hosts had these images.
    pub attempt: Attempt,
    pub lineage: Lineage,
    files: Vec<(String, u64, SystemTime)>,
}

impl Handoff {
    pub fn of<'a>(
        attempt: Attempt,
        lineage: Lineage,
        directory: &Path,
        images: impl IntoIterator<Item = &'a String>,
    ) -> Option<Self> {
        Some(Self { attempt, lineage, files: describe(directory, images)? })
    }

    /// Like [`Self::of`], for images that a guest may write within the tick of the clock in which they were last changed.
    pub fn of_sealed(attempt: Attempt, lineage: Lineage, directory: &Path, images: &[String]) -> Option<Self> {
        for (name, _, modified) in describe(directory, images)? {
            let earlier = modified.checked_sub(BACKDATING)?;
            open_file(&directory.join(name), OFlags::RDONLY).ok()?.set_modified(earlier).ok()?;
        }
        Self::of(attempt, lineage, directory, images)
    }

    /// Returns whether `images` are the same files and have not changed.
    pub fn describes<'a>(&self, directory: &Path, images: impl IntoIterator<Item = &'a String>) -> bool {
        describe(directory, images).is_some_and(|files| files == self.files)
    }
}

fn describe<'a>(
    directory: &Path,
    images: impl IntoIterator<Item = &'a String>,
) -> Option<Vec<(String, u64, SystemTime)>> {
    let describe = |name: &String| {
        let file = fs::symlink_metadata(directory.join(name)).ok()?;
        Some((name.clone(), file.len(), file.modified().ok()?))
    };
    images.into_iter().map(describe).collect()
}
