//! Wakes the event loop for inputs and Raft ticks. Neither starves the other, whatever the load.
//!
//! The timer fires only for a tick that has work to do. Earlier ticks are delivered with it, or when an input arrives,
//! so an idle server wakes only for heartbeats.

use std::time::Duration;

use blixard_model::types::Timestamp;
use blixard_sys::background::cpu_time;
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

use super::{Server, TICK};

/// Source of Raft ticks.
pub(super) struct Ticker {
    /// Time of the last delivered tick.
    last: Instant,
    /// CPU time of this thread at that tick.
    cpu_time: Duration,
    /// Maximum number of ticks delivered at once, after a stall or when idle.
    max_ticks: u32,
}

/// Ticks that have elapsed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct DueTicks {
    /// Ticks without work. They are delivered before the new inputs.
    pub idle: u32,
    /// All other ticks, including those of a stall. Delivered after the inputs, so that a live leader is not timed out.
    pub others: u32,
}

impl Server {
    /// Returns the number of ticks until there is work to do, assuming that no input arrives.
    pub(super) fn ticks_to_act(&self) -> usize {
        if self.reads.needs_tick() { 1 } else { self.driver.ticks_until_timer() }
    }
}

impl Ticker {
    pub fn start(max_ticks: u16) -> Self {
        Self { last: Instant::now(), cpu_time: cpu_time(), max_ticks: max_ticks.into() }
    }

    pub fn set_max_ticks(&mut self, max_ticks: u16) {
        self.max_ticks = max_ticks.into();
    }

    /// Returns the next input, if any, and the ticks that are due. Waits for an input or for `ahead` ticks, unless
    /// `has_more` says that the loop has pending work.
    pub async fn next<T>(&mut self, inputs: &mut Receiver<T>, has_more: bool, ahead: usize) -> (Option<T>, DueTicks) {
        let ahead = u32::try_from(ahead).unwrap_or(u32::MAX).min(self.max_ticks);
        let input = tokio::select! {
            biased;
            // The inbox never closes, because the loop holds a sender.
            Some(input) = inputs.recv() => Some(input),
            () = tokio::time::sleep_until(self.last + TICK * ahead) => None,
            () = tokio::task::yield_now(), if has_more => None,
        };
        (input, self.due(Instant::now(), ahead))
    }

    fn due(&mut self, now: Instant, ahead: u32) -> DueTicks {
        let passed = now.saturating_duration_since(self.last).as_millis() / TICK.as_millis();
        let passed = u32::try_from(passed).unwrap_or(u32::MAX);
        if passed == 0 {
            return DueTicks::default();
        }
        let worked = cpu_time();
        let work = worked.saturating_sub(std::mem::replace(&mut self.cpu_time, worked));
        self.last += TICK * passed;
        if passed <= ahead {
            let idle = passed.min(ahead - 1);
            return DueTicks { idle, others: passed - idle };
        }
        tracing::debug!(late_ticks = passed - ahead, work_us = work.as_micros(), "Raft tick was delayed");
        DueTicks { idle: 0, others: passed.min(self.max_ticks) }
    }
}

/// Returns the wall-clock time that a leader stamps on an entry.
pub fn now() -> Timestamp {
    Timestamp(blixard_sys::wall_clock::now())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc::channel;

    use super::*;

    /// Reached only if the ticker is stuck.
    const MAX_WAIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn ticks_advance_under_continuous_input() {
        let (sender, mut inputs) = channel(4);
        let mut ticker = Ticker::start(6);
        let started = Instant::now();
        let mut ticks = 0;
        while ticks < 3 {
            sender.try_send(()).unwrap();
            let (input, due) = ticker.next(&mut inputs, false, 1).await;
            assert_eq!((input, due.idle), (Some(()), 0), "pending input is handled first");
            ticks += due.others;
            assert!(started.elapsed() < MAX_WAIT, "{ticks} ticks");
        }
    }

    #[tokio::test]
    async fn an_idle_ticker_wakes_only_when_there_is_work() {
        let (_sender, mut inputs) = channel::<()>(1);
        let mut ticker = Ticker::start(6);
        let started = Instant::now();
        for ahead in [1, 5] {
            let (input, due) = ticker.next(&mut inputs, false, ahead).await;
            assert!(input.is_none() && (due.idle + due.others) as usize >= ahead, "{due:?}");
        }
        assert!(started.elapsed() >= 6 * TICK);
    }

    #[tokio::test]
    async fn catch_up_after_a_stall_is_bounded() {
        let mut ticker = Ticker::start(6);
        let started = Instant::now();
        ticker.last = started;
        let mut due = |ticks, ahead| {
            let DueTicks { idle, others } = ticker.due(started + ticks * TICK + TICK / 2, ahead);
            (idle, others)
        };
        assert_eq!(due(1, 1), (0, 1));
        assert_eq!(due(1, 1), (0, 0), "each tick is reported once");
        assert_eq!(due(4, 1), (0, 3));
        assert_eq!(due(7, 5), (3, 0), "an input arrived before any work was due");
        assert_eq!(due(12, 5), (4, 1));
        assert_eq!(due(18, 5), (0, 6), "a pause");
        assert_eq!(due(1000, 5), (0, 6));
        assert_eq!(due(1001, 1), (0, 1));
    }
}
