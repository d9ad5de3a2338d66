use blixard_host::backup::error::OperationError;
use blixard_host::volumes::progress::Cancelled;

use super::*;
use crate::error::TestCopyError;

fn running(operation: VolumeOperation) -> JobRecord {
    JobRecord::new("alpha", &JobId::random(), proto::VolumeJobSpec::new(operation, &"db-0"), JobState::Running)
}

fn finished(mut record: JobRecord, result: Result<JobOutcome, JobError>) -> proto::VolumeJob {
    record_result(&mut record, result);
    record.job
}

fn cancelled() -> JobError {
    OperationError::from(Cancelled).into()
}

/// Returns the message of a job that has ended with `error` after `request`.
fn stopped(error: JobError, request: Option<StopRequest>) -> Result<String, String> {
    explain_cancellation(Err(error), request).map(|outcome| outcome.message).map_err(|error| error.to_string())
}

#[test]
fn a_stop_request_decides_the_result_of_the_job_that_it_has_cancelled() {
    for (request, expected) in [
        (Some(StopRequest::Done), Ok("the copy was deleted".to_owned())),
        (Some(StopRequest::Abort("web-0 needs the memory".to_owned())), Err("web-0 needs the memory".to_owned())),
        (Some(StopRequest::Cancel), Err(cancelled().to_string())),
        (None, Err(cancelled().to_string())),
    ] {
        assert_eq!(stopped(cancelled(), request), expected);
    }
}

#[test]
fn a_stop_request_hides_no_other_error() {
    for request in [StopRequest::Done, StopRequest::Abort("web-0 needs the memory".to_owned())] {
        assert_eq!(stopped(JobError::Killed, Some(request)), Err(JobError::Killed.to_string()));
    }
}

#[test]
fn a_damaged_backup_fails_a_verification_but_not_a_listing() {
    for (operation, damage, expected) in [
        (VolumeOperation::Verify, "", JobState::Succeeded),
        (VolumeOperation::Verify, "data.img is truncated", JobState::Failed),
        (VolumeOperation::ListBackups, "data.img is truncated", JobState::Succeeded),
    ] {
        let backup = proto::VolumeBackup { damage: damage.to_owned(), ..<_>::default() };
        let outcome = JobOutcome { backups: vec![proto::VolumeBackup::default(), backup], ..JobOutcome::default() };
        assert_eq!(finished(running(operation), Ok(outcome)).state(), Some(expected), "{operation}: {damage}");
    }
}

#[test]
fn a_backup_that_was_handed_over_is_cancelled_and_names_its_successor() {
    let successor = proto::VolumeJobRef { host: "beta".to_owned(), id: "0123abcd".to_owned(), wait_ms: 0 };
    let error = JobError::HandedOver { instance: "db-0".parse().unwrap(), job: successor.clone() };

    let job = finished(running(VolumeOperation::Backup), Err(error));
    assert_eq!((job.state(), job.successor), (Some(JobState::Cancelled), Some(successor)));
}

#[test]
fn only_a_working_copy_of_a_user_is_cancelled_when_it_must_give_way() {
    let disk_full = || JobError::from(TestCopyError::DiskFull);
    let working = proto::TrialStatus { is_running: true, ..<_>::default() };
    let exited = proto::TrialStatus::default();
    for (operation, status, error, expected) in [
        (VolumeOperation::Try, Some(&working), disk_full(), JobState::Cancelled),
        (VolumeOperation::TryBackup, Some(&working), disk_full(), JobState::Cancelled),
        (VolumeOperation::Try, Some(&working), JobError::Killed, JobState::Failed),
        (VolumeOperation::Try, Some(&exited), disk_full(), JobState::Failed),
        (VolumeOperation::Try, None, disk_full(), JobState::Failed),
        (VolumeOperation::Rehearse, Some(&working), disk_full(), JobState::Failed),
        (VolumeOperation::BootBackup, Some(&working), disk_full(), JobState::Failed),
    ] {
        let job = finished(JobRecord { trial_status: status.cloned(), ..running(operation) }, Err(error));
        assert_eq!(job.state(), Some(expected), "{operation}, {status:?}: {}", job.message);
    }
}
