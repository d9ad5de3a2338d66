//! Process exits and restart policies.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Whether an instance that exits is restarted on the same node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    #[default]
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    /// Returns whether the instance is restarted after `exit`. Every policy retries a start that failed.
    pub fn restarts_after(self, exit: &Exit) -> bool {
        if *exit == Exit::NotStarted {
            return true;
        }
        match self {
            Self::Always => true,
            Self::OnFailure => !exit.is_success(),
            Self::Never => false,
        }
    }
}

/// How a process exited, following systemd (`EXIT_CODE` and `EXIT_STATUS` in `systemd.exec(5)`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Exit {
    /// The process exited with this status.
    Exited(i32),
    /// The process was killed by this signal.
    Killed(i32),
    /// The process never started. The reason is in the host's journal.
    NotStarted,
    /// The host went down while the process was running.
    HostRestarted,
    /// A user cancelled the task.
    Cancelled,
    /// The task exceeded its timeout.
    TimedOut,
    /// The previous run was still active.
    Skipped,
    /// The host knows more than the exit status says. Reported from feature level 7 on.
    Cause(ExitCause),
}

/// Why a guest stopped. The exit status of a hypervisor does not say: QEMU exits with 0 after a shutdown, a reboot, a
/// kernel panic and SIGTERM alike.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExitCause {
    Shutdown,
    Reboot,
    KernelPanic,
    /// The guest reset without a kernel message, as after a watchdog timeout or a triple fault.
    Reset,
    /// The host's OOM killer killed it.
    OutOfMemory,
    StartTimeout,
    StopTimeout,
    /// It was killed because the hypervisor could not pass a shutdown request to the guest.
    NoShutdownRequest,
    /// The guest of a task stopped before its job recorded an exit status.
    JobIncomplete,
    /// It was killed because it kept failing its liveness check.
    LivenessCheck,
}

impl ExitCause {
    /// Returns whether the host killed the guest in order to stop it.
    pub const fn is_forced_stop(self) -> bool {
        matches!(self, Self::StopTimeout | Self::NoShutdownRequest)
    }
}

impl Exit {
    pub fn is_success(&self) -> bool {
        self.without_cause() == Self::Exited(0)
    }

    pub const fn cause(self) -> Option<ExitCause> {
        if let Self::Cause(cause) = self { Some(cause) } else { None }
    }

    /// Returns the closest exit that releases before feature level 7 can read. Restart policies treat both alike.
    #[must_use]
    pub const fn without_cause(self) -> Self {
        use ExitCause as Cause;
        match self {
            Self::Cause(Cause::Shutdown | Cause::Reboot) => Self::Exited(0),
            Self::Cause(Cause::KernelPanic | Cause::Reset | Cause::JobIncomplete) => Self::Exited(1),
            Self::Cause(
                Cause::OutOfMemory
                | Cause::StartTimeout
                | Cause::StopTimeout
                | Cause::NoShutdownRequest
                | Cause::LivenessCheck,
            ) => Self::Killed(9),
            exit => exit,
        }
    }

    /// Returns a stable name for scripts.
    pub const fn code(self) -> &'static str {
        match self {
            Self::Exited(_) => "exited",
            Self::Killed(_) => "killed",
            Self::NotStarted => "not-started",
            Self::HostRestarted => "host-restarted",
            Self::Cancelled => "cancelled",
            Self::TimedOut => "timed-out",
            Self::Skipped => "skipped",
            Self::Cause(ExitCause::Shutdown) => "shutdown",
            Self::Cause(ExitCause::Reboot) => "reboot",
            Self::Cause(ExitCause::KernelPanic) => "kernel-panic",
            Self::Cause(ExitCause::Reset) => "reset",
            Self::Cause(ExitCause::OutOfMemory) => "out-of-memory",
            Self::Cause(ExitCause::StartTimeout) => "start-timeout",
            Self::Cause(ExitCause::StopTimeout) => "stop-timeout",
            Self::Cause(ExitCause::NoShutdownRequest) => "no-shutdown-request",
            Self::Cause(ExitCause::JobIncomplete) => "job-incomplete",
            Self::Cause(ExitCause::LivenessCheck) => "liveness-check",
        }
    }
}

impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Shutdown => "clean shutdown",
            Self::Reboot => "guest reboot",
            Self::KernelPanic => "kernel panic",
            Self::Reset => "unexpected guest reset",
            Self::OutOfMemory => "out of memory",
            Self::StartTimeout => "killed after the start timeout",
            Self::StopTimeout => "killed after the stop timeout",
            Self::NoShutdownRequest => "killed because no shutdown request could be sent",
            Self::JobIncomplete => "guest stopped before its job finished",
            Self::LivenessCheck => "killed after a failed liveness check",
        })
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(status) => write!(f, "exit status {status}"),
            Self::Killed(signal) => write!(f, "killed by signal {signal}"),
            Self::NotStarted => write!(f, "could not be started"),
            Self::HostRestarted => write!(f, "the host restarted"),
            Self::Cancelled => write!(f, "cancelled by a user"),
            Self::TimedOut => write!(f, "timed out"),
            Self::Skipped => write!(f, "the previous run was still in progress"),
            Self::Cause(cause) => cause.fmt(f),
        }
    }
}
