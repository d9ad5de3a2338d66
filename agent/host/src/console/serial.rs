//! One VM's serial console. Output goes to the journal and all attached viewers; their input goes to the guest.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, OutputModes, tcgetattr, tcsetattr};

/// Amount of recent output that is replayed to a new viewer: more than one screen.
const RECENT: usize = 16 << 10;
/// Maximum output that is queued for a slow viewer.
const UNREAD: usize = 256 << 10;
/// More than the kernel buffers for a terminal. Bounds a drain while another process is still writing.
const MAX_BUFFERED: usize = 256 << 10;
/// Maximum number of concurrent viewers.
const VIEWERS: usize = 16;
const LEFT_OUT: &[u8] = b"\r\n[output was left out: it came faster than it was read]\r\n";
/// Maximum length of a journal line, equal to journald's limit. Longer lines are split.
const LINE: usize = 48 << 10;
/// Maximum number of journal lines per interval, equal to journald's rate limit for a unit.
const LINES: u32 = 10_000;
const INTERVAL: Duration = Duration::from_secs(30);

/// Opens a pty, and returns its master (for the service) and slave (for the runner). The pty is in raw mode, because
/// the guest has its own terminal driver.
pub fn terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let served = openpt(flags)?;
    grantpt(&served)?;
    unlockpt(&served)?;
    let runners = ioctl_tiocgptpeer(&served, flags)?;
    let mut modes = tcgetattr(&runners)?;
    modes.make_raw();
    modes.output_modes = OutputModes::empty();
    tcsetattr(&runners, OptionalActions::Now, &modes)?;
    Ok((served, runners))
}

/// Multiplexes a pty between its viewers and the journal.
pub struct Console {
    terminal: OwnedFd,
    viewers: Vec<Viewer>,
    recent: VecDeque<u8>,
    /// Input that the guest has not read yet.
    typed: VecDeque<u8>,
    /// The incomplete line that is buffered for the journal.
    line: Vec<u8>,
    budget: Budget,
}

struct Viewer {
    stream: UnixStream,
    unread: VecDeque<u8>,
    /// Whether the viewer may still send input.
    types: bool,
}

impl Console {
    pub fn new(terminal: OwnedFd) -> io::Result<Self> {
        ioctl_fionbio(&terminal, true)?;
        let (viewers, recent, typed) = (Vec::new(), VecDeque::new(), VecDeque::new());
        Ok(Self { terminal, viewers, recent, typed, line: Vec::new(), budget: Budget::new(Instant::now()) })
    }

    /// Attaches a viewer, with the input that it has already sent. Returns false if the viewer limit is reached.
    pub fn show_to(&mut self, stream: UnixStream, typed: &[u8]) -> bool {
        let has_room = self.viewers.len() < VIEWERS;
        if has_room {
            self.typed.extend(typed);
            self.viewers.push(Viewer { stream, unread: self.recent.clone(), types: true });
        }
        has_room
    }

