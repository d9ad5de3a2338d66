//! Decides the result of a rehearsal or boot test from the boots of its copies.
//!
//! The instance also boots as it runs now. That control shows whether the isolation is the cause of a failure.

use std::collections::BTreeSet;

use blixard_host::backup::error::OperationError;
use blixard_host::trial::view::ViewLost;
use blixard_host::trial::{SandboxReport, TrialFailure};
use blixard_sys::ErrorText;

use crate::error::{JobError, TestCopyError};

/// The result of booting a copy. The error is why it has not started, or has ended early.
pub type Boot = Result<TrialReadiness, JobError>;

/// Whether a copy has become ready and stayed so.
#[derive(PartialEq, Eq, Debug)]
pub enum TrialReadiness {
    /// These units are broken nevertheless.
    Ready(BTreeSet<String>),
    Failed(TrialFailure),
}

#[derive(PartialEq, Eq, Debug)]
pub enum TrialVerdict {
    Passed,
    Failed(TrialFailure),
    /// The control fails in the same way as the tested copy, whose failure this is. The test proves nothing.
    ControlFailed(TrialFailure),
}

/// Returns the result of a boot, if `report` ends it.
pub fn boot_result(report: SandboxReport) -> Option<Boot> {
    match report {
        SandboxReport::Ready => Some(Ok(TrialReadiness::Ready(BTreeSet::new()))),
        SandboxReport::ReadyDespite(broken) => Some(Ok(TrialReadiness::Ready(broken))),
        SandboxReport::Unready(failure) | SandboxReport::Exited(failure) => Some(Ok(TrialReadiness::Failed(failure))),
        SandboxReport::Unchecked => Some(Err(TestCopyError::NoCheck.into())),
        _ => None,
    }
}

/// Returns the units that kept a boot from being ready, or were broken although it was.
pub fn broken_units(boot: &Boot) -> BTreeSet<String> {
    match boot {
        Ok(TrialReadiness::Ready(broken)) => broken.clone(),
        Ok(TrialReadiness::Failed(failure)) => failure.units.iter().cloned().collect(),
        Err(_) => BTreeSet::new(),
    }
}

/// Judges a new system whose volumes could not be verified.
pub fn of_missing_volume(error: JobError) -> Result<TrialVerdict, JobError> {
    if error.lacks_volume() { Ok(failed(ErrorText::of(&error).message)) } else { Err(error) }
}

/// Judges the boot of a new system with the present data.
pub fn of_rehearsal(boot: Boot, control: Boot) -> Result<TrialVerdict, JobError> {
    let TrialReadiness::Failed(failure) = boot? else { return Ok(TrialVerdict::Passed) };

    match compare(&failure, control) {
        // A deployment continues without a result, but must not after a failure that may be real.
        Err(JobError::Copy(unconfirmed @ TestCopyError::NoControl { .. })) => {
            Ok(TrialVerdict::Failed(TrialFailure { reason: unconfirmed.to_string(), ..failure }))
        }
        verdict => verdict,
    }
}

/// Judges a backup with the current system. Each function boots a copy, whose boot the given units do not end early. The
/// control boots only after a failure.
pub fn of_boot_test(
    mut boot_backup: impl FnMut(BTreeSet<String>) -> Boot,
    boot_control: impl FnOnce(BTreeSet<String>) -> Boot,
) -> Result<TrialVerdict, JobError> {
    let mut boot = boot_backup(BTreeSet::new());
    let mut control = None;
    if matches!(boot, Ok(TrialReadiness::Failed(_))) {
        let suspects = broken_units(&boot);
        control = Some(boot_control(suspects.clone()));

        // The guest becomes ready without these units, so they may have ended the boot of a good backup.
        if let Some(Ok(TrialReadiness::Ready(broken))) = &control
            && !suspects.is_empty()
            && suspects.is_subset(broken)
        {
            boot = boot_backup(broken.clone());
        }
    }

    match (boot, control) {
        (Ok(TrialReadiness::Failed(failure)), Some(control)) => compare(&failure, control),
        (Ok(_), _) => Ok(TrialVerdict::Passed),
        (Err(JobError::Copy(TestCopyError::Lost(lost @ ViewLost::Unreadable { .. }))), _) => {
            Ok(failed(lost.to_string()))
        }
        (Err(JobError::Operation(damage @ OperationError::Damaged { .. })), _) => {
            Ok(failed(ErrorText::of(&damage).message))
        }
        (Err(error), _) => Err(error),
    }
}

/// Judges `failure` by the boot of its control.
fn compare(failure: &TrialFailure, control: Boot) -> Result<TrialVerdict, JobError> {
    match control {
        Ok(TrialReadiness::Failed(control)) if failure.is_explained_by(&control) => {
            Ok(TrialVerdict::ControlFailed(failure.clone()))
        }
        Ok(_) => Ok(TrialVerdict::Failed(failure.clone())),
        Err(error) if error.is_cancellation() => Err(error),
        Err(error) => {
            let cause = ErrorText::of(&error).message;
            Err(TestCopyError::NoControl { reason: failure.reason.clone(), cause }.into())
        }
    }
}

fn failed(reason: String) -> TrialVerdict {
    TrialVerdict::Failed(TrialFailure { reason, ..TrialFailure::default() })
}

/// Returns whether `error` has ended a boot test, and would end every later one too.
pub const fn is_untestable(error: &JobError) -> bool {
    matches!(
        error,
        JobError::Copy(TestCopyError::ControlFailed(_) | TestCopyError::NoCheck | TestCopyError::NotIsolated(_))
    )
}

/// Returns the error for a system that has `unused` disks, and also `lacking` volumes that are not `excluded`.
pub fn find_rename(unused: &[&String], lacking: &[String], excluded: &[String]) -> Option<TestCopyError> {
    let old = *unused.first()?;
    let new = lacking.iter().find(|image| !excluded.contains(image))?;
    Some(TestCopyError::Renamed { old: old.clone(), new: new.clone() })
}

#[cfg(test)]
mod tests;
