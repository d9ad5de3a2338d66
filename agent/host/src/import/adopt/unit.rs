//! Stops the old VM's unit, and starts it again unless the adoption completes.
//!
//! A small supervisor process does both, so the VM also returns if this process is killed.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::AdoptError;
use crate::process::output_within;

/// Timeout for the state of a unit. A stop or start has the unit's own timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Stops the unit `$1` and prints the result. If its input ends without a line, it starts the unit if `$2` is `true`.
const SUPERVISOR: &str = r#"trap '' HUP INT TERM PIPE
systemctl --quiet stop "$1" >&2 && echo stopped || echo failed
read -r _ || [ "$2" != true ] || exec systemctl --quiet start "$1" >&2"#;

/// A unit that is stopped until this is dropped.
#[derive(Debug)]
pub struct StoppedUnit {
    unit: String,
    pub was_active: bool,
    supervisor: Child,
}

impl StoppedUnit {
    /// # Errors
    /// `Systemctl`, `Unit`.
    pub fn stop(unit: &str) -> Result<Self, AdoptError> {
        let was_active = is_active(unit)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SUPERVISOR, "blixard-adopt", unit, &was_active.to_string()]);
        // In its own process group, it does not receive the terminal's signals.
        let supervisor = command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn();
        let mut stopped =
            Self { unit: unit.to_owned(), was_active, supervisor: supervisor.map_err(AdoptError::Systemctl)? };
        let output = stopped.supervisor.stdout.take().expect("the output is a pipe");
        let mut result = String::new();
        BufReader::new(output).read_line(&mut result).map_err(AdoptError::Systemctl)?;
        if result == "stopped\n" { Ok(stopped) } else { Err(stopped.error("stop")) }
    }

    /// Checks that nothing has started the unit in the meantime.
    ///
    /// # Errors
    /// `Systemctl`, `Restarted`.
    pub fn ensure_stopped(&self) -> Result<(), AdoptError> {
        if is_active(&self.unit)? { Err(AdoptError::Restarted(self.unit.clone())) } else { Ok(()) }
    }

    /// Starts the unit again if it was active.
    ///
    /// # Errors
    /// `Systemctl`, `Unit`.
    pub fn restore(mut self) -> Result<(), AdoptError> {
        let status = self.supervisor.wait().map_err(AdoptError::Systemctl)?;
        if status.success() { Ok(()) } else { Err(self.error("start")) }
    }

    /// Leaves the unit stopped.
    pub fn keep_stopped(mut self) {
        // This fails only if the supervisor is gone, which leaves the unit stopped too.
        _ = self.supervisor.stdin.as_mut().map(|input| input.write_all(b"\n"));
    }

    fn error(&self, subcommand: &'static str) -> AdoptError {
        AdoptError::Unit { unit: self.unit.clone(), subcommand }
    }
}

impl Drop for StoppedUnit {
    fn drop(&mut self) {
        // Waiting closes the supervisor's input first.
        _ = self.supervisor.wait();
    }
}

/// Returns whether a unit is running, starting or about to be restarted.
fn is_active(unit: &str) -> Result<bool, AdoptError> {
    let mut command = Command::new("systemctl");
    command.args(["is-active", unit]).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = output_within(&mut command, QUERY_TIMEOUT).map_err(AdoptError::Systemctl)?;
    match output.stdout.trim_ascii() {
        b"" => Err(AdoptError::Systemctl(io::Error::other(String::from_utf8_lossy(output.stderr.trim_ascii())))),
        state => Ok(output.status.success() || state == b"activating"),
    }
}
