//! Parses the exit status that systemd passes to `ExecStopPost=`, and decides whether the instance may start again.

use blixard_model::types::{Exit, Generation, RestartPolicy};
use blixard_model::unit::ExitRecord;

/// The launcher's exit status for a refused start. The unit lists it in `RestartPreventExitStatus=`.
pub const REFUSED: u8 = 79;
/// The launcher's exit status for a start that failed before the runner was executed.
pub const NOT_STARTED: u8 = 78;
/// The shell's exit statuses for a program that is not executable and for one that is not found.
pub const NOT_EXECUTABLE: u8 = 126;
pub const NOT_FOUND: u8 = 127;

/// The names that systemd uses for signals 1 to 31, in order.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

/// Parses `$EXIT_CODE` and `$EXIT_STATUS` (`systemd.exec(5)`). If they are unset, nothing was started.
pub fn parse_exit(code: Option<&str>, status: Option<&str>) -> Exit {
    match (code, status) {
        (Some("exited"), Some(status)) => status.parse().map_or(Exit::NotStarted, Exit::Exited),
        (Some("killed" | "dumped"), Some(signal)) => Exit::Killed(signal_number(signal)),
        _ => Exit::NotStarted,
    }
}

/// Returns whether a fenced VM was killed externally: by the fence, or by systemd because the fence is down.
///
/// The restart policy does not apply then. Both send SIGKILL, whereas a kill that the VM provoked always has a cause.
pub fn is_external_kill(exit: Exit) -> bool {
    exit == Exit::Killed(9)
}

/// Returns a signal's number on x86-64 and arm64, or 0 for an unknown name.
fn signal_number(name: &str) -> i32 {
    let named = (1..).zip(SIGNALS).find(|(_, known)| *known == name).map(|(number, _)| number);
    let from = |base: i32, offset: &str, sign: i32| Some(base + sign * offset.parse::<i32>().unwrap_or(0));
    named
        .or_else(|| name.strip_prefix("RTMIN").and_then(|rest| from(34, rest.trim_start_matches('+'), 1)))
        .or_else(|| name.strip_prefix("RTMAX").and_then(|rest| from(64, rest.trim_start_matches('-'), -1)))
        .or_else(|| name.parse().ok())
        .unwrap_or(0)
}

/// Returns whether the last exit is from this generation and the restart policy forbids another start.
pub fn is_finished(last: Option<&ExitRecord>, generation: Generation, restart: RestartPolicy) -> bool {
    last.is_some_and(|last| last.generation == generation && !restart.restarts_after(&last.exit))
}

/// Returns the record to write after a run, or `None` if the runner never ran and the existing record must be kept.
///
/// The launcher evaluated [`is_finished`] on the same record before refusing, so a runner that itself exits with
/// [`REFUSED`] is still distinguished from a refusal. A failed start may have had an earlier generation: the agent can
/// install the next one before systemd runs `ExecStopPost=`.
pub fn record(
    last: Option<&ExitRecord>,
    generation: Generation,
    restart: RestartPolicy,
    exit: Exit,
) -> Option<ExitRecord> {
    let [refused, failed] = [REFUSED, NOT_STARTED].map(|status| exit == Exit::Exited(status.into()));
    let is_launcher_failure = last.is_some_and(|last| last.exit == Exit::NotStarted) && (refused || failed);
    let is_refusal = refused && is_finished(last, generation, restart);
    (!is_launcher_failure && !is_refusal).then_some(ExitRecord { generation, exit })
}

#[cfg(test)]
mod tests {
    use blixard_model::types::ExitCause;

    use super::*;

    const CURRENT_GENERATION: Generation = Generation(2);

    fn exit_record(generation: u64, exit: Exit) -> ExitRecord {
        ExitRecord { generation: Generation(generation), exit }
    }

    #[test]
    fn systemd_exit_variables_are_parsed() {
        assert_eq!(parse_exit(Some("exited"), Some("3")), Exit::Exited(3));
        assert_eq!(parse_exit(Some("killed"), Some("KILL")), Exit::Killed(9));
        assert_eq!(parse_exit(Some("dumped"), Some("SEGV")), Exit::Killed(11));
        assert_eq!(parse_exit(Some("killed"), Some("SYS")), Exit::Killed(31));
        assert_eq!(parse_exit(Some("killed"), Some("RTMIN+3")), Exit::Killed(37));
        assert_eq!(parse_exit(Some("killed"), Some("RTMAX-1")), Exit::Killed(63));
        assert_eq!(parse_exit(None, None), Exit::NotStarted);
    }

    #[test]
    fn only_sigkill_without_a_cause_is_an_external_kill() {
        let exits = [Exit::Killed(9), Exit::Killed(11), Exit::Exited(0)];
        assert_eq!(exits.map(is_external_kill), [true, false, false]);
        assert!(!is_external_kill(Exit::Cause(ExitCause::OutOfMemory)));
    }

    #[test]
    fn only_an_exit_of_the_current_generation_prevents_a_start() {
        assert!(!is_finished(None, CURRENT_GENERATION, RestartPolicy::Never));
        assert!(!is_finished(Some(&exit_record(1, Exit::Exited(0))), CURRENT_GENERATION, RestartPolicy::Never));
        assert!(is_finished(Some(&exit_record(2, Exit::Killed(9))), CURRENT_GENERATION, RestartPolicy::Never));
        assert!(is_finished(Some(&exit_record(2, Exit::Exited(0))), CURRENT_GENERATION, RestartPolicy::OnFailure));
        assert!(!is_finished(Some(&exit_record(2, Exit::Exited(1))), CURRENT_GENERATION, RestartPolicy::OnFailure));
        assert!(!is_finished(Some(&exit_record(2, Exit::Exited(0))), CURRENT_GENERATION, RestartPolicy::Always));
    }

    #[test]
    fn a_refusal_keeps_the_previous_exit_record() {
        let refused = Exit::Exited(REFUSED.into());
        let last = exit_record(2, Exit::Exited(3));
        assert_eq!(record(Some(&last), CURRENT_GENERATION, RestartPolicy::Never, refused), None);
        let runner_exit = Some(exit_record(2, refused));
        assert_eq!(record(Some(&last), CURRENT_GENERATION, RestartPolicy::Always, refused), runner_exit);
        assert_eq!(record(None, CURRENT_GENERATION, RestartPolicy::Never, refused), runner_exit);
    }

    #[test]
    fn a_launcher_failure_is_not_recorded_as_the_runners_exit() {
        let not_started = exit_record(2, Exit::NotStarted);
        for status in [NOT_STARTED, REFUSED] {
            let failed = Exit::Exited(status.into());
            assert_eq!(record(Some(&not_started), CURRENT_GENERATION, RestartPolicy::Never, failed), None);
            assert_eq!(record(Some(&not_started), Generation(3), RestartPolicy::Never, failed), None);
            assert_eq!(record(None, CURRENT_GENERATION, RestartPolicy::Never, failed), Some(exit_record(2, failed)));
        }
        assert!(
            !is_finished(Some(&not_started), CURRENT_GENERATION, RestartPolicy::Never),
            "a failed start may be retried"
        );
    }
}
