//! The lock that lets one operation at a time work on an instance's volumes.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::path::PathBuf;

use blixard_model::types::InstanceId;

use super::{VolumeDir, VolumesError};

/// Exclusive use of an instance's volumes, until it is dropped or the process exits.
#[derive(Debug)]
pub struct VolumeLock(File);

impl Drop for VolumeLock {
    fn drop(&mut self) {
        // Closing the file is not enough while a child process that is being spawned shares it.
        _ = self.0.unlock();
    }
}

/// A lock whose holder gives way to any other operation.
#[derive(Debug)]
pub struct PreemptibleLock {
    /// Another operation removes this file, which works on a full disk too.
    marker: PathBuf,
    _lock: VolumeLock,
}

impl PreemptibleLock {
    /// Returns whether the holder must drop the lock.
    pub fn is_preempted(&self) -> bool {
        !self.marker.exists()
    }
}

impl Drop for PreemptibleLock {
    fn drop(&mut self) {
        // A leftover only makes the next operation wait longer for a lock that is not preemptible.
        _ = fs::remove_file(&self.marker);
    }
}

/// Who holds a preemptible lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PreemptibleHolder {
    /// A test copy, or the snapshot before an update.
    Requested,
    /// A scheduled restore point, which also gives way to a test copy.
    Schedule,
}

impl VolumeDir {
    /// Like [`Self::lock_instance`], until another operation calls [`Self::preempt`].
    ///
    /// # Errors
    /// `Busy`, `Note`.
    pub fn lock_preemptibly(
        &self,
        instance: &InstanceId,
        holder: PreemptibleHolder,
    ) -> Result<PreemptibleLock, VolumesError> {
        let lock = self.lock_instance(instance)?;
        let marker = self.preemption_marker(instance, holder);
        File::create(&marker).map_err(|source| VolumesError::Note { path: marker.clone(), source })?;
        Ok(PreemptibleLock { marker, _lock: lock })
    }

    /// Asks the holder of a preemptible lock to drop it. Returns whether there is one that had not been asked yet.
    pub fn preempt(&self, instance: &InstanceId) -> bool {
        self.preempt_holder(instance, PreemptibleHolder::Requested)
            | self.preempt_holder(instance, PreemptibleHolder::Schedule)
    }

    /// Like [`Self::preempt`], for one kind of holder.
    pub fn preempt_holder(&self, instance: &InstanceId, holder: PreemptibleHolder) -> bool {
        fs::remove_file(self.preemption_marker(instance, holder)).is_ok()
    }

    fn preemption_marker(&self, instance: &InstanceId, holder: PreemptibleHolder) -> PathBuf {
        self.notes_path(&match holder {
            PreemptibleHolder::Requested => format!("{instance}.preemptible"),
            PreemptibleHolder::Schedule => format!("{instance}.scheduled"),
        })
    }

    /// Locks an instance's volumes, which need not exist yet.
    ///
    /// # Errors
    /// `Busy` if another operation has locked them; `Note`.
    pub fn lock_instance(&self, instance: &InstanceId) -> Result<VolumeLock, VolumesError> {
        drop(self.lock_notes()?);
        let path = self.notes_path(&format!("{instance}.lock"));
        let failed = |source| VolumesError::Note { path: path.clone(), source };
        let file = OpenOptions::new().append(true).create(true).open(&path).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(VolumeLock(file)),
            Err(TryLockError::WouldBlock) => Err(VolumesError::Busy { instance: instance.clone() }),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}
