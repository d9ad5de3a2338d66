//! The operations and states of volume jobs.

use super::Label;
use crate::api::{TrialStatus, VolumeJob, VolumeJobSpec};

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
        /// Removes the surplus backups that a backup had to leave.
        Forget => "forget",
        /// Creates the restic repository.
        Initialize => "initialize",
        /// Deletes the data that no backup in the restic repository uses.
        Prune => "prune",
        /// Marks a host's backups in the restic repository as unverified, except those of the instance that has found damage.
        RecordDamage => "record-damage",
        PlanRestore => "plan-restore",
        PlanRollback => "plan-rollback",
        PlanUndoUpdate => "plan-undo-update",
        /// Replaces one volume with a new copy of its source.
        Reseed => "reseed",
        PlanReseed => "plan-reseed",
        PlanRestoreCopy => "plan-restore-copy",
        /// Runs a test copy with the present data, until its command ends it.
        Try => "try",
        TrySnapshot => "try-snapshot",
        TryBackup => "try-backup",
        /// Tests whether a new system becomes ready with the present data.
        Rehearse => "rehearse",
        /// Tests whether the current system becomes ready with a backup.
        BootBackup => "boot-backup",
    }
}

states! {
    /// The result of a test copy's readiness check.
    Readiness {
        Starting => "starting",
        Ready => "ready",
        Unready => "unready",
        /// The VM has no readiness check.
        Unchecked => "unchecked",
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

states! {
    /// What has made a backup or a snapshot.
    BackupTrigger {
        Manual => "manual",
        Schedule => "schedule",
        Update => "update",
    }
}

impl VolumeOperation {
    /// Returns whether the operation works on a backup target, as opposed to the host's snapshots.
    pub fn uses_target(self) -> bool {
        match self {
            Self::Backup
            | Self::Restore
            | Self::Verify
            | Self::ListBackups
            | Self::Forget
            | Self::Initialize
            | Self::Prune
            | Self::RecordDamage
            | Self::TryBackup
            | Self::BootBackup
            | Self::PlanRestore => true,
            Self::Snapshot
            | Self::Try
            | Self::TrySnapshot
            | Self::Rehearse
            | Self::PlanRollback
            | Self::PlanUndoUpdate
            | Self::ListSnapshots
            | Self::DeleteSnapshot
            | Self::Rollback
            | Self::UndoUpdate
            | Self::VerifyStandby
            | Self::DeleteCopy
            | Self::Reseed
            | Self::PlanReseed
            | Self::PlanRestoreCopy
            | Self::RestoreCopy => false,
        }
    }

    /// Returns whether the operation boots a test copy.
    pub fn is_trial(self) -> bool {
        self.is_interactive() || matches!(self, Self::Rehearse | Self::BootBackup)
    }

    /// Returns whether the operation boots a test copy for a user to work in.
    pub fn is_interactive(self) -> bool {
        matches!(self, Self::Try | Self::TrySnapshot | Self::TryBackup)
    }

    /// Returns whether the job ends unless its command keeps renewing it.
    pub fn needs_renewal(self) -> bool {
        self.is_interactive() || self == Self::Rehearse
    }

    /// Returns whether the operation concerns a whole repository, and so needs no instance.
    pub fn is_of_repository(self) -> bool {
        matches!(self, Self::Initialize | Self::Prune | Self::RecordDamage)
    }

    /// Returns whether the operation only lists backups or snapshots. Its job concerns only its caller.
    pub fn is_listing(self) -> bool {
        matches!(
            self,
            Self::ListBackups
                | Self::ListSnapshots
                | Self::PlanRestore
                | Self::PlanRollback
                | Self::PlanUndoUpdate
                | Self::PlanReseed
                | Self::PlanRestoreCopy
        )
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

    /// Returns the instance whose volumes the job uses or creates.
    pub fn recipient(&self) -> String {
        if self.restore_as.is_empty() { self.instance.clone() } else { format!("{}-0", self.restore_as) }
    }

    /// Returns what the job works on.
    pub fn subject(&self) -> &str {
        if self.instance.is_empty() { "the restic repository" } else { &self.instance }
    }
}

impl TrialStatus {
    pub fn readiness(&self) -> Option<Readiness> {
        Readiness::from_label(&self.readiness)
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

    pub fn operation(&self) -> Option<VolumeOperation> {
        self.spec.as_ref()?.operation()
    }

    pub fn is_listing(&self) -> bool {
        self.operation().is_some_and(VolumeOperation::is_listing)
    }

    pub fn is_scheduled_point(&self) -> bool {
        self.operation() == Some(VolumeOperation::Snapshot) && self.spec.as_ref().is_some_and(|spec| spec.scheduled)
    }

    /// Returns whether the job is among the `earlier` ones, and has since processed data or begun another step.
    pub fn has_advanced(&self, earlier: &[Self]) -> bool {
        let before = earlier.iter().find(|job| job.id == self.id).and_then(|job| job.progress.as_ref());
        let both = before.zip(self.progress.as_ref());
        both.is_some_and(|(before, now)| before.step != now.step || before.done_bytes != now.done_bytes)
    }

    /// Returns the name of the instance in the job's request.
    pub fn instance(&self) -> Option<&str> {
        self.spec.as_ref().map(|spec| spec.instance.as_str())
    }

    /// Returns what the job does, such as `backup of db-0`.
    pub fn title(&self) -> String {
        let spec = self.spec.clone().unwrap_or_default();
        let noun = match spec.operation() {
            _ if self.is_scheduled_point() => "restore point",
            Some(VolumeOperation::Rehearse) => "rehearsal",
            Some(VolumeOperation::BootBackup) => "boot test of a backup",
            Some(operation) if operation.is_interactive() => "test copy",
            _ => &spec.operation,
        };
        let title = format!("{noun} of {}", spec.subject());
        if spec.restore_as.is_empty() { title } else { format!("{title} as {}", spec.recipient()) }
    }
}
