//! A running `restic` command, which can be cancelled while it waits for a slow repository.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::sockopt::set_socket_send_buffer_size;
use rustix::process::{Pid, Signal, kill_process};

use super::error::{ResticError, says_missing};
use crate::backup::error::OperationError;
use crate::volumes::progress::VolumeProgress;

/// The interval at which a transfer that makes no progress checks for cancellation.
const STALL_INTERVAL: Duration = Duration::from_millis(200);
const SEND_BUFFER_BYTES: usize = 4 << 20;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long an interrupted restic may take to remove its lock.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a short command may keep failing. restic itself would retry each request for 15 minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum length of the error output that a message includes.
const MAX_MESSAGE_BYTES: usize = 600;
/// Maximum size of a listing, which has about 1 KiB per snapshot.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;

/// Which of restic's standard streams carries data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DataStream {
    Input,
    Output,
}

/// Dropping this interrupts restic, unless it has exited.
pub(super) struct Process<'a> {
    command: &'static str,
    child: Child,
    data: UnixStream,
    errors: File,
    progress: &'a VolumeProgress,
    /// The time from which a retry counts as a failure.
    retry_deadline: Option<Instant>,
}

impl<'a> Process<'a> {
    /// Starts `restic`, whose subcommand is `command`.
    ///
    /// restic takes the end of its input for the end of the file, and would save a truncated image if this process
    /// were killed. So the input is a socket with one unread byte on this side. Linux resets such a connection when
    /// it is closed, and restic then fails with a read error, and saves at most an empty snapshot. Only [`Self::wait`] ends
    /// the input normally.
    pub(super) fn spawn(
        command: &'static str,
        mut restic: Command,
        stream: DataStream,
        progress: &'a VolumeProgress,
    ) -> Result<Self, ResticError> {
        let spawn = || -> io::Result<Self> {
            let (data, mut theirs) = UnixStream::pair()?;
            data.set_read_timeout(Some(STALL_INTERVAL))?;
            data.set_write_timeout(Some(STALL_INTERVAL))?;
            // The kernel may grant less, which only costs more context switches.
            set_socket_send_buffer_size(&data, SEND_BUFFER_BYTES)?;
            let errors = File::from(memfd_create("restic-errors", MemfdFlags::CLOEXEC)?);
            if stream == DataStream::Input {
                theirs.write_all(b"?")?;
                restic.stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
            } else {
                restic.stdin(Stdio::null()).stdout(OwnedFd::from(theirs));
            }
            let child = restic.stderr(errors.try_clone()?).env_remove("NOTIFY_SOCKET").spawn()?;
            // The command holds restic's end of the socket, which would keep it open after restic has exited.
            drop(restic);
            Ok(Self { command, child, data, errors, progress, retry_deadline: None })
        };
        spawn().map_err(ResticError::Spawn)
    }

    /// Makes the command fail if restic is still retrying a request after [`RETRY_TIMEOUT`].
    pub(super) fn limit_retries(mut self) -> Self {
        self.retry_deadline = Some(Instant::now() + RETRY_TIMEOUT);
        self
    }

    /// Reads all output, and waits for restic to succeed.
    pub(super) fn output(&mut self) -> Result<Vec<u8>, OperationError> {
        let mut output = Vec::new();
        let read = Read::by_ref(self).take(MAX_OUTPUT_BYTES).read_to_end(&mut output);
        self.progress.check()?;
        match read {
            Ok(length) if (length as u64) < MAX_OUTPUT_BYTES => self.wait().map(|()| output),
            Ok(_) => {
                Err(ResticError::Failed { command: self.command, message: "its output is too large".to_owned() }.into())
            }
            Err(error) => Err(ResticError::of(self.command, error.to_string()).into()),
        }
    }

    /// Ends the input, and waits for restic to succeed.
    pub(super) fn wait(&mut self) -> Result<(), OperationError> {
        // This fails if restic has exited, which its status explains.
        _ = self.data.shutdown(Shutdown::Write);
        loop {
            match self.child.try_wait().map_err(ResticError::Spawn)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(self.failure(&status.to_string()).into()),
                None => self.progress.check()?,
            }
            self.watch_retries().map_err(|error| ResticError::of(self.command, error.to_string()))?;
            thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// Returns the end of restic's errors and warnings as one line of plain text, if it has printed any.
    pub(super) fn complaint(&self) -> Option<String> {
        let lines: Vec<_> = self.last_errors().lines().map(message_of).collect();
        Some(one_line(&lines.join(" "))).filter(|message| !message.is_empty())
    }

    /// Stops restic after a write to it has failed, and returns its explanation.
    pub(super) fn abort(mut self, error: &io::Error) -> ResticError {
        self.interrupt();
        self.failure(&error.to_string())
    }

    fn failure(&self, otherwise: &str) -> ResticError {
        ResticError::of(self.command, self.complaint().unwrap_or_else(|| otherwise.to_owned()))
    }

    fn last_errors(&self) -> String {
        let mut bytes = [0; MAX_MESSAGE_BYTES];
        let start = self.errors.metadata().map_or(0, |file| file.len()).saturating_sub(MAX_MESSAGE_BYTES as u64);
        let length = self.errors.read_at(&mut bytes, start).unwrap_or_default();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    }

    /// Shows the error of a request that restic is retrying. Fails with it once it is of no use to wait.
    fn watch_retries(&self) -> io::Result<()> {
        let errors = self.last_errors();
        let retry = errors.lines().next_back().filter(|line| line.contains("retrying after")).map(one_line);
        match retry {
            Some(retry) if self.retry_deadline.is_some_and(|at| at <= Instant::now() || says_missing(&retry)) => {
                Err(io::Error::other(retry))
            }
            retry => {
                self.progress.set_detail(retry.map_or_default(|retry| format!("restic: {retry}")));
                Ok(())
            }
        }
    }

    fn interrupt(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        _ = kill_process(Pid::from_child(&self.child), Signal::INT);
        let deadline = Instant::now() + INTERRUPT_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        _ = self.child.kill().and_then(|()| self.child.wait());
    }

    /// Repeats a transfer that times out, until it makes progress or the operation is cancelled.
    fn transfer(&mut self, mut attempt: impl FnMut(&mut UnixStream) -> io::Result<usize>) -> io::Result<usize> {
        loop {
            match attempt(&mut self.data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.progress.check().map_err(io::Error::other)?;
                    self.watch_retries()?;
                }
                done => return done,
            }
        }
    }
}

impl Read for Process<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transfer(|data| data.read(buffer))
    }
}

impl Write for Process<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.transfer(|data| data.write(buffer))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Process<'_> {
    fn drop(&mut self) {
        self.interrupt();
        self.progress.set_detail(String::new());
    }
}

/// With `--json`, restic prints its last error as an object.
fn message_of(line: &str) -> String {
    let object = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    object["message"].as_str().unwrap_or(line).to_owned()
}

fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ").split_whitespace().collect::<Vec<_>>().join(" ")
}
