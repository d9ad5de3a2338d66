//! Runs the host's standard programs, such as `ip` and `systemctl`, for the launcher.

use std::io;
use std::process::{Command, Stdio};

/// A program that could not be started, or that failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot run `{line}`")]
    Spawn { line: String, source: io::Error },
    #[error("`{line}` failed: {stderr}")]
    Failed { line: String, stderr: String },
}

/// Runs a program from the unit's `PATH` and waits for it to exit.
pub(super) fn run(program: &str, arguments: &[&str]) -> Result<(), CommandError> {
    let line = || format!("{program} {}", arguments.join(" "));
    // systemd's own programs report their exit status to this socket, where it would be mistaken for the VM's.
    let output = Command::new(program).args(arguments).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output();
    let output = output.map_err(|source| CommandError::Spawn { line: line(), source })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(CommandError::Failed { line: line(), stderr })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_the_command_and_its_output_on_one_line() {
        run("true", &[]).unwrap();
        let error = run("sh", &["-c", "printf 'no\\nlink\\n' >&2; exit 2"]).unwrap_err().to_string();
        assert!(error.starts_with("`sh -c ") && error.ends_with("failed: no link"), "{error}");
        assert!(matches!(run("/nowhere/ip", &[]), Err(CommandError::Spawn { .. })));
    }
}
