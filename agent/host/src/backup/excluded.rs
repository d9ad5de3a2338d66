//! The consequences of excluding volumes from backups.
//!
//! A backup does not record exclusions. A restore replaces what its backup has and keeps the rest, on any host and release.

use std::time::Duration;

use super::catalog::Backup;
use super::error::OperationError;
use super::left_out::LeftOut;
use super::operation::Operation;
use super::restore::RestoreRole;

impl Operation<'_> {
    /// Returns whether the instance has volumes here, and all are excluded. One that is missing still counts.
    pub fn excludes_everything(&self) -> bool {
        let name = self.instance.to_string();
        let Ok(Some(images)) = self.volumes.images(&name) else { return false };
        let note = self.volumes.read_note(&name).unwrap_or_default();
        !images.is_empty()
            && images.iter().all(|image| self.excluded.contains(image))
            && LeftOut::find(&self.volumes.path(&name), &note, &images, self.excluded).volumes.is_empty()
    }

    /// Records that there was nothing to back up, so that no backup is overdue or counts as made.
    ///
    /// # Errors
    /// The note cannot be written.
    pub fn skip_backup(&self) -> Result<(), OperationError> {
        self.update_note(|note| {
            note.request_backups(Duration::ZERO, self.now);
            note.backups.unfinished.clear();
            for since in note.backups.expected_since.values_mut() {
                *since = self.now;
            }
        })
        .map(drop)
    }

    /// Returns a warning for each excluded volume that a restore of `backup` treats otherwise than a user may expect.
    pub fn exclusion_warnings(&self, backup: Backup<'_>, role: RestoreRole) -> Vec<String> {
        let directory = self.volumes.path(&self.instance.to_string());
        let mut warnings = Vec::new();
        for image in self.excluded.iter().filter(|image| !image.starts_with('/')) {
            let has_data = role.is_in_place() && directory.join(image).exists();
            let effect = match (backup.metadata.images.contains_key(image), has_data) {
                (true, true) => "but this backup has it, and replaces it",
                (false, false) => "so the VM starts without its data",
                (false, true) if role == RestoreRole::Replacement => "so the replaced VM keeps its own data in it",
                _ => continue,
            };
            warnings.push(format!("{image:?} is excluded from backups, {effect}"));
        }
        warnings
    }
}
