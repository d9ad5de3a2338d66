//! Runs a program to its end, and collects its output.

use std::process::{Command, Output, Stdio};
use std::time::Duration;
use std::{io, mem, thread};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

const READ_BYTES: usize = 8192;
const MAX_OUTPUT_BYTES: usize = 256 << 20;
/// The timeout of a program that normally ends within seconds, which only a hung one reaches.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(600);

/// Which bytes of each output stream are kept. The others are read too, so that the program does not block.
#[derive(Clone, Copy)]
pub enum Keep {
    First(usize),
    Last(usize),
    /// More than 256 MiB is an error, so that a part is never mistaken for the whole.
    All,
}

/// Runs a program with `input`. It is killed at the timeout, or when the future is dropped.
///
/// # Errors
/// Fails if the program cannot be started, or with [`io::ErrorKind::TimedOut`]. No error quotes the command or its input.
pub async fn run(mut command: Command, input: &str, keep: Keep, timeout: Duration) -> io::Result<Output> {
    command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
    // systemd's own programs report their exit status to this socket, where it would be mistaken for the unit's.
    command.env_remove("NOTIFY_SOCKET").stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;

    let stdin = child.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // A program may exit without reading its input, so a failed write is not an error.
            _ = stdin.write_all(input.as_bytes()).await;
        }
        Ok(())
    };
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let read_stdout = read(child.stdout.take().expect("stdout is piped"), keep, &mut stdout);
    let read_stderr = read(child.stderr.take().expect("stderr is piped"), keep, &mut stderr);

    let exchange = async { tokio::try_join!(child.wait(), write, read_stdout, read_stderr) };
    let status = match tokio::time::timeout(timeout, exchange).await {
        Ok(ended) => ended?.0,
        // A program may leave a child behind that keeps the pipes open. Its own exit status still counts.
        Err(_) => child.try_wait()?.ok_or(io::ErrorKind::TimedOut)?,
    };
    Ok(Output { status, stdout, stderr })
}

async fn read(mut stream: impl AsyncRead + Unpin, keep: Keep, kept: &mut Vec<u8>) -> io::Result<()> {
    loop {
        kept.reserve(READ_BYTES);
        if stream.read_buf(kept).await? == 0 {
            return Ok(());
        }
        match keep {
            Keep::First(bytes) => kept.truncate(bytes),
            Keep::Last(bytes) => drop(kept.drain(..kept.len().saturating_sub(bytes))),
            Keep::All if kept.len() > MAX_OUTPUT_BYTES => return Err(io::Error::other("its output is too large")),
            Keep::All => {}
        }
    }
}

/// Runs one of the host's standard tools, such as `ip`, and returns its standard output.
///
/// This is a blocking [`run`] with [`HANG_TIMEOUT`]. It leaves `command` empty.
///
/// # Errors
/// Fails unless the tool succeeds. The error quotes the command and its error output, on one line.
pub fn run_tool(command: &mut Command, input: &str) -> io::Result<String> {
    // A runtime cannot block within another one, which the caller's thread may have.
    thread::scope(|scope| {
        let worker = thread::Builder::new().spawn_scoped(scope, || run_tool_within(command, input, HANG_TIMEOUT))?;
        worker.join().expect("running a program does not panic")
    })
}

/// Like [`run_tool`] with another timeout, for a thread that has no async runtime.
///
/// # Errors
/// See [`run_tool`].
pub fn run_tool_within(command: &mut Command, input: &str, timeout: Duration) -> io::Result<String> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let command = mem::replace(command, Command::new(""));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let output = runtime.and_then(|runtime| runtime.block_on(run(command, input, Keep::All, timeout)));
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("cannot run `{line}`: {error}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
        return Err(io::Error::other(format!("`{line}` failed: {stderr}")));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        shell
    }

    #[tokio::test]
    async fn output_and_time_are_bounded() {
        let input = format!("start{}end", " ".repeat(1 << 20));
        for (keep, expected) in [(Keep::First(5), "start"), (Keep::Last(3), "end"), (Keep::All, &input)] {
            let output = run(shell("cat"), &input, keep, Duration::MAX).await.unwrap();
            assert_eq!(output.stdout, expected.as_bytes());
        }
        let endless = run(shell("exec cat /dev/zero"), "", Keep::Last(1), Duration::from_millis(50)).await;
        assert_eq!(endless.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_tool_with_endless_output_fails_even_within_a_runtime() {
        let error = run_tool(Command::new("cat").arg("/dev/zero"), "").unwrap_err();
        assert_eq!(error.to_string(), "cannot run `cat /dev/zero`: its output is too large");
    }

    #[test]
    fn a_failure_of_a_tool_names_the_command_and_its_output_on_one_line() {
        assert_eq!(run_tool(shell("echo $NOTIFY_SOCKET up").env("NOTIFY_SOCKET", "set"), "").unwrap(), "up\n");
        let error = run_tool(&mut shell("cat >&2; exit 2"), "no\nlink\n").unwrap_err();
        assert_eq!(error.to_string(), "`sh -c cat >&2; exit 2` failed: no link");
        let error = run_tool(&mut Command::new("/nowhere/ip"), "").unwrap_err();
        assert!(error.to_string().starts_with("cannot run `/nowhere/ip`: No such file"), "{error}");
    }
}
