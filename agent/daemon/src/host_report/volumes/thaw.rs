//! Detects a guest whose file systems stay frozen after a backup or snapshot.
//!
//! The result is kept in the run directory, because a restarted agent cannot poll a guest that is paused.

use std::time::{Duration, SystemTime};

use blixard_host::hypervisor::guest_agent::{GuestAgentError, Thaw};
use blixard_host::hypervisor::holds::Holds;
use blixard_host::run_dir::RunDir;
use blixard_model::types::InstanceId;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::error_chain;

/// A job that freezes a running guest has thawed it, or has given up, after this long.
const THAW_TIMEOUT: Duration = Duration::from_secs(90);

fn last_seen(run_dir: &RunDir, id: &InstanceId) -> Thaw {
    run_dir.vm_thaw(id).read().ok().flatten().unwrap_or(Thaw::Confirmed(None))
}

/// Evaluates a poll of the guest agent, given its error and the time of any freeze whose job has not seen the thaw.
pub fn record_poll(run_dir: &RunDir, id: &InstanceId, error: Option<&GuestAgentError>, freeze: Option<SystemTime>) {
    let known = last_seen(run_dir, id);
    let latest = match error {
        None | Some(GuestAgentError::Refused { .. }) => Thaw::Confirmed(freeze),
        Some(GuestAgentError::Frozen(cause)) => Thaw::Failed {
            message: format!("the file systems of {id} are frozen, and the thaw has failed: {}", error_chain(cause)),
        },
        Some(error @ (GuestAgentError::Unreachable(_) | GuestAgentError::Invalid)) => {
            let is_overdue = freeze.is_some_and(|at| at.elapsed().is_ok_and(|age| age >= THAW_TIMEOUT));
            // A paused guest cannot respond, and a backup keeps it frozen on purpose.
            if !is_overdue || known == Thaw::Confirmed(freeze) || Holds::of(run_dir, id).is_paused() {
                return;
            }
            let message = format!("the file systems of {id} may still be frozen after a backup or snapshot: {error}");
            Thaw::Failed { message }
        }
    };
    if latest != known
        && let Err(error) = run_dir.vm_thaw(id).write(&latest)
    {
        tracing::warn!(instance = %id, error = error_chain(&error), "cannot record whether a guest is frozen");
    }
}

pub fn problem(run_dir: &RunDir, id: &InstanceId) -> Option<Problem> {
    let Thaw::Failed { message } = last_seen(run_dir, id) else { return None };
    let hint =
        format!("the host retries the thaw while the guest runs; if this persists, run `blixard vm restart {id}`");
    Some(Problem::new(ProblemCode::ThawFailed, Subject::Instance(&id.to_string()), message, hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_is_a_problem_if_its_thaw_fails_or_stays_unconfirmed() {
        let directory = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(directory.path());
        let id = "db-0".parse().unwrap();
        let timeout = || GuestAgentError::Unreachable(std::io::ErrorKind::TimedOut.into());
        let overdue = Some(SystemTime::now() - THAW_TIMEOUT);
        for (case, is_paused, error, freeze, is_problem) in [
            ("no guest agent", false, Some(timeout()), None, false),
            ("a job has the connection", false, Some(timeout()), Some(SystemTime::now()), false),
            ("a backup has paused the guest", true, Some(timeout()), overdue, false),
            ("the guest agent has died", false, Some(timeout()), overdue, true),
            ("a poll has thawed the guest", false, None, overdue, false),
            ("the marker is left over", false, Some(timeout()), overdue, false),
            ("the thaw fails", false, Some(GuestAgentError::Frozen(timeout().into())), None, true),
            ("the frozen guest is paused", true, Some(timeout()), None, true),
        ] {
            let marker = run_dir.vm_paused(&id);
            if is_paused { marker.write(&()) } else { blixard_host::run_dir::remove(&marker) }.unwrap();
            record_poll(&run_dir, &id, error.as_ref(), freeze);
            assert_eq!(problem(&run_dir, &id).is_some(), is_problem, "{case}");
        }
    }
}
