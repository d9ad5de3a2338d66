//! Reads the console of a copy: it logs the lines to the journal, and notices a guest that has stopped booting.

use std::io::{self, Write as _};
use std::time::Instant;

use blixard_model::types::ExitCause;

use crate::console::kernel_messages::KernelMessageScanner;
use crate::console::rate_limit::JournalRateLimiter;

/// A longer line is split.
const MAX_LINE_BYTES: usize = 4096;
/// What `systemd-sulogin-shell` prints, even in a quiet boot.
const EMERGENCY: &[u8] = b"You are in emergency mode";

pub struct ConsoleReader {
    line: Vec<u8>,
    rate_limiter: JournalRateLimiter,
    kernel: KernelMessageScanner,
    is_in_emergency_mode: bool,
}

impl ConsoleReader {
    pub fn new(now: Instant) -> Self {
        Self {
            line: Vec::new(),
            rate_limiter: JournalRateLimiter::new(now),
            kernel: KernelMessageScanner::default(),
            is_in_emergency_mode: false,
        }
    }

    pub fn read(&mut self, output: &[u8], now: Instant) {
        self.kernel.scan(output, now);
        for piece in output.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") || self.line.len() >= MAX_LINE_BYTES {
                self.end_line(now);
            }
        }
    }

    /// Logs what has been held back.
    pub fn flush(&mut self, now: Instant) {
        self.end_line(now);
        self.rate_limiter.flush(&mut log);
    }

    fn end_line(&mut self, now: Instant) {
        self.is_in_emergency_mode |= self.line.windows(EMERGENCY.len()).any(|part| part == EMERGENCY);
        self.rate_limiter.log(&self.line, now, &mut log);
        self.line.clear();
    }

    /// Returns why the guest will never become ready, although its hypervisor is running.
    pub fn dead_end(&self, now: Instant) -> Option<&'static str> {
        match self.kernel.halt().filter(|(at, _)| *at <= now) {
            Some((_, ExitCause::KernelPanic)) => Some("the guest's kernel has panicked"),
            Some(_) => Some("the guest has halted"),
            None => self.is_in_emergency_mode.then_some("the guest is in emergency mode"),
        }
    }

    /// Returns why the guest has stopped, given that its hypervisor has exited.
    pub fn cause_at_exit(&self, now: Instant) -> Option<ExitCause> {
        self.kernel.cause_at_exit(now)
    }
}

/// Writes a line to standard output, which is the unit's journal.
pub fn log(line: &[u8]) {
    // A test does not depend on its journal.
    _ = io::stdout().write_all(&[line, b"\n"].concat());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_guest_is_at_a_dead_end_in_emergency_mode_and_after_a_halt() {
        let dead_end = |outputs: &[&str]| {
            let began = Instant::now();
            let mut console = ConsoleReader::new(began);
            for output in outputs {
                console.read(output.as_bytes(), began);
            }
            console.dead_end(began + Duration::from_secs(60))
        };

        assert_eq!(dead_end(&["[FAILED] Failed to start app.service.\r\n"]), None);
        assert_eq!(
            dead_end(&["You are in emer", "gency mode. After logging in\r\n"]),
            Some("the guest is in emergency mode")
        );
        assert_eq!(dead_end(&["[    3.000000] reboot: System halted\r\n"]), Some("the guest has halted"));
    }
}
