//! Batches reads into `ReadIndex` rounds.
//!
//! A confirmed round serves exactly the reads that arrived before it began, however late the confirmation is. Normally
//! one round runs at a time. If it is slow or lost, further rounds begin beside it.

use super::ReadId;

/// Ticks after which another round begins although the last one is unconfirmed.
const REPEAT_TICKS: u64 = 20;

/// The reads that wait for a quorum to confirm the leader.
pub struct ReadRounds<R> {
    /// The reads that arrived after the last round began.
    queued: Vec<R>,
    /// The other reads in order, each with the first round that began after it arrived.
    in_flight: Vec<(ReadId, R)>,
    last_round_tick: u64,
}

impl<R> Default for ReadRounds<R> {
    fn default() -> Self {
        Self { queued: Vec::new(), in_flight: Vec::new(), last_round_tick: 0 }
    }
}

impl<R> ReadRounds<R> {
    pub fn push(&mut self, read: R) {
        self.queued.push(read);
    }

    pub fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty()
    }

    /// Begins a round with `read_index` if one is due.
    pub fn start_round<E>(&mut self, now_tick: u64, read_index: impl FnOnce() -> Result<ReadId, E>) {
        let is_due = if self.in_flight.is_empty() {
            !self.queued.is_empty()
        } else {
            now_tick >= self.last_round_tick + REPEAT_TICKS
        };
        if is_due && let Ok(round) = read_index() {
            self.last_round_tick = now_tick;
            self.in_flight.extend(self.queued.drain(..).map(|read| (round, read)));
        }
    }

    /// Removes and returns the reads that the confirmation of `round` serves.
    pub fn confirm(&mut self, round: ReadId) -> impl Iterator<Item = R> {
        let served = self.in_flight.partition_point(|(first, _)| *first <= round);
        self.in_flight.drain(..served).map(|(_, read)| read)
    }

    /// Removes and returns the reads that match.
    pub fn remove_if(&mut self, matches: impl Fn(&R) -> bool) -> Vec<R> {
        let in_flight = self.in_flight.extract_if(.., |(_, read)| matches(read)).map(|(_, read)| read);
        in_flight.chain(self.queued.extract_if(.., |read| matches(read))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a round begins. Its id is the tick.
    fn starts(rounds: &mut ReadRounds<char>, tick: u64) -> bool {
        let mut has_started = false;
        rounds.start_round(tick, || {
            has_started = true;
            Ok::<_, ()>(ReadId(tick))
        });
        has_started
    }

    fn served(rounds: &mut ReadRounds<char>, round: u64) -> String {
        rounds.confirm(ReadId(round)).collect()
    }

    #[test]
    fn a_round_serves_only_the_reads_that_arrived_before_it() {
        let mut rounds = ReadRounds::default();
        assert!(!starts(&mut rounds, 0));
        rounds.push('a');
        assert!(starts(&mut rounds, 1));
        rounds.push('b');
        assert!(!starts(&mut rounds, 2), "one round at a time");
        assert_eq!(served(&mut rounds, 1), "a");
        assert!(starts(&mut rounds, 3));
        assert_eq!(served(&mut rounds, 1), "");
        assert_eq!(served(&mut rounds, 3), "b");
    }

    #[test]
    fn a_late_confirmation_counts_and_a_later_round_replaces_a_lost_one() {
        let mut rounds = ReadRounds::default();
        for (number, read) in (0..).zip("abc".chars()) {
            rounds.push(read);
            assert!(starts(&mut rounds, number * REPEAT_TICKS));
        }
        assert_eq!(served(&mut rounds, 0), "a");
        assert!(!starts(&mut rounds, 3 * REPEAT_TICKS - 1));
        assert!(starts(&mut rounds, 3 * REPEAT_TICKS));
        rounds.push('d');
        assert_eq!(served(&mut rounds, 3 * REPEAT_TICKS), "bc");
    }
}
