//! The process that copies a task's output to its [recording](crate::task_output), and to the journal or the console.
//!
//! The command stays the unit's main process, so that systemd sees its exit status. The recorder is not its child,
//! because a command may wait for all its children. It ignores SIGTERM and exits when the last writer has gone, so the
//! recording is complete before systemd considers the unit stopped.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Uid, WaitOptions, waitpid};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_name};

use crate::console::serial;
use crate::task_output::service::Recording;
use crate::task_output::{MAX_FRAME_BYTES, OutputStream, RecordingEnd};

/// Maximum output of one stream that is copied to the journal per interval. journald reads more than it keeps, and
/// would slow the task down.
const JOURNAL_BURST_BYTES: usize = 1 << 20;
const JOURNAL_INTERVAL: Duration = Duration::from_secs(30);
const JOURNAL_NOTICE: &[u8] = b"\n[output is left out of the journal for up to 30 s: see `blixard task logs`]\n";

/// The command's standard output and standard error.
pub struct CommandOutputs {
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

struct Source {
    stream: OutputStream,
    input: File,
    /// The journal, or the console of a microVM.
    copy: File,
    /// The start of the current interval and the output since then; `None` for a console, which has its own limit.
    burst: Option<(Instant, usize)>,
}

impl Source {
    fn new(stream: OutputStream, input: OwnedFd, console: Option<OwnedFd>) -> io::Result<Self> {
        let burst = console.is_none().then(|| (Instant::now(), 0));
        let copy = console.map_or_else(|| io::stderr().as_fd().try_clone_to_owned(), Ok)?;
        Ok(Self { stream, input: input.into(), copy: copy.into(), burst })
    }

    fn copy(&mut self, data: &[u8]) -> io::Result<()> {
        let Some((start, bytes)) = &mut self.burst else { return self.copy.write_all(data) };
        if start.elapsed() >= JOURNAL_INTERVAL {
            *start = Instant::now();
            *bytes = 0;
        }
        if *bytes > JOURNAL_BURST_BYTES {
            return Ok(());
        }
        *bytes += data.len();
        self.copy.write_all(if *bytes > JOURNAL_BURST_BYTES { JOURNAL_NOTICE } else { data })
    }
}

/// Starts the recorder. With a `console`, standard output is a terminal, and is copied there instead of to the journal.
///
/// The calling process must be single-threaded.
pub fn start(recording: Option<Recording>, console: Option<OwnedFd>, user: Uid) -> io::Result<CommandOutputs> {
    let pipe = || io::pipe().map(|(reader, writer)| (OwnedFd::from(reader), OwnedFd::from(writer)));
    let (from_stdout, stdout) = if console.is_some() { serial::open_pty() } else { pipe() }?;
    let (from_stderr, stderr) = pipe()?;
    let sources = vec![
        Source::new(OutputStream::Stdout, from_stdout, console)?,
        Source::new(OutputStream::Stderr, from_stderr, None)?,
    ];

    // Only the owner of a pipe can open it again, as `> /dev/stdout` does.
    for output in [&stdout, &stderr] {
        rustix::fs::fchown(output, Some(user), None)?;
    }
    let outputs = CommandOutputs { stdout, stderr };

    if let Some(child) = fork()? {
        let status = waitpid(Some(child), WaitOptions::empty())?.and_then(|(_, status)| status.exit_status());
        return if status == Some(0) { Ok(outputs) } else { Err(io::Error::other("cannot fork the recorder")) };
    }

    // This is the child. If it kept the writing ends open, the recorder would never see the end of the output.
    drop(outputs);
    #[allow(unsafe_code, reason = "ignoring a signal installs no handler")]
    unsafe {
        libc::signal(libc::SIGTERM, libc::SIG_IGN);
    }

    // The recorder stays root so that the task cannot signal it, but needs no capability. Its name appears in the
    // journal, where it must differ from the agent's. Neither is a reason to lose the output.
    let none = CapabilitySet::empty();
    let _ = set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none });
    let _ = set_name(c"task-output");

    // The second fork orphans the recorder, so that it is not a child of the command.
    let forked = fork();
    if matches!(forked, Ok(None)) {
        record(sources, recording);
    }
    std::process::exit(forked.is_err().into())
}

/// Returns the child's ID in the parent, and `None` in the child.
fn fork() -> io::Result<Option<Pid>> {
    #[allow(unsafe_code, reason = "the launcher is single-threaded, so the child may run any code")]
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        pid => Ok(Pid::from_raw(pid)),
    }
}

/// Copies the sources until all are closed.
fn record(mut sources: Vec<Source>, mut recording: Option<Recording>) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    let mut end = RecordingEnd::Complete;

    while !sources.is_empty() {
        let mut polled: Vec<_> = sources.iter().map(|source| PollFd::new(&source.input, PollFlags::IN)).collect();
        if poll(&mut polled, None).is_err_and(|error| error != Errno::INTR) {
            return;
        }
        let ready: Vec<_> = polled.iter().map(|file| !file.revents().is_empty()).collect();

        let mut ready = ready.into_iter();
        sources.retain_mut(|source| {
            if ready.next() != Some(true) {
                return true;
            }
            match source.input.read(&mut buffer) {
                Ok(length @ 1..) => {
                    if let Some(recording) = &mut recording {
                        recording.append(source.stream, now_micros(), &buffer[..length]);
                    }
                    // The recording continues without the journal.
                    let _ = source.copy(&buffer[..length]);
                    true
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => true,
                // A terminal reports its end as EIO.
                Err(error) if Errno::from_io_error(&error) != Some(Errno::IO) => {
                    end = RecordingEnd::Interrupted;
                    false
                }
                Ok(0) | Err(_) => false,
            }
        });
    }

    if let Some(recording) = recording {
        recording.end(end);
    }
}

fn now_micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
}
