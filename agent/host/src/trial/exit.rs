//! Tells a failure of a copy's system from an exit of its runner that proves nothing.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use blixard_model::types::ExitCause;

use super::isolation;
use super::protocol::{SandboxReport, Symptom, TrialFailure};

/// What is known about the exit of a runner.
#[derive(Default)]
pub struct RunnerExit {
    pub status: ExitStatus,
    /// What the guest's kernel has announced.
    pub cause: Option<ExitCause>,
    /// Whether the OOM killer has acted at the unit's own memory limit.
    pub has_exceeded_memory_limit: bool,
    /// The last lines of the console, and of the runner's standard error.
    pub console: Vec<String>,
    pub messages: Vec<String>,
}

impl RunnerExit {
    pub fn into_report(self) -> SandboxReport {
        let Self { status, cause, has_exceeded_memory_limit, console, messages } = self;
        let last_message = messages.last().map_or("", String::as_str);
        if status.code() == Some(isolation::REFUSED.into()) {
            return SandboxReport::Aborted(format!("it cannot be isolated: {last_message}"));
        }
        if status.code() == Some(isolation::MISSING_FILE.into()) {
            return SandboxReport::Aborted(unmet_need(last_message));
        }

        if has_exceeded_memory_limit {
            let reason = "it has run out of memory: its hypervisor needs more than the VM declares".to_owned();
            return SandboxReport::Exited(TrialFailure {
                reason,
                symptom: Symptom::OutOfMemory,
                log: console,
                ..<_>::default()
            });
        }
        if status.signal() == Some(libc::SIGKILL) {
            return SandboxReport::Aborted(
                "its hypervisor was killed, probably because the host ran out of memory".to_owned(),
            );
        }
        // QEMU handles SIGTERM, and exits with 0 as if the guest had powered off.
        if let Some(message) = messages.iter().find(|message| message.contains("terminating on signal")) {
            return SandboxReport::Aborted(format!("its hypervisor was stopped: {message}"));
        }

        let detail = if status.success() { String::new() } else { last_message.to_owned() };
        let (reason, log) = if status.success() {
            ("the guest has powered off, rebooted or crashed".to_owned(), console)
        } else {
            (format!("its runner has ended with {status}"), [console, messages].concat())
        };
        let symptom = Symptom::Exit { status: status.into_raw(), cause };
        SandboxReport::Exited(TrialFailure { reason, symptom, detail, units: Vec::new(), log })
    }
}

/// Returns the message for a file of the host that a copy lacks.
pub fn unmet_need(cause: &str) -> String {
    format!(
        "{cause}\nhint: a file that the same switch installs does not exist yet; deploy it first, and the VM afterwards"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit(wait_status: i32) -> RunnerExit {
        RunnerExit {
            status: ExitStatus::from_raw(wait_status),
            console: vec!["panic".to_owned()],
            messages: vec!["a".to_owned(), "b".to_owned()],
            ..RunnerExit::default()
        }
    }

    #[test]
    fn a_refused_or_killed_hypervisor_is_no_failure_of_the_guest() {
        assert_eq!(exit(79 << 8).into_report(), SandboxReport::Aborted("it cannot be isolated: b".to_owned()));
        assert_eq!(exit(80 << 8).into_report(), SandboxReport::Aborted(unmet_need("b")));
        assert!(matches!(exit(libc::SIGKILL).into_report(), SandboxReport::Aborted(_)));

        let messages = vec!["qemu-system-x86_64: terminating on signal 15 from pid 812 (earlyoom)".to_owned()];
        assert!(matches!(RunnerExit { messages, ..exit(0) }.into_report(), SandboxReport::Aborted(_)));
    }

    #[test]
    fn any_other_exit_is_a_failure_with_its_log() {
        assert!(matches!(exit(0).into_report(), SandboxReport::Exited(TrialFailure { log, .. }) if log == ["panic"]));
        assert!(
            matches!(exit(1 << 8).into_report(), SandboxReport::Exited(TrialFailure { log, .. }) if log == ["panic", "a", "b"])
        );

        let at_limit = RunnerExit { has_exceeded_memory_limit: true, ..exit(libc::SIGKILL) };
        assert!(matches!(
            at_limit.into_report(),
            SandboxReport::Exited(TrialFailure { symptom: Symptom::OutOfMemory, .. })
        ));
    }
}
