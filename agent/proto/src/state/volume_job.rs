//! The operations and states of volume jobs.

use super::Label;
use crate::api::{VolumeJob, VolumeJobSpec};

states! {
    /// What a volume job does.
    VolumeOperation {
        Backup => "backup",
        Restore => "restore",
        Verify => "verify",
        ListBackups => "list-backups",
        Snapshot => "snapshot",
        ListSnapshots => "list-snapshots",
        DeleteSnapshot => "delete-snapshot",
        Rollback => "rollback",
        /// Returns to the snapshot from before an update, together with the VM's previous declaration.
        UndoUpdate => "undo-update",
        /// Compares the volumes with their standby's copy.
        VerifyStandby => "verify-standby",
        /// Deletes a set-aside directory.
        DeleteCopy => "delete-copy",
        /// Makes a set-aside directory the instance's volumes.
        RestoreCopy => "restore-copy",
    }
}

states! {
    /// The state of a volume job.
    JobState {
        /// The job's unit has not started yet.
        Queued => "queued",
        Running => "running",
        Succeeded => "succeeded",
        Failed => "failed",
        Cancelled => "cancelled",
    }
}

impl VolumeOperation {
    /// Returns whether the operation works on a backup target, as opposed to the host's snapshots.
    pub fn uses_target(self) -> bool {
        match self {
            Self::Backup | Self::Restore | Self::Verify | Self::ListBackups => true,
            Self::Snapshot
            | Self::ListSnapshots
            | Self::DeleteSnapshot
            | Self::Rollback
            | Self::UndoUpdate
            | Self::VerifyStandby
            | Self::DeleteCopy
            | Self::RestoreCopy => false,
        }
    }
}

impl VolumeJobSpec {
    /// Returns a request for `operation` with default options.
    pub fn new(operation: VolumeOperation, instance: &impl ToString) -> Self {
        Self { operation: operation.to_string(), instance: instance.to_string(), ..Self::default() }
    }

    pub fn operation(&self) -> Option<VolumeOperation> {
        VolumeOperation::from_label(&self.operation)
    }
}

impl VolumeJob {
    pub fn state(&self) -> Option<JobState> {
        JobState::from_label(&self.state)
    }

    /// Returns whether the job has ended. A state from a newer agent counts as an end.
    pub fn is_finished(&self) -> bool {
        !matches!(self.state(), Some(JobState::Queued | JobState::Running))
    }

    /// Returns whether the job only lists backups or snapshots. Such a job concerns only its caller.
    pub fn is_listing(&self) -> bool {
        let operation = self.spec.as_ref().and_then(VolumeJobSpec::operation);
        matches!(operation, Some(VolumeOperation::ListBackups | VolumeOperation::ListSnapshots))
    }
}
