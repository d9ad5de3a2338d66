use blixard_host::trial::isolation::Obstacle;
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::progress::Cancelled;

use super::*;

/// A verdict, or the message of the error that leaves a test without one.
type Judged = Result<TrialVerdict, String>;

/// Judges a rehearsal. Without a `control`, any would do.
fn rehearsal(boot: Boot, control: Option<Boot>) -> Judged {
    of_rehearsal(boot, control.unwrap_or_else(|| Err(TestCopyError::NoCheck.into()))).map_err(|error| error.to_string())
}

/// Judges a boot test. Without a `control`, none may be booted.
fn boot_test(boot: Boot, control: Option<Boot>) -> Judged {
    let mut boot = Some(boot);
    of_boot_test(|_| boot.take().expect("one boot is enough"), |_| control.expect("no control is needed"))
        .map_err(|error| error.to_string())
}

const BOTH: [fn(Boot, Option<Boot>) -> Judged; 2] = [rehearsal, boot_test];

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

fn ready(broken: &[&str]) -> TrialReadiness {
    TrialReadiness::Ready(strings(broken).into_iter().collect())
}

/// Returns the failure of the tested copy.
fn unready(units: &[&str]) -> TrialFailure {
    TrialFailure {
        reason: "the copy is not ready".to_owned(),
        units: strings(units),
        log: strings(&["copy's log"]),
        ..<_>::default()
    }
}

fn unready_control(units: &[&str]) -> TrialFailure {
    TrialFailure {
        reason: "the control is not ready".to_owned(),
        units: strings(units),
        log: strings(&["control's log"]),
        ..<_>::default()
    }
}

fn cancelled() -> JobError {
    OperationError::from(Cancelled).into()
}

fn renamed() -> JobError {
    TestCopyError::Renamed { old: "old.img".to_owned(), new: "new.img".to_owned() }.into()
}

fn unreadable() -> JobError {
    TestCopyError::Lost(ViewLost::Unreadable { image: "data.img".to_owned(), cause: "I/O error".to_owned() }).into()
}

fn damaged() -> JobError {
    OperationError::Damaged { name: "monday".to_owned(), reason: "data.img is truncated".to_owned() }.into()
}

/// Returns errors that say nothing about a system or its data.
fn interruptions() -> Vec<JobError> {
    vec![
        cancelled(),
        TestCopyError::DiskFull.into(),
        TestCopyError::NoVolumes.into(),
        TestCopyError::Lost(ViewLost::Preempted).into(),
        TestCopyError::Lost(ViewLost::Stopped).into(),
        JobError::Aborted("its hypervisor was killed".to_owned()),
    ]
}

#[test]
fn a_boot_ends_when_its_guest_is_ready_is_unready_or_exits() {
    let result = |report| boot_result(report).map(Result::unwrap);
    assert_eq!(result(SandboxReport::Ready), Some(ready(&[])));
    assert_eq!(result(SandboxReport::Unready(unready(&["db"]))), Some(TrialReadiness::Failed(unready(&["db"]))));
    assert_eq!(result(SandboxReport::Exited(unready(&[]))), Some(TrialReadiness::Failed(unready(&[]))));
    for report in [
        SandboxReport::Started { has_network: true },
        SandboxReport::Listening,
        SandboxReport::Waiting("refused".to_owned()),
    ] {
        assert_eq!(result(report), None);
    }
}

#[test]
fn a_guest_without_a_readiness_check_neither_passes_nor_fails() {
    assert!(matches!(boot_result(SandboxReport::Unchecked), Some(Err(JobError::Copy(TestCopyError::NoCheck)))));
}

#[test]
fn a_ready_copy_passes_without_a_control() {
    for judge in BOTH {
        assert_eq!(judge(Ok(ready(&[])), None), Ok(TrialVerdict::Passed));
    }
}

#[test]
fn a_failure_counts_if_the_control_is_ready() {
    for judge in BOTH {
        for failure in [unready(&[]), unready(&["db"])] {
            assert_eq!(
                judge(Ok(TrialReadiness::Failed(failure.clone())), Some(Ok(ready(&[])))),
                Ok(TrialVerdict::Failed(failure))
            );
        }
    }
}

#[test]
fn a_failure_counts_if_the_control_has_another() {
    for judge in BOTH {
        for (failure, control) in [
            (unready(&["db"]), unready_control(&[])),
            (unready(&[]), unready_control(&["acme"])),
            (unready(&["db"]), unready_control(&["acme"])),
            (unready(&["acme", "db"]), unready_control(&["acme"])),
        ] {
            assert_eq!(
                judge(Ok(TrialReadiness::Failed(failure.clone())), Some(Ok(TrialReadiness::Failed(control)))),
                Ok(TrialVerdict::Failed(failure))
            );
        }
    }
}

#[test]
fn a_failure_proves_nothing_if_the_control_has_it_too_and_keeps_its_own_log() {
    for judge in BOTH {
        for (failure, control) in [
            (unready(&["acme"]), unready_control(&["acme"])),
            (unready(&["acme"]), unready_control(&["acme", "ntp"])),
            (unready(&[]), unready_control(&[])),
        ] {
            assert_eq!(
                judge(Ok(TrialReadiness::Failed(failure.clone())), Some(Ok(TrialReadiness::Failed(control)))),
                Ok(TrialVerdict::ControlFailed(failure))
            );
        }
    }
}

