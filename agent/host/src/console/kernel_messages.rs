//! Scans the serial console for the guest kernel's final messages, which distinguish a shutdown, a reboot and a panic.
//!
//! Linux prints them at `KERN_EMERG`, so they appear with `quiet` too; only `loglevel=0` hides them. User space can
//! print the same text, for example from an old log. A message therefore counts only while the console behaves as it
//! does after a real one: a few more lines immediately, then no output.

use std::time::{Duration, Instant};

use blixard_model::types::ExitCause;
use serde::{Deserialize, Serialize};

/// Maximum number of bytes that are examined per line.
const MAX_LINE_BYTES: usize = 512;
/// Output that arrives later than this after the kernel's last line shows that the guest is still running.
const TRAILER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of lines without a kernel timestamp, such as the hypervisor's own, that may follow a message.
const TRAILER_LINES: u32 = 8;
/// The limit for a kernel that prints no timestamps, where a panic's stack trace counts towards it.
const UNSTAMPED_TRAILER_LINES: u32 = 200;
/// Maximum time between the kernel's last line and the hypervisor's exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the console must be idle after a halt message before the guest counts as halted.
const HALT_TIMEOUT: Duration = Duration::from_secs(5);

/// The messages of `kernel/reboot.c` and `kernel/panic.c`, each with its cause and whether the CPUs halt after it.
const MESSAGES: [(&str, ExitCause, bool); 6] = [
    ("reboot: Power down", ExitCause::Shutdown, true),
    ("reboot: System halted", ExitCause::Shutdown, true),
    ("reboot: Power off not available", ExitCause::Shutdown, true),
    ("reboot: Restarting system", ExitCause::Reboot, false),
    ("Kernel panic - not syncing", ExitCause::KernelPanic, false),
    ("---[ end Kernel panic - not syncing", ExitCause::KernelPanic, true),
];
/// Firecracker writes its own log to the console, with this in each line.
const FIRECRACKER_LOG: &str = " [anonymous-instance:";

/// A scanner for the output of one console.
#[derive(Default)]
pub struct KernelMessageScanner {
    line: Vec<u8>,
    /// The latest message, unless later output has disproved it.
    pending: Option<Message>,
    /// The cause of the latest message, even if more output followed.
    latest: Option<ExitCause>,
    booted_again: bool,
}

struct Message {
    cause: ExitCause,
    /// The guest has halted, provided that no more output follows.
    halts: bool,
    /// The time of the kernel's last line, plus the delay that it announced before a reboot.
    until: Instant,
    is_stamped: bool,
    trailer_lines: u32,
}

/// What a new scanner must know of a message that no output has disproved. The guest does not repeat it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingMessage {
    cause: ExitCause,
    halts: bool,
    is_stamped: bool,
}

impl KernelMessageScanner {
    /// Returns a scanner that continues as if the message had been printed at `now`.
    pub fn after(PendingMessage { cause, halts, is_stamped }: PendingMessage, now: Instant) -> Self {
        let message = Message { cause, halts, until: now, is_stamped, trailer_lines: 0 };
        Self { pending: Some(message), latest: Some(cause), ..Self::default() }
    }

    pub fn pending(&self) -> Option<PendingMessage> {
        let Message { cause, is_stamped, .. } = *self.pending.as_ref()?;
        Some(PendingMessage { cause, halts: self.halt().is_some(), is_stamped })
    }

    pub fn scan(&mut self, output: &[u8], now: Instant) {
        for piece in output.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend(piece.iter().take(MAX_LINE_BYTES.saturating_sub(self.line.len())));
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.scan_line(String::from_utf8_lossy(&line).trim(), now);
            }
        }
    }

    fn scan_line(&mut self, line: &str, now: Instant) {
        if line.is_empty() || line.contains(FIRECRACKER_LOG) {
            return;
        }
        let stamped = split_timestamp(line);
        let (before, text) = stamped.unwrap_or(("", line));
        if let Some((_, cause, halts)) = MESSAGES.into_iter().find(|(message, ..)| text.starts_with(message)) {
            // A panic may interrupt a prompt. But a guest is never killed for a line that may be quoted in another log.
            let halts = halts && !before.contains(' ');
            self.pending = Some(Message { cause, halts, until: now, is_stamped: stamped.is_some(), trailer_lines: 0 });
            self.latest = Some(cause);
            return;
        }
        self.booted_again |= self.pending.is_some() && text.starts_with("Linux version ");
        self.pending =
            self.pending.take().filter(|message| now <= message.until + TRAILER_TIMEOUT).and_then(|message| {
                let until = if stamped.is_some() { now } else { message.until } + reboot_delay(text);
                let trailer_lines = message.trailer_lines + u32::from(stamped.is_none());
                let max_lines = if message.is_stamped { TRAILER_LINES } else { UNSTAMPED_TRAILER_LINES };
                (trailer_lines <= max_lines).then_some(Message { halts: false, until, trailer_lines, ..message })
            });
    }

    /// Returns why the guest stopped, given that its hypervisor has exited at `now`.
    pub fn cause_at_exit(&self, now: Instant) -> Option<ExitCause> {
        self.pending.as_ref().filter(|message| now <= message.until + EXIT_TIMEOUT).map(|message| message.cause)
    }

    /// Returns why the guest stopped, given that it has been reset. The next boot may have printed something already.
    pub fn cause_at_reset(&self) -> ExitCause {
        self.latest.unwrap_or(ExitCause::Reset)
    }

    /// Returns the time from which the guest counts as halted if it prints nothing more, and the cause.
    pub fn halt(&self) -> Option<(Instant, ExitCause)> {
        let message = self.pending.as_ref().filter(|message| message.halts && self.line.trim_ascii().is_empty())?;
        Some((message.until + HALT_TIMEOUT, message.cause))
    }

    /// Returns whether a kernel has printed its banner right after the last message of another.
    pub const fn has_booted_again(&self) -> bool {
        self.booted_again
    }
}

