//! Runs commands in a guest through qemu-guest-agent, and calls that agent from async code.

use std::path::Path;
use std::time::{Duration, Instant};

use super::exec::{ExecError, MAX_OUTPUT_BYTES, TIMED_OUT, TIMEOUT_MARGIN, last_line};
use crate::hypervisor::guest_agent::{CommandExit, GuestAgent, GuestAgentError, is_freezing};
use crate::shell::quoted;

/// Timeout for each response. A blocking call cannot be cancelled, so this also delays the agent's shutdown.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Connects to the guest agent of the VM in `directory`, and makes `requests`. The connection then closes, because QEMU
/// serves one client at a time.
///
/// # Errors
/// The guest refuses or does not respond.
pub async fn call<T: Send + 'static>(
    directory: &Path,
    requests: impl FnOnce(&mut GuestAgent) -> Result<T, GuestAgentError> + Send + 'static,
) -> Result<T, GuestAgentError> {
    let directory = directory.to_owned();
    let call = move || requests(&mut GuestAgent::connect(&directory, RESPONSE_TIMEOUT)?);
    tokio::task::spawn_blocking(call).await.map_err(std::io::Error::other)?
}

/// Runs a shell command, which the guest stops after `timeout`. A guest whose agent a freeze occupies gets more time, because
/// a backup must not fail a liveness check. Returns the end of the command's standard error.
pub(super) async fn run(directory: &Path, command: &str, timeout: Duration) -> Result<String, ExecError> {
    loop {
        let result = run_once(directory, command, timeout).await;
        if !matches!(result, Err(ExecError::Unreachable(_) | ExecError::TimedOut(_))) {
            return result;
        }
        let directory = directory.to_owned();
        if !tokio::task::spawn_blocking(move || is_freezing(&directory)).await.unwrap_or(false) {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `true` requires only a response, so it also works in a guest that has no shell or forbids commands.
async fn run_once(directory: &Path, command: &str, timeout: Duration) -> Result<String, ExecError> {
    if command == "true" {
        return call(directory, |_| Ok(String::new())).await.map_err(to_exec_error);
    }
    let script = bounded(command, timeout);
    let pid = call(directory, move |agent| agent.start_command(&script)).await.map_err(to_exec_error)?;
    let deadline = Instant::now() + timeout + TIMEOUT_MARGIN;
    while Instant::now() < deadline {
        match call(directory, move |agent| agent.command_exit(pid)).await {
            Ok(Some(CommandExit { status: 0, stderr })) => return Ok(String::from_utf8_lossy_owned(stderr)),
            Ok(Some(CommandExit { status: TIMED_OUT, .. })) => break,
            Ok(Some(CommandExit { status, stderr })) => {
                return Err(ExecError::Failed { status, line: last_line(&stderr) });
            }
            // A backup may have the connection.
            Ok(None) | Err(GuestAgentError::Unreachable(_) | GuestAgentError::Frozen(_)) => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(to_exec_error(error)),
        }
    }
    Err(ExecError::TimedOut(timeout))
}

/// Wraps a command so that the guest limits its time, and sends only the end of its standard error.
fn bounded(command: &str, timeout: Duration) -> String {
    format!(
        "text=$(timeout {} sh -c {} 2>&1 >/dev/null); status=$?; printf %s \"$text\" | tail -c {MAX_OUTPUT_BYTES} >&2; exit $status",
        timeout.as_secs(),
        quoted(command)
    )
}

fn to_exec_error(error: GuestAgentError) -> ExecError {
    match error {
        GuestAgentError::Unreachable(_) => ExecError::Unreachable(error.to_string()),
        GuestAgentError::Frozen(cause) => to_exec_error(*cause),
        GuestAgentError::Refused { command, is_disabled: true, .. } => ExecError::Forbidden(command),
        GuestAgentError::Invalid | GuestAgentError::Refused { .. } => ExecError::GuestAgent(error),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::hypervisor::guest_agent::FREEZE_MARKER;
    use crate::hypervisor::guest_agent::tests::FakeGuest;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_command_reports_its_status_and_true_needs_no_command() {
        let guest = FakeGuest::start();
        guest.respond(
            "guest-exec-status",
            json!({ "return": { "exited": true, "exitcode": 3, "err-data": "YQpuG28K" } }),
        );
        let failure = run(guest.directory(), "false", TIMEOUT).await.unwrap_err();
        assert_eq!(failure.to_string(), "exit status 3: n o");
        guest.respond("guest-exec", json!({ "error": { "class": "GenericError", "desc": "no shell" } }));
        let refusal = run(guest.directory(), "false", TIMEOUT).await.unwrap_err();
        assert_eq!(refusal.to_string(), "qemu-guest-agent rejected guest-exec: no shell");
        guest.respond("guest-exec", json!({ "error": { "class": "CommandNotFound", "desc": "disabled" } }));
        assert!(matches!(run(guest.directory(), "false", TIMEOUT).await, Err(ExecError::Forbidden("guest-exec"))));
        run(guest.directory(), "true", TIMEOUT).await.unwrap();
        let absent = run(&guest.directory().join("other"), "true", TIMEOUT).await;
        assert!(matches!(absent, Err(ExecError::Unreachable(_))));
    }

    #[tokio::test]
    async fn a_check_waits_for_a_freeze_until_its_marker_expires() {
        let directory = tempfile::tempdir().unwrap();
        let marker = std::fs::File::create(directory.path().join(FREEZE_MARKER)).unwrap();
        let mut check = std::pin::pin!(run(directory.path(), "true", TIMEOUT));
        assert!(tokio::time::timeout(2 * POLL_INTERVAL, &mut check).await.is_err());
        marker.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(matches!(check.await, Err(ExecError::Unreachable(_))));
    }

    #[test]
    fn the_wrapper_keeps_the_status_and_the_end_of_standard_error() {
        let script = bounded("seq 99999; seq 99999 >&2; exit 3", TIMEOUT);
        let ran = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!((ran.status.code(), ran.stdout.len(), ran.stderr.len()), (Some(3), 0, MAX_OUTPUT_BYTES));
        assert_eq!(last_line(&ran.stderr), "99999");
    }
}