#[test]
fn a_backup_boots_again_if_its_broken_units_do_not_keep_the_control_from_being_ready() {
    let boot_backup = |excused: BTreeSet<String>| {
        Ok(if excused.contains("acme") { ready(&["acme"]) } else { TrialReadiness::Failed(unready(&["acme"])) })
    };
    assert_eq!(of_boot_test(boot_backup, |excused| Ok(TrialReadiness::Ready(excused))).unwrap(), TrialVerdict::Passed);
    assert_eq!(of_boot_test(boot_backup, |_| Ok(ready(&[]))).unwrap(), TrialVerdict::Failed(unready(&["acme"])));
}

#[test]
fn a_control_that_cannot_boot_fails_a_rehearsal_but_leaves_a_backup_untested() {
    let boot = || Ok(TrialReadiness::Failed(unready(&["db"])));
    let control = || Some(Err(TestCopyError::NoVolumes.into()));
    let reason = "the copy is not ready; the control has no result: its volumes are not on this host".to_owned();

    assert_eq!(boot_test(boot(), control()), Err(reason.clone()));
    assert_eq!(rehearsal(boot(), control()), Ok(TrialVerdict::Failed(TrialFailure { reason, ..unready(&["db"]) })));
}

#[test]
fn a_cancellation_during_the_control_leaves_no_verdict() {
    for judge in BOTH {
        assert_eq!(
            judge(Ok(TrialReadiness::Failed(unready(&["db"]))), Some(Err(cancelled()))),
            Err(cancelled().to_string())
        );
    }
}

#[test]
fn an_interrupted_copy_leaves_no_verdict() {
    for judge in BOTH {
        for error in interruptions() {
            let message = error.to_string();
            assert_eq!(judge(Err(error), None), Err(message));
        }
    }
}

#[test]
fn a_system_that_would_not_find_a_volume_fails_its_rehearsal_without_a_control() {
    let missing = VolumesError::Missing {
        instance: "db-0".to_owned(),
        what: "data.img is missing".to_owned(),
        path: "/v".into(),
    };
    for (error, reason) in [
        (renamed(), r#"its volume "new.img" would start without data, which may be in the unused "old.img""#),
        (missing.into(), "db-0 is waiting for its volumes: data.img is missing in /v"),
    ] {
        assert_eq!(of_missing_volume(error).unwrap(), failed(reason.to_owned()));
    }
    of_missing_volume(cancelled()).unwrap_err();
}

#[test]
fn a_backup_that_the_system_would_not_use_is_not_tested() {
    for error in [renamed(), TestCopyError::UnusedBackup.into()] {
        let message = error.to_string();
        assert_eq!(boot_test(Err(error), None), Err(message));
    }
}

#[test]
fn a_backup_that_cannot_be_read_fails_without_a_control_and_needs_a_verification() {
    for (error, reason) in
        [(unreadable(), "cannot read data.img: I/O error"), (damaged(), "monday is damaged: data.img is truncated")]
    {
        assert!(error.is_damaged_backup(), "{error}");
        assert_eq!(boot_test(Err(error), None), Ok(failed(reason.to_owned())));
    }
    assert!(!interruptions().iter().any(JobError::is_damaged_backup));
}

#[test]
fn unreadable_present_data_is_blamed_on_neither_the_new_system_nor_the_backup() {
    assert_eq!(rehearsal(Err(unreadable()), None), Err(unreadable().to_string()));
    assert!(boot_test(Ok(TrialReadiness::Failed(unready(&["db"]))), Some(Err(unreadable()))).is_err());
}

#[test]
fn only_a_lasting_obstacle_makes_backups_untestable() {
    for lasting in [TestCopyError::ControlFailed(String::new()), TestCopyError::NoCheck, Obstacle::HugePages.into()] {
        let error = JobError::from(lasting);
        assert!(is_untestable(&error), "{error}");
    }
    for error in interruptions().into_iter().chain([TestCopyError::Failed(String::new()).into()]) {
        assert!(!is_untestable(&error), "{error}");
    }
}

#[test]
fn a_rename_is_an_unused_disk_together_with_a_new_volume_that_is_not_excluded() {
    let rename = |unused: &[&str], lacking: &[&str], excluded: &[&str]| {
        let unused = strings(unused);
        let found = find_rename(&Vec::from_iter(&unused), &strings(lacking), &strings(excluded));
        found.map(|error| error.to_string())
    };
    let expected = Some(renamed().to_string());

    assert_eq!(rename(&["old.img"], &["new.img"], &[]), expected);
    assert_eq!(rename(&["old.img"], &["cache.img", "new.img"], &["cache.img"]), expected);
    assert_eq!(rename(&["old.img"], &["cache.img"], &["cache.img"]), None);
    assert_eq!(rename(&["old.img"], &[], &[]), None, "a volume was removed");
    assert_eq!(rename(&[], &["new.img"], &[]), None, "a volume was added");
}
