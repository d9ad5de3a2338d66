//! Writes to standard output, which may be a closed pipe.

use std::io::Write as _;
use std::ops::ControlFlow;
use std::process::ExitCode;

use super::terminal::sanitise;
use crate::error::{CliError, CliResult};

pub fn print(text: &str) -> CliResult {
    write_out(text).map(|_| ExitCode::SUCCESS)
}

/// Writes `text` with its control characters escaped. Returns `Break` if the reader has closed the pipe.
pub fn write_out(text: &str) -> Result<ControlFlow<()>, CliError> {
    write_verbatim(sanitise(text).as_bytes())
}

/// Like [`write_out`], without escaping. Only for a program's output on its way to a file or pipe.
pub fn write_verbatim(bytes: &[u8]) -> Result<ControlFlow<()>, CliError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(ControlFlow::Break(())),
        Err(error) => Err(CliError::Print(error)),
        Ok(()) => Ok(ControlFlow::Continue(())),
    }
}
