//! Decides the result of a rehearsal or boot test from the boots of its copies.
//!
//! After a failure, the instance boots as it runs now. That control shows whether the isolation is the cause.

use blixard_host::backup::error::OperationError;
use blixard_host::trial::view::ViewLost;
use blixard_host::trial::{Failure, Report};
use blixard_sys::ErrorText;

use crate::error::{CopyError, JobError};

/// The result of booting a copy. The error is why it has not started, or has ended early.
pub type Boot = Result<Readiness, JobError>;

/// Whether a copy has become ready and stayed so.
#[derive(PartialEq, Eq, Debug)]
pub enum Readiness {
    Ready,
    Failed(Failure),
}

#[derive(PartialEq, Eq, Debug)]
pub enum Verdict {
    Passed,
    Failed(Failure),
    /// The control has this failure, which explains that of the tested copy. The test proves nothing.
    ControlFailed(Failure),
}

/// Returns the result of a boot, if `report` ends it.
pub fn boot_result(report: Report) -> Option<Boot> {
    match report {
        Report::Ready => Some(Ok(Readiness::Ready)),
        Report::Unready(failure) | Report::Exited(failure) => Some(Ok(Readiness::Failed(failure))),
        Report::Unchecked => Some(Err(CopyError::NoCheck.into())),
        _ => None,
    }
}

/// Judges the boot of a new system with the present data.
pub fn of_rehearsal(boot: Boot, boot_control: impl FnOnce() -> Boot) -> Result<Verdict, JobError> {
    let failure = match boot {
        Ok(Readiness::Ready) => return Ok(Verdict::Passed),
        Ok(Readiness::Failed(failure)) => failure,
        Err(error) if error.lacks_volume() => return Ok(failed(ErrorText::of(&error).message)),
        Err(error) => return Err(error),
    };

    match compare(&failure, boot_control()) {
        // A deployment continues without a result, but must not after a failure that may be real.
        Err(JobError::Copy(unconfirmed @ CopyError::NoControl { .. })) => {
            Ok(Verdict::Failed(Failure { reason: unconfirmed.to_string(), ..failure }))
        }
        verdict => verdict,
    }
}

/// Judges the boot of a backup with the current system.
pub fn of_boot_test(boot: Boot, boot_control: impl FnOnce() -> Boot) -> Result<Verdict, JobError> {
    match boot {
        Ok(Readiness::Ready) => Ok(Verdict::Passed),
        Ok(Readiness::Failed(failure)) => compare(&failure, boot_control()),
        Err(JobError::Copy(CopyError::Lost(lost @ ViewLost::Unreadable { .. }))) => Ok(failed(lost.to_string())),
        Err(JobError::Operation(damage @ OperationError::Damaged { .. })) => Ok(failed(ErrorText::of(&damage).message)),
        Err(error) => Err(error),
    }
}

/// Judges `failure` by the boot of its control.
fn compare(failure: &Failure, control: Boot) -> Result<Verdict, JobError> {
    match control {
        Ok(Readiness::Failed(control)) if failure.is_explained_by(&control) => Ok(Verdict::ControlFailed(control)),
        Ok(_) => Ok(Verdict::Failed(failure.clone())),
        Err(error) if error.is_cancellation() => Err(error),
        Err(error) => {
            let cause = ErrorText::of(&error).message;
            Err(CopyError::NoControl { reason: failure.reason.clone(), cause }.into())
        }
    }
}

fn failed(reason: String) -> Verdict {
    Verdict::Failed(Failure { reason, ..Failure::default() })
}

/// Returns whether `error` has ended a boot test, and would end every later one too.
pub const fn is_untestable(error: &JobError) -> bool {
    matches!(error, JobError::Copy(CopyError::ControlFailed(_) | CopyError::NoCheck | CopyError::NotIsolated(_)))
}

/// Returns the error for a system that has `unused` disks, and also `lacking` volumes that are not `excluded`.
pub fn find_rename(unused: &[&String], lacking: &[String], excluded: &[String]) -> Option<CopyError> {
    let old = *unused.first()?;
    let new = lacking.iter().find(|image| !excluded.contains(image))?;
    Some(CopyError::Renamed { old: old.clone(), new: new.clone() })
}

#[cfg(test)]
mod tests;