    /// Returns the descriptors to poll, in the order in which [`Self::handle_events`] expects their events.
    pub fn waits_for(&self) -> impl Iterator<Item = PollFd<'_>> {
        let when = |wanted: bool, flag| if wanted { flag } else { PollFlags::empty() };
        let terminal = PollFd::new(&self.terminal, PollFlags::IN | when(!self.typed.is_empty(), PollFlags::OUT));
        let viewers = self.viewers.iter().map(move |viewer| {
            // Backpressure: read no more input until the guest has consumed the pending input.
            let reads = when(viewer.types && self.typed.is_empty(), PollFlags::IN);
            PollFd::new(&viewer.stream, reads | when(!viewer.unread.is_empty(), PollFlags::OUT))
        });
        std::iter::once(terminal).chain(viewers)
    }

    /// Handles poll events. Passes all output to `scan`, and each complete line to `log`, subject to the rate limit.
    /// Returns whether the hypervisor still has the terminal open.
    pub fn attend(&mut self, news: &[PollFlags], scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) -> bool {
        let (terminal, viewers) = news.split_first().expect("the terminal is always waited for");
        let goes_on = terminal.difference(PollFlags::OUT).is_empty() || self.read(scan, log).is_some();
        let (mut viewers, typed) = (viewers.iter(), &mut self.typed);
        self.viewers.retain_mut(|viewer| {
            // A viewer that attached after the poll has no events yet.
            let is = viewers.next().copied().unwrap_or(PollFlags::empty());
            !is.intersects(PollFlags::HUP | PollFlags::ERR)
                && (!is.contains(PollFlags::IN) || viewer.read(typed))
                && viewer.write()
        });
        self.type_in();
        goes_on
    }

    /// Reads all that the terminal has buffered.
    pub fn drain(&mut self, scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) {
        let mut left = MAX_BUFFERED;
        while let Some(length @ 1..) = self.read(scan, log).filter(|_| left > 0) {
            left = left.saturating_sub(length);
        }
    }

    /// Reads once, so that no console starves the others. Returns the number of bytes, or `None` at end of file.
    fn read(&mut self, scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) -> Option<usize> {
        let mut buffer = [0; 4096];
        match rustix::io::read(&self.terminal, &mut buffer) {
            Ok(length @ 1..) => {
                self.show(&buffer[..length]);
                scan(&buffer[..length]);
                self.log(&buffer[..length], log);
                Some(length)
            }
            Err(Errno::AGAIN | Errno::INTR) => Some(0),
            Ok(0) | Err(_) => {
                let rest = std::mem::take(&mut self.line);
                self.budget.log(&rest, log);
                self.budget.renew(log);
                None
            }
        }
    }

    fn show(&mut self, output: &[u8]) {
        self.recent.extend(output);
        if self.recent.len() > RECENT {
            self.recent.drain(..self.recent.len() - RECENT);
        }
        for viewer in &mut self.viewers {
            if viewer.unread.len() + output.len() > UNREAD {
                viewer.unread.clear();
                viewer.unread.extend(LEFT_OUT);
            }
            viewer.unread.extend(output);
        }
    }

    fn log(&mut self, output: &[u8], log: &mut impl FnMut(&[u8])) {
        for piece in output.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") || self.line.len() >= LINE {
                self.budget.log(&self.line, log);
                self.line.clear();
            }
        }
    }

    /// Writes as much pending input as the terminal accepts.
    fn type_in(&mut self) {
        while !self.typed.is_empty() {
            match rustix::io::write(&self.terminal, self.typed.as_slices().0) {
                Ok(length) => drop(self.typed.drain(..length)),
                // The terminal is full, or closed, which the next read detects.
                Err(_) => return,
            }
        }
    }
}

impl Viewer {
    /// Returns whether the viewer is still connected.
    fn read(&mut self, typed: &mut VecDeque<u8>) -> bool {
        let mut buffer = [0; 1024];
        match self.stream.read(&mut buffer) {
            // The viewer has closed its sending side, but may still read.
            Ok(0) => self.types = false,
            Ok(length) => typed.extend(&buffer[..length]),
            Err(error) => return is_transient(&error),
        }
        true
    }

    /// Returns whether the viewer is still connected.
    fn write(&mut self) -> bool {
        while !self.unread.is_empty() {
            match self.stream.write(self.unread.as_slices().0) {
                Ok(length) => drop(self.unread.drain(..length)),
                Err(error) => return is_transient(&error),
            }
        }
        true
    }
}

/// Limits a guest's journal lines, so that a noisy guest does not crowd out the others.
struct Budget {
    since: Instant,
    lines: u32,
}

impl Budget {
    fn new(since: Instant) -> Self {
        Self { since, lines: 0 }
    }

    /// Logs a non-empty line unless the rate limit is exceeded.
    fn log(&mut self, line: &[u8], log: &mut impl FnMut(&[u8])) {
        let line = line.trim_ascii_end();
        if line.is_empty() {
            return;
        }
        if self.since.elapsed() >= INTERVAL {
            self.renew(log);
        }
        self.lines = self.lines.saturating_add(1);
        if self.lines <= LINES {
            log(line);
        }
    }

    /// Logs how many lines were dropped, and begins a new interval.
    fn renew(&mut self, log: &mut impl FnMut(&[u8])) {
        let left_out = self.lines.saturating_sub(LINES);
        if left_out > 0 {
            log(format!("[{left_out} lines of this console were left out: there were too many]").as_bytes());
        }
        *self = Self::new(Instant::now());
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
