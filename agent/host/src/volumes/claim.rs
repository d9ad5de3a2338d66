//! The lock that lets one operation at a time work on an instance's volumes.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use blixard_core::types::InstanceId;

use super::{VolumeDir, VolumesError};

/// Exclusive use of an instance's volumes, until it is dropped or the process exits.
#[derive(Debug)]
pub struct Claim(Vec<File>);

impl Drop for Claim {
    fn drop(&mut self) {
        // Closing the files is not enough while a child process that is being spawned shares them.
        self.0.iter().for_each(|file| drop(file.unlock()));
    }
}

/// A claim whose holder gives way to any other operation.
#[derive(Debug)]
pub struct PreemptibleClaim {
    /// Another operation removes this file, which works on a full disk too.
    marker: PathBuf,
    _claim: Claim,
}

impl PreemptibleClaim {
    /// Returns whether the holder must drop the claim.
    pub fn is_preempted(&self) -> bool {
        !self.marker.exists()
    }
}

impl Drop for PreemptibleClaim {
    fn drop(&mut self) {
        // A leftover only makes the next operation wait longer for a claim that is not preemptible.
        _ = fs::remove_file(&self.marker);
    }
}

impl VolumeDir {
    /// Like [`Self::claim`], until another operation calls [`Self::preempt`].
    ///
    /// # Errors
    /// `Busy`, `Note`.
    pub fn claim_preemptibly(&self, instance: &InstanceId) -> Result<PreemptibleClaim, VolumesError> {
        let claim = self.claim(instance)?;
        let marker = self.preemption_marker(instance);
        File::create(&marker).map_err(|source| VolumesError::Note { path: marker.clone(), source })?;
        Ok(PreemptibleClaim { marker, _claim: claim })
    }

    /// Asks the holder of a preemptible claim to drop it. Returns whether there is one that had not been asked yet.
    pub fn preempt(&self, instance: &InstanceId) -> bool {
        fs::remove_file(self.preemption_marker(instance)).is_ok()
    }

    fn preemption_marker(&self, instance: &InstanceId) -> PathBuf {
        self.notes_path(&format!("{instance}.preemptible"))
    }

    /// Claims an instance's volumes, which need not exist yet.
    ///
    /// # Errors
    /// `Busy` if another operation has claimed them; `Note`.
    pub fn claim(&self, instance: &InstanceId) -> Result<Claim, VolumesError> {
        drop(self.lock_notes()?);
        let path = self.notes_path(&format!("{instance}.lock"));
        let lock = |path: &Path, opened: io::Result<File>| {
            let failed = |source| VolumesError::Note { path: path.to_owned(), source };
            let file = opened.map_err(failed)?;
            match file.try_lock() {
                Ok(()) => Ok(file),
                Err(TryLockError::WouldBlock) => Err(VolumesError::Busy { instance: instance.clone() }),
                Err(TryLockError::Error(source)) => Err(failed(source)),
            }
        };
        let own = lock(&path, OpenOptions::new().append(true).create(true).open(&path))?;
        // An older release locks the volume directory instead, and its backup may outlive an upgrade.
        let directory = self.path(&instance.to_string());
        let legacy = directory.exists().then(|| lock(&directory, File::open(&directory))).transpose()?;
        Ok(Claim([own].into_iter().chain(legacy).collect()))
    }
}
