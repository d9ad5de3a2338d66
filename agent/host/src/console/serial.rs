//! The serial console of one VM: the journal and all who look get its output, and the guest gets their keys.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, OutputModes, tcgetattr, tcsetattr};

/// Newest output that somebody who begins to look is shown: a screen and more.
const RECENT: usize = 16 << 10;
/// Most output that waits for one who reads it slowly.
const UNREAD: usize = 256 << 10;
/// More than the kernel buffers for a terminal. It bounds a drain while something still writes.
const MAX_BUFFERED: usize = 256 << 10;
/// Most connections at once.
const VIEWERS: usize = 16;
const LEFT_OUT: &[u8] = b"\r\n[output was left out: it came faster than it was read]\r\n";
/// Longest line of the journal; a longer one becomes several. It is journald's own limit.
const LINE: usize = 48 << 10;
/// Most lines for the journal in this time, as journald takes of any unit.
const LINES: u32 = 10_000;
const INTERVAL: Duration = Duration::from_secs(30);

/// Both ends of a new terminal: the one that is served, and the runner's. Each byte passes as it is, since the guest has
/// a terminal driver of its own.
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

/// Everything between a terminal and those who look at it.
pub struct Console {
    terminal: OwnedFd,
    viewers: Vec<Viewer>,
    recent: VecDeque<u8>,
    /// Keys that the guest hasn't taken yet.
    typed: VecDeque<u8>,
    /// The beginning of a line for the journal.
    line: Vec<u8>,
    budget: Budget,
}

struct Viewer {
    stream: UnixStream,
    unread: VecDeque<u8>,
    /// Whether it may still type something.
    types: bool,
}

impl Console {
    pub fn new(terminal: OwnedFd) -> io::Result<Self> {
        ioctl_fionbio(&terminal, true)?;
        let (viewers, recent, typed) = (Vec::new(), VecDeque::new(), VecDeque::new());
        Ok(Self { terminal, viewers, recent, typed, line: Vec::new(), budget: Budget::new(Instant::now()) })
    }

    /// Adds somebody who looks, and has typed something already. Returns whether there was room.
    pub fn show_to(&mut self, stream: UnixStream, typed: &[u8]) -> bool {
        let has_room = self.viewers.len() < VIEWERS;
        if has_room {
            self.typed.extend(typed);
            self.viewers.push(Viewer { stream, unread: self.recent.clone(), types: true });
        }
        has_room
    }

    /// The files whose news [`Self::attend`] needs, in its order.
    pub fn waits_for(&self) -> impl Iterator<Item = PollFd<'_>> {
        let when = |wanted: bool, flag| if wanted { flag } else { PollFlags::empty() };
        let terminal = PollFd::new(&self.terminal, PollFlags::IN | when(!self.typed.is_empty(), PollFlags::OUT));
        let viewers = self.viewers.iter().map(move |viewer| {
            // Keys that come faster than the guest reads them have to wait.
            let reads = when(viewer.types && self.typed.is_empty(), PollFlags::IN);
            PollFd::new(&viewer.stream, reads | when(!viewer.unread.is_empty(), PollFlags::OUT))
        });
        std::iter::once(terminal).chain(viewers)
    }

    /// Passes on what there is: all output to `scan`, and each whole line to `log` while the journal has room. Returns
    /// whether the hypervisor still has the terminal.
    pub fn attend(&mut self, news: &[PollFlags], scan: &mut impl FnMut(&[u8]), log: &mut impl FnMut(&[u8])) -> bool {
        let (terminal, viewers) = news.split_first().expect("the terminal is always waited for");
        let goes_on = terminal.difference(PollFlags::OUT).is_empty() || self.read(scan, log).is_some();
        let (mut viewers, typed) = (viewers.iter(), &mut self.typed);
        self.viewers.retain_mut(|viewer| {
            // One that has come since has no news yet.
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

    /// Reads once, so that no console holds up the others. Returns the number of bytes, or nothing at the end.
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

    /// Gives the guest the keys that it takes now.
    fn type_in(&mut self) {
        while !self.typed.is_empty() {
            match rustix::io::write(&self.terminal, self.typed.as_slices().0) {
                Ok(length) => drop(self.typed.drain(..length)),
                // It is full, or closed, which the next read says.
                Err(_) => return,
            }
        }
    }
}

impl Viewer {
    /// Returns whether the viewer is still there.
    fn read(&mut self, typed: &mut VecDeque<u8>) -> bool {
        let mut buffer = [0; 1024];
        match self.stream.read(&mut buffer) {
            // It types no more, and may go on looking.
            Ok(0) => self.types = false,
            Ok(length) => typed.extend(&buffer[..length]),
            Err(error) => return is_transient(&error),
        }
        true
    }

    /// Returns whether the viewer is still there.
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

/// The room that a guest has in the journal. One that writes all the time leaves some for the others.
struct Budget {
    since: Instant,
    lines: u32,
}

impl Budget {
    fn new(since: Instant) -> Self {
        Self { since, lines: 0 }
    }

    /// Logs a line that isn't empty, if there is room.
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
