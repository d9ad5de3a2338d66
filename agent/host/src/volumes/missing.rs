//! Finds the volumes that have existed, that the instance still uses, and whose images are gone.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use super::note::Note;
use crate::runner::Runner;

impl Note {
    /// Returns the volumes in `directory` that have certainly been deleted, emptied or truncated.
    pub fn missing_images(&self, directory: &Path) -> BTreeSet<String> {
        let mut missing = self.lost_images(|image| match fs::metadata(directory.join(image)) {
            Ok(file) => !file.is_file() || file.len() == 0,
            // This process may not be allowed to follow a link.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        });
        missing.extend(self.truncated_images(directory).into_keys());
        missing
    }

    /// Returns the volumes in use for which `is_absent`. One that has been renamed counts under its new name.
    pub(crate) fn lost_images(&self, is_absent: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let used = self.used_images().filter(|image| self.volumes.contains_key(*image));
        let mut lost: BTreeSet<_> = used.filter(|image| is_absent(image)).cloned().collect();

        // Without a list, only the script tells a volume from a leftover that an operator has deleted. A script that
        // mentions no image finds them in some other way.
        if self.declared.is_none()
            && !lost.is_empty()
            && let Some(runner) = &self.runner
        {
            let script = Runner::of(runner).script();
            if self.volumes.keys().any(|image| script.mentions(image)) {
                lost.retain(|image| script.mentions(image));
            }
        }
        lost
    }
}