/// Splits a line at its first kernel timestamp, `[   12.345678]`, which a caller id such as `[    T1]` may follow.
fn split_timestamp(line: &str) -> Option<(&str, &str)> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    line.match_indices('[').find_map(|(at, _)| {
        let (stamp, rest) = line[at + 1..].split_once(']')?;
        stamp.trim_start().split_once('.').filter(|(seconds, micros)| is_number(seconds) && is_number(micros))?;
        let rest = rest.strip_prefix('[').and_then(|caller| caller.split_once(']')).map_or(rest, |(_, rest)| rest);
        Some((&line[..at], rest.trim_start()))
    })
}

/// Returns the reboot delay that a kernel with `panic=N` announces.
fn reboot_delay(text: &str) -> Duration {
    let seconds = text.strip_prefix("Rebooting in ").and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
    Duration::from_secs(seconds.unwrap_or_default().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PANIC: &str = "[    9.100000] Kernel panic - not syncing: sysrq triggered crash\r\n";
    const HALT: &str = "[    9.100000] reboot: Power off not available: System halted instead\r\n";

    /// Scans each output byte by byte at its offset in seconds. Returns the scanner and the start time.
    fn scanned(outputs: &[(u64, &str)]) -> (KernelMessageScanner, Instant) {
        let mut scanner = KernelMessageScanner::default();
        let start = Instant::now();
        for (second, output) in outputs {
            output.bytes().for_each(|byte| scanner.scan(&[byte], start + Duration::from_secs(*second)));
        }
        (scanner, start)
    }

    fn cause(outputs: &[(u64, &str)], exit_second: u64) -> Option<ExitCause> {
        let (scanner, start) = scanned(outputs);
        scanner.cause_at_exit(start + Duration::from_secs(exit_second))
    }

    #[test]
    fn the_last_kernel_message_gives_the_cause() {
        let trace = format!("web login: {PANIC}{}", "[    9.200000]  dump_stack_lvl+0x44/0x5c\r\n".repeat(300));
        for (output, expected) in [
            ("[    3.581482] reboot: Power down\r\n", ExitCause::Shutdown),
            ("\x1b[0m[    3.581482][    T1] reboot: System halted\r\n", ExitCause::Shutdown),
            ("reboot: Restarting system\r\nreboot: machine restart\r\n", ExitCause::Reboot),
            (&*trace, ExitCause::KernelPanic),
            (&*format!("{PANIC}[   11.000000] reboot: Power down\n"), ExitCause::Shutdown),
        ] {
            assert_eq!(cause(&[(0, output)], 1), Some(expected), "{output}");
        }
        let delayed = format!("{PANIC}[    9.300000] Rebooting in 120 seconds..\n");
        assert_eq!(cause(&[(0, &delayed)], 121), Some(ExitCause::KernelPanic));
    }

    #[test]
    fn text_that_only_looks_like_a_last_message_gives_no_cause() {
        assert_eq!(cause(&[(0, "app[7]: Kernel panic - not syncing: quoted\n")], 1), None);
        assert_eq!(cause(&[(0, PANIC), (4, "still serving\n")], 5), None);
        assert_eq!(cause(&[(0, PANIC), (0, &"more of an old log\n".repeat(9))], 1), None);
        assert_eq!(cause(&[(0, PANIC)], 31), None);
        assert_eq!(cause(&[(0, &format!("{}{PANIC}", "x".repeat(1 << 16)))], 1), None);
    }

    #[test]
    fn a_guest_has_halted_only_if_nothing_follows_the_message() {
        let halt = |output: &str| {
            let (scanner, start) = scanned(&[(0, output)]);
            scanner.halt().map(|(at, cause)| (at - start, cause))
        };
        assert_eq!(halt(HALT), Some((HALT_TIMEOUT, ExitCause::Shutdown)));
        let logged = format!("{HALT}2026-01-01T00:00:00.1 [anonymous-instance:main] Failed to read tap\n");
        assert_eq!(halt(&logged), halt(HALT));
        let hung = format!("{PANIC}[    9.300000] ---[ end Kernel panic - not syncing: sysrq triggered crash ]---\n");
        assert_eq!(halt(&hung), Some((HALT_TIMEOUT, ExitCause::KernelPanic)));
        for alive in [format!("{HALT}# "), format!("{HALT}next line\n"), format!("nested-vm[7]: {HALT}"), PANIC.into()]
        {
            assert_eq!(halt(&alive), None, "{alive}");
        }
    }

    #[test]
    fn a_reset_keeps_its_cause_while_the_next_boot_prints() {
        let banner = "[    0.000000] Linux version 6.12.1\n";
        let (scanner, _) = scanned(&[(0, banner)]);
        assert_eq!((scanner.has_booted_again(), scanner.cause_at_reset()), (false, ExitCause::Reset));
        let (scanner, _) = scanned(&[(0, PANIC), (1, banner), (9, "Welcome\n")]);
        assert_eq!((scanner.has_booted_again(), scanner.cause_at_reset()), (true, ExitCause::KernelPanic));
    }
}
