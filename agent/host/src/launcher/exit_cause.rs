//! Determines why a run exited, from the exit status, the OOM killer, any stop request and the console.

use blixard_model::types::{Exit, ExitCause, InstanceId};

use super::{env_var, exit};
use crate::console::monitor::ObservedExit;
use crate::console::service;
use crate::memory_events::MemoryEvents;
use crate::run_dir::{self, RunDir, RunFiles};

/// The exit status of a shell whose child got SIGKILL.
const CHILD_KILLED: i32 = 128 + 9;

#[derive(Clone, Copy, Default)]
struct Evidence {
    /// systemd's result is `oom-kill`. systemd then stops the other processes too, so any exit status is possible.
    oom_result: bool,
    /// The OOM killer has killed a process of the unit.
    oom_kill: bool,
    stop: Option<ExitCause>,
    console: Option<ObservedExit>,
}

/// Returns how the run of `unit` exited, and deletes the evidence. Called from `ExecStopPost=`.
pub fn take(run_dir: &RunDir, unit: &str, files: &RunFiles) -> Exit {
    let exit = exit::parse_exit(env_var("EXIT_CODE").as_deref(), env_var("EXIT_STATUS").as_deref());
    // After a kill, such as by the fence, no process may linger in the unit, and the console adds no information.
    if matches!(exit, Exit::Exited(_)) {
        service::drain(run_dir, unit);
    }
    let evidence = Evidence {
        oom_result: env_var("SERVICE_RESULT").is_some_and(|result| result == "oom-kill"),
        oom_kill: MemoryEvents::of_own_unit().has_oom_kill,
        stop: run_dir::read(&files.stop()).unwrap_or_default(),
        console: run_dir::read(&files.console()).unwrap_or_default(),
    };
    // The next start also removes these files, and reports an error if it cannot.
    let _ = run_dir::remove(&files.stop()).and(run_dir::remove(&files.console()));
    cause(exit, evidence).map_or(exit, Exit::Cause)
}

/// Returns `exit`, or a kill if it only looks like a shutdown because a forced stop has let QEMU close its disks.
pub fn unless_powered_off(run_dir: &RunDir, id: &InstanceId, exit: Exit) -> Exit {
    let is_clean = matches!(exit, Exit::Exited(0) | Exit::Cause(ExitCause::Shutdown));
    if is_clean && run_dir.vm_powered_off(id).exists() { Exit::Killed(9) } else { exit }
}

fn cause(exit: Exit, evidence: Evidence) -> Option<ExitCause> {
    let Evidence { oom_result, oom_kill, stop, console } = evidence;
    if oom_result || (oom_kill && matches!(exit, Exit::Killed(9) | Exit::Exited(CHILD_KILLED))) {
        return Some(ExitCause::OutOfMemory);
    }
    if stop.is_some_and(|stop| stop != ExitCause::Shutdown) {
        return stop;
    }

    let explains_exit = |verdict: &ObservedExit| match exit {
        Exit::Exited(status) => status == 0 || verdict.cause == ExitCause::KernelPanic,
        _ => verdict.killed,
    };
    match console.filter(explains_exit).map(|verdict| verdict.cause) {
        // A shutdown may be requested with Ctrl-Alt-Del, which a guest handles as a reboot.
        Some(ExitCause::Reboot) if stop.is_some() => stop,
        None if exit.is_success() => stop,
        seen => seen,
    }
}

#[cfg(test)]
mod tests {
    use ExitCause::{KernelPanic, NoShutdownRequest, OutOfMemory, Reboot, Shutdown, StopTimeout};

    use super::*;

    #[test]
    fn a_forced_stop_is_not_recorded_as_a_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let id: InstanceId = "db-0".parse().unwrap();
        let exits = [Exit::Exited(0), Exit::Cause(Shutdown), Exit::Cause(OutOfMemory)];
        assert_eq!(exits.map(|exit| unless_powered_off(&run_dir, &id, exit)), exits);
        run_dir.vm_powered_off(&id).write(&()).unwrap();
        let recorded = exits.map(|exit| unless_powered_off(&run_dir, &id, exit));
        assert_eq!(recorded, [Exit::Killed(9), Exit::Killed(9), Exit::Cause(OutOfMemory)]);
    }

    #[test]
    fn an_exit_gets_a_cause_only_from_evidence_that_explains_it() {
        let none = Evidence::default();
        let observed = |cause, killed| Evidence { console: Some(ObservedExit { cause, killed }), ..none };
        let stopped = |stop, evidence| Evidence { stop: Some(stop), ..evidence };
        let zero = Exit::Exited(0);
        let killed = Exit::Killed(9);
        for (line, (exit, evidence, expected)) in [
            (zero, none, None),
            (killed, none, None),
            (zero, observed(KernelPanic, false), Some(KernelPanic)),
            (zero, observed(Reboot, false), Some(Reboot)),
            (Exit::Exited(1), observed(Shutdown, false), None),
            (killed, observed(KernelPanic, false), None),
            (killed, observed(Shutdown, true), Some(Shutdown)),
            (zero, stopped(Shutdown, none), Some(Shutdown)),
            (zero, stopped(Shutdown, observed(Reboot, false)), Some(Shutdown)),
            (zero, stopped(Shutdown, observed(KernelPanic, false)), Some(KernelPanic)),
            (killed, stopped(Shutdown, none), None),
            (zero, stopped(StopTimeout, none), Some(StopTimeout)),
            (zero, stopped(NoShutdownRequest, none), Some(NoShutdownRequest)),
            (zero, Evidence { oom_result: true, ..none }, Some(OutOfMemory)),
            (killed, Evidence { oom_kill: true, ..none }, Some(OutOfMemory)),
            (Exit::Exited(3), Evidence { oom_kill: true, ..none }, None),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(cause(exit, evidence), expected, "row {line}");
        }
    }
}
