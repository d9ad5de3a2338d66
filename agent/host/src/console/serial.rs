//! One VM's serial console. Output goes to the journal and all attached viewers; their input goes to the guest.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, OutputModes, tcgetattr, tcsetattr};

use super::rate_limit::JournalRateLimiter;

/// Amount of recent output that is replayed to a new viewer: more than one screen.
const SCROLLBACK_BYTES: usize = 16 << 10;
/// Maximum output that is queued for a slow viewer.
const MAX_UNREAD_BYTES: usize = 256 << 10;
/// More than the kernel buffers for a terminal. Bounds a drain while another process is still writing.
const MAX_DRAIN_BYTES: usize = 256 << 10;
/// Maximum number of concurrent viewers.
pub const MAX_VIEWERS: usize = 16;
const OVERFLOW_NOTICE: &[u8] = b"\r\n[output was left out: the viewer read too slowly]\r\n";
/// Maximum length of a journal line, equal to journald's limit. Longer lines are split.
const MAX_LINE_BYTES: usize = 48 << 10;

/// Opens a pty, and returns its master (for the service) and slave (for the runner). The pty is in raw mode, because
/// the guest has its own terminal driver.
pub fn open_pty() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    grantpt(&master)?;
    unlockpt(&master)?;
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    let mut modes = tcgetattr(&slave)?;
    modes.make_raw();
    modes.output_modes = OutputModes::empty();
    tcsetattr(&slave, OptionalActions::Now, &modes)?;
    Ok((master, slave))
}

/// Multiplexes a pty between its viewers and the journal.
pub struct SerialConsole {
    terminal: OwnedFd,
    viewers: Vec<Viewer>,
    scrollback: VecDeque<u8>,
    /// Input that the guest has not read yet.
    input: VecDeque<u8>,
    /// The incomplete line that is buffered for the journal.
    line: Vec<u8>,
    rate_limiter: JournalRateLimiter,
}

struct Viewer {
    stream: UnixStream,
    unread: VecDeque<u8>,
    /// Whether the viewer may still send input.
    is_input_open: bool,
}

impl SerialConsole {
    pub fn new(terminal: OwnedFd, settled_at: Instant) -> io::Result<Self> {
        ioctl_fionbio(&terminal, true)?;
        Ok(Self {
            terminal,
            viewers: Vec::new(),
            scrollback: VecDeque::new(),
            input: VecDeque::new(),
            line: Vec::new(),
            rate_limiter: JournalRateLimiter::new(settled_at),
        })
    }

    /// See [`JournalRateLimiter::settled_at`].
    pub fn settled_at(&self) -> Instant {
        self.rate_limiter.settled_at()
    }

    /// Returns whether the viewer limit is reached.
    pub fn is_full(&self) -> bool {
        self.viewers.len() >= MAX_VIEWERS
    }

    /// Attaches a viewer, with the input that it has already sent. The caller checks [`Self::is_full`] first.
    pub fn attach(&mut self, stream: UnixStream, input: &[u8]) {
        self.input.extend(input);
        self.viewers.push(Viewer { stream, unread: self.scrollback.clone(), is_input_open: true });
    }

