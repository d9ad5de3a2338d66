//! The pulse of the event loop: inputs and raft's clock wake it. Neither keeps the other waiting, however much comes
//! in.
//!
//! The clock wakes the loop only for a tick at which something is to be done. Those before are made up for then, or when an
//! input comes: a server without work wakes for heartbeats alone.

use std::time::{Duration, SystemTime};

use blixard_core::types::Timestamp;
use blixard_sys::background::processor_time;
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

use super::{Node, TICK};

/// Raft's clock, as the loop sees it.
pub(super) struct Pulse {
    /// The last tick that was told.
    last: Instant,
    /// The processor time of this thread at that tick.
    worked: Duration,
    /// Most ticks that come at once, after a pause or where there is nothing to do.
    most: u32,
}

/// Ticks that have passed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Due {
    /// Those at which nothing was to be done. They come before what was heard now.
    pub idle: u32,
    /// All others, and those of a pause. They come after it: a leader that was heard meanwhile isn't silent.
    pub others: u32,
}

impl Node {
    /// The number of ticks until there is something to do, if nothing comes in.
    pub(super) fn ticks_to_act(&self) -> usize {
        if self.reads.wait_for_a_tick() { 1 } else { self.driver.ticks_to_act() }
    }
}

impl Pulse {
    pub fn start(most: u16) -> Self {
        Self { last: Instant::now(), worked: processor_time(), most: most.into() }
    }

    /// The next input, if one has come, and the ticks that are due. Waits for neither if the loop `has_more` to do, and for
    /// no tick before the one that is so many `ahead`.
    pub async fn next<T>(&mut self, inputs: &mut Receiver<T>, has_more: bool, ahead: usize) -> (Option<T>, Due) {
        let ahead = u32::try_from(ahead).unwrap_or(u32::MAX).min(self.most);
        let input = tokio::select! {
            biased;
            // The inbox doesn't end: the loop has a sender, too.
            Some(input) = inputs.recv() => Some(input),
            () = tokio::time::sleep_until(self.last + TICK * ahead) => None,
            () = tokio::task::yield_now(), if has_more => None,
        };
        (input, self.due(Instant::now(), ahead))
    }

    fn due(&mut self, now: Instant, ahead: u32) -> Due {
        let passed = now.saturating_duration_since(self.last).as_millis() / TICK.as_millis();
        let passed = u32::try_from(passed).unwrap_or(u32::MAX);
        if passed == 0 {
            return Due::default();
        }
        let worked = processor_time();
        let work = worked.saturating_sub(std::mem::replace(&mut self.worked, worked));
        self.last += TICK * passed;
        if passed <= ahead {
            let idle = passed.min(ahead - 1);
            return Due { idle, others: passed - idle };
        }
        tracing::debug!(late_ticks = passed - ahead, work_us = work.as_micros(), "raft's clock stood still");
        Due { idle: 0, others: passed.min(self.most) }
    }
}

/// The wall clock, as a leader stamps it into an entry.
pub fn now() -> Timestamp {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc::channel;

    use super::*;

    /// Only a clock that stands still takes that long.
    const MAX_WAIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn time_goes_on_while_something_always_comes_in() {
        let (sender, mut inputs) = channel(4);
        let (mut pulse, begun) = (Pulse::start(6), Instant::now());
        let mut ticks = 0;
        while ticks < 3 {
            sender.try_send(()).unwrap();
            let (input, due) = pulse.next(&mut inputs, false, 1).await;
            assert_eq!((input, due.idle), (Some(()), 0), "what came in is heard first");
            ticks += due.others;
            assert!(begun.elapsed() < MAX_WAIT, "{ticks} ticks");
        }
    }

    #[tokio::test]
    async fn a_clock_ticks_where_nothing_comes_in_and_wakes_nobody_before_there_is_something_to_do() {
        let (_sender, mut inputs) = channel::<()>(1);
        let (mut pulse, begun) = (Pulse::start(6), Instant::now());
        for ahead in [1, 5] {
            let (input, due) = pulse.next(&mut inputs, false, ahead).await;
            assert!(input.is_none() && (due.idle + due.others) as usize >= ahead, "{due:?}");
        }
        assert!(begun.elapsed() >= 6 * TICK);
    }

    #[tokio::test]
    async fn a_pause_is_made_up_for_by_so_many_ticks_at_most() {
        let (mut pulse, begun) = (Pulse::start(6), Instant::now());
        pulse.last = begun;
        let mut due = |ticks, ahead| {
            let Due { idle, others } = pulse.due(begun + ticks * TICK + TICK / 2, ahead);
            (idle, others)
        };
        assert_eq!(due(1, 1), (0, 1));
        assert_eq!(due(1, 1), (0, 0), "each tick is told once");
        assert_eq!(due(4, 1), (0, 3));
        assert_eq!(due(7, 5), (3, 0), "an input came before anything was to be done");
        assert_eq!(due(12, 5), (4, 1));
        assert_eq!(due(18, 5), (0, 6), "a pause");
        assert_eq!(due(1000, 5), (0, 6));
        assert_eq!(due(1001, 1), (0, 1));
    }
}
