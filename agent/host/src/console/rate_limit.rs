//! The console lines that do not reach the journal. Each gap in a log is marked with its number of lines.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// The space in the journal that a console may use at once, and per second after that.
const BURST_BYTES: usize = 4 << 20;
const BYTES_PER_SECOND: u32 = 4 << 10;
/// About what the journal stores for an entry besides its text.
const ENTRY_BYTES: usize = 400;
/// Limits on the newest lines that are kept beyond the rate limit: enough for a kernel panic with its stack trace.
const TAIL_LINES: usize = 200;
const TAIL_BYTES: usize = 64 << 10;
/// How long these lines are held back at least. A guest that hangs after a flood never closes its console.
const TAIL_DELAY: Duration = Duration::from_secs(2);
/// Interval between attempts to report lines that the journal did not accept.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Limits a guest's space in the journal, so that a noisy guest does not push out other logs. Its newest lines are always
/// logged, because they explain a crash.
pub struct JournalRateLimiter {
    /// When all that was logged will be within the rate. A burst moves this into the future.
    settled_at: Instant,
    tail: VecDeque<Vec<u8>>,
    tail_bytes: usize,
    tail_due: Option<Instant>,
    dropped: u64,
}

impl JournalRateLimiter {
    pub fn new(since: Instant) -> Self {
        Self { settled_at: since, tail: VecDeque::new(), tail_bytes: 0, tail_due: None, dropped: 0 }
    }

    /// Logs a non-empty line, or holds it back if the rate limit is exceeded.
    pub fn log(&mut self, line: &[u8], now: Instant, log: &mut impl FnMut(&[u8])) {
        let line = line.trim_ascii_end();
        if line.is_empty() {
            return;
        }
        if self.tail_due.is_some_and(|due| due <= now) {
            self.flush(log);
        }

        self.settled_at = self.settled_at.max(now);
        let excess = (self.settled_at - now).saturating_sub(time_for(BURST_BYTES));
        if excess.is_zero() && self.tail_due.is_none() {
            return self.send(line, log);
        }

        // Held lines count too, so the next ones wait until the rate has made up for them.
        self.tail_due.get_or_insert(now + excess.max(TAIL_DELAY));
        self.tail_bytes += line.len();
        self.tail.push_back(line.to_vec());
        while self.tail.len() > TAIL_LINES || self.tail_bytes > TAIL_BYTES {
            self.tail_bytes -= self.tail.pop_front().map_or(0, |oldest| oldest.len());
            self.dropped += 1;
        }
    }

    fn send(&mut self, line: &[u8], log: &mut impl FnMut(&[u8])) {
        self.settled_at += time_for(line.len() + ENTRY_BYTES);
        log(line);
    }

    /// Returns the time to give to the limiter of the VM's next run, so that a restart earns no new burst.
    pub fn settled_at(&self) -> Instant {
        self.settled_at
    }

    /// Returns when [`Self::flush`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.tail_due
    }

    /// Logs how many lines were dropped, and then the lines that were held back.
    pub fn flush(&mut self, log: &mut impl FnMut(&[u8])) {
        if self.dropped > 0 {
            self.send(notice(self.dropped, "rate limit exceeded").as_bytes(), log);
        }
        for line in std::mem::take(&mut self.tail) {
            self.send(&line, log);
        }
        self.tail_bytes = 0;
        self.tail_due = None;
        self.dropped = 0;
    }
}

/// Returns how long a console takes to earn this space.
fn time_for(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / BYTES_PER_SECOND
}

/// The number of lines of each unit that the journal did not accept. `send` returns whether it has accepted one.
#[derive(Default)]
pub struct LostLines(BTreeMap<String, u64>);

impl LostLines {
    /// Sends a line, after the notice for any gap before it.
    pub fn write(&mut self, unit: &str, line: &[u8], send: &mut impl FnMut(&str, &[u8]) -> bool) {
        self.report(send);
        if self.0.contains_key(unit) || !send(unit, line) {
            *self.0.entry(unit.to_owned()).or_default() += 1;
        }
    }

    /// Sends the notices, until the journal refuses one.
    pub fn report(&mut self, send: &mut impl FnMut(&str, &[u8]) -> bool) {
        while let Some(lost) = self.0.first_entry()
            && send(lost.key(), notice(*lost.get(), "the journal did not accept them").as_bytes())
        {
            lost.remove();
        }
    }

    /// Returns when [`Self::report`] is due.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        (!self.0.is_empty()).then(|| now + RETRY_INTERVAL)
    }
}

fn notice(lines: u64, cause: &str) -> String {
    format!("[{lines} lines of this console were left out: {cause}]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_keeps_its_last_lines_and_counts_the_dropped_ones() {
        let now = Instant::now();
        let mut logged = Vec::new();
        let mut limiter = JournalRateLimiter::new(now);
        let mut log = |line: &[u8]| logged.push(String::from_utf8_lossy(line).into_owned());
        (1..=12_000).for_each(|number| limiter.log(format!("{number:012}").as_bytes(), now, &mut log));
        assert_eq!(limiter.deadline(), Some(now + TAIL_DELAY));
        limiter.log(b"later", now + Duration::from_secs(60), &mut log);
        assert_eq!(limiter.deadline(), None);
        let notice = "[1619 lines of this console were left out: rate limit exceeded]";
        assert_eq!(logged[10_180..10_183], ["000000010181", notice, "000000011801"]);
        assert_eq!(logged[10_381..], ["000000012000", "later"]);
    }

    #[test]
    fn an_endless_flood_stays_within_the_rate_whatever_the_length_of_its_lines() {
        for length in [1, 100, 48 << 10] {
            let start = Instant::now();
            let mut limiter = JournalRateLimiter::new(start);
            let line = vec![b'x'; length];
            let mut bytes = 0;
            for step in 0..60_000 {
                let now = start + Duration::from_millis(10 * step);
                limiter.log(&line, now, &mut |line| bytes += line.len() + ENTRY_BYTES);
            }
            let earned = BURST_BYTES + 600 * BYTES_PER_SECOND as usize;
            assert!(bytes.abs_diff(earned) < 3 * TAIL_BYTES, "{length}: {bytes}");
        }
    }

    #[test]
    fn long_lines_are_held_back_only_up_to_a_size() {
        let now = Instant::now();
        let mut limiter = JournalRateLimiter::new(now + 2 * time_for(BURST_BYTES));
        (0..9).for_each(|_| limiter.log(&vec![b'x'; TAIL_BYTES / 2], now, &mut |_| panic!("over the limit")));
        assert_eq!((limiter.tail.len(), limiter.dropped), (2, 7));
    }

    #[test]
    fn lines_that_the_journal_refused_are_reported_without_further_output() {
        let mut lost = LostLines::default();
        let mut logged = Vec::new();
        let now = Instant::now();
        (0..3).for_each(|_| lost.write("web", b"line", &mut |_, _| false));
        assert!(lost.deadline(now).is_some());
        lost.report(&mut |unit, line| {
            logged.push(format!("{unit}: {}", String::from_utf8_lossy(line)));
            true
        });
        assert_eq!(logged, ["web: [3 lines of this console were left out: the journal did not accept them]"]);
        assert_eq!(lost.deadline(now), None);
    }
}