    /// Returns the descriptors to poll, in the order in which [`Self::handle_events`] expects their events.
    pub fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let when = |wanted: bool, flag| if wanted { flag } else { PollFlags::empty() };
        let terminal = PollFd::new(&self.terminal, PollFlags::IN | when(!self.input.is_empty(), PollFlags::OUT));
        let viewers = self.viewers.iter().map(move |viewer| {
            // Backpressure: read no more input until the guest has consumed the pending input.
            let reads = when(viewer.is_input_open && self.input.is_empty(), PollFlags::IN);
            PollFd::new(&viewer.stream, reads | when(!viewer.unread.is_empty(), PollFlags::OUT))
        });
        std::iter::once(terminal).chain(viewers)
    }

    /// Handles poll events. Passes all output to `scan`, and each complete line to `log`, subject to the rate limit.
    /// Returns whether the hypervisor still has the terminal open.
    pub fn handle_events(
        &mut self,
        events: &[PollFlags],
        scan: &mut impl FnMut(&[u8]),
        log: &mut impl FnMut(&[u8]),
    ) -> bool {
        let (terminal, viewers) = events.split_first().expect("the terminal is always polled");
        let is_open = terminal.difference(PollFlags::OUT).is_empty() || self.read(scan, log).is_some();
        let mut viewers = viewers.iter();
        let input = &mut self.input;
        self.viewers.retain_mut(|viewer| {
            // A viewer that attached after the poll has no events yet.
            let flags = viewers.next().copied().unwrap_or(PollFlags::empty());
            !flags.intersects(PollFlags::HUP | PollFlags::ERR)
                && (!flags.contains(PollFlags::IN) || viewer.read(input))
                && viewer.write()
        });
        self.flush_input();
        if self.deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            self.rate_limiter.flush(log);
        }
        is_open
    }

    /// Returns when [`Self::handle_events`] must be called even without events.
    pub fn deadline(&self) -> Option<Instant> {
        self.rate_limiter.deadline()
    }

    /// Logs all output that is held back, including an incomplete line, because the guest has stopped.
    pub fn flush_log(&mut self, log: &mut impl FnMut(&[u8])) {
        self.rate_limiter.log(&std::mem::take(&mut self.line), Instant::now(), log);
        self.rate_limiter.flush(log);
    }

    /// Reads all that the terminal has buffered.
    pub fn drain(&mut self, scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) {
        let mut remaining = MAX_DRAIN_BYTES;
        while let Some(length @ 1..) = self.read(scan, log)
            && remaining > 0
        {
            remaining = remaining.saturating_sub(length);
        }
        self.flush_log(log);
    }

    /// Reads once, so that no console starves the others. Returns the number of bytes, or `None` at end of file.
    fn read(&mut self, scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) -> Option<usize> {
        let mut buffer = [0; 4096];
        match rustix::io::read(&self.terminal, &mut buffer) {
            Ok(length @ 1..) => {
                self.broadcast(&buffer[..length]);
                scan(&buffer[..length]);
                self.log(&buffer[..length], log);
                Some(length)
            }
            Err(Errno::AGAIN | Errno::INTR) => Some(0),
            Ok(0) | Err(_) => {
                self.flush_log(log);
                None
            }
        }
    }

    fn broadcast(&mut self, output: &[u8]) {
        self.scrollback.extend(output);
        if self.scrollback.len() > SCROLLBACK_BYTES {
            self.scrollback.drain(..self.scrollback.len() - SCROLLBACK_BYTES);
        }
        for viewer in &mut self.viewers {
            if viewer.unread.len() + output.len() > MAX_UNREAD_BYTES {
                viewer.unread.clear();
                viewer.unread.extend(OVERFLOW_NOTICE);
            }
            viewer.unread.extend(output);
        }
    }

    fn log(&mut self, output: &[u8], log: &mut impl FnMut(&[u8])) {
        for piece in output.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") || self.line.len() >= MAX_LINE_BYTES {
                self.rate_limiter.log(&self.line, Instant::now(), log);
                self.line.clear();
            }
        }
    }

    /// Writes as much pending input as the terminal accepts.
    fn flush_input(&mut self) {
        while !self.input.is_empty() {
            match rustix::io::write(&self.terminal, self.input.as_slices().0) {
                Ok(length) => drop(self.input.drain(..length)),
                // The terminal is full, or closed, which the next read detects.
                Err(_) => return,
            }
        }
    }
}

impl Viewer {
    /// Returns whether the viewer is still connected.
    fn read(&mut self, input: &mut VecDeque<u8>) -> bool {
        let mut buffer = [0; 1024];
        match self.stream.read(&mut buffer) {
            // The viewer has closed its sending side, but may still read.
            Ok(0) => self.is_input_open = false,
            Ok(length) => input.extend(&buffer[..length]),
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

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
