//! Linearizable reads. Each read waits until a quorum has confirmed the leader and this node has applied the read
//! index. One `ReadIndex` round runs at a time and serves all reads that arrived before it. Heartbeats are handled as
//! such reads. `--stale` bypasses this module.
//!
//! ```text
//!   barrier ──────────────────▶ queued ── one round at a time ──▶ in_flight ── confirmed ──▶ awaiting_apply
//!   heartbeats ── every 20 ms ─────┘                                   awaiting_apply ── applied ──▶ served
//! ```

use std::collections::BTreeMap;
use std::time::Instant;

use blixard_core::driver::ReadId;

use super::{AttemptError, Waiter};
use crate::transport::{Denials, Heartbeat};

/// Heartbeats are batched until a tick that is a multiple of this, because a round costs the leader as much as ten
/// hosts do. The delay adds to the failover time.
const HEARTBEAT_BATCH_TICKS: u64 = 2;
/// Ticks after which an unconfirmed read index is requested again.
const READ_INDEX_TIMEOUT_TICKS: u64 = 20;

/// A caller waiting until this node has applied everything that the leader had applied at the time of the call.
pub(super) enum Read {
    Barrier(Waiter<()>),
    Heartbeats(Heartbeats),
}

/// Heartbeats of nodes, some with lease renewals. Only a leader confirmed by a quorum after their arrival may renew.
pub(crate) struct Heartbeats {
    pub heartbeats: Vec<Heartbeat>,
    pub waiting: Waiter<Denials>,
}

impl Read {
    fn deadline(&self) -> Instant {
        match self {
            Self::Barrier(waiting) => waiting.deadline,
            Self::Heartbeats(heartbeats) => heartbeats.waiting.deadline,
        }
    }

    fn fail(self, attempt: AttemptError) {
        match self {
            Self::Barrier(waiting) => waiting.fail(attempt),
            Self::Heartbeats(heartbeats) => heartbeats.waiting.fail(attempt),
        }
    }
}

/// All pending reads.
#[derive(Default)]
pub(super) struct Reads {
    /// The current round: its id, the tick at which it started, and its reads.
    in_flight: Option<(ReadId, u64, Vec<Read>)>,
    /// Reads waiting for the next round. The current round's index may be too old for them.
    queued: Vec<Read>,
    /// Reads waiting until their index is applied.
    awaiting_apply: BTreeMap<u64, Vec<Read>>,
    /// Heartbeats being batched, so that one round serves many.
    heartbeats: Vec<Read>,
}

impl Reads {
    pub fn barrier(&mut self, waiting: Waiter<()>) {
        self.queued.push(Read::Barrier(waiting));
    }

    pub fn heartbeats(&mut self, heartbeats: Heartbeats) {
        self.heartbeats.push(Read::Heartbeats(heartbeats));
    }

    /// Returns whether any read is waiting for a round to start on an upcoming tick.
    pub fn needs_tick(&self) -> bool {
        !self.queued.is_empty() || !self.heartbeats.is_empty()
    }

    pub fn tick(&mut self, now_tick: u64) {
        if now_tick.is_multiple_of(HEARTBEAT_BATCH_TICKS) {
            self.queued.append(&mut self.heartbeats);
        }
    }

    /// Requests a read index for all queued reads, unless a round is in flight.
    pub fn start_round<E>(&mut self, now_tick: u64, read_index: impl FnOnce() -> Result<ReadId, E>) {
        if let Some((_, started_at, _)) = &self.in_flight {
            // The request may have been lost.
            if now_tick.saturating_sub(*started_at) < READ_INDEX_TIMEOUT_TICKS {
                return;
            }
            let (_, _, waiting) = self.in_flight.take().expect("a round is in flight");
            self.queued.extend(waiting);
        }
        if self.queued.is_empty() {
            return;
        }
        if let Ok(read) = read_index() {
            self.in_flight = Some((read, now_tick, std::mem::take(&mut self.queued)));
        }
    }

    /// Records that a quorum has confirmed round `read` at `index`.
    pub fn confirmed(&mut self, read: ReadId, index: u64) {
        if let Some((_, _, waiting)) = self.in_flight.take_if(|(round, ..)| *round == read) {
            self.awaiting_apply.entry(index).or_default().extend(waiting);
        }
    }

    /// Removes and returns the reads whose index has been applied.
    pub fn take_ready(&mut self, applied: u64) -> impl Iterator<Item = Read> {
        let later = self.awaiting_apply.split_off(&(applied + 1));
        std::mem::replace(&mut self.awaiting_apply, later).into_values().flatten()
    }

    /// Removes and returns the confirmed heartbeats, whether or not their index has been applied.
    pub fn take_heartbeats(&mut self) -> Vec<Read> {
        let is_heartbeats = |read: &mut Read| matches!(read, Read::Heartbeats(_));
        self.awaiting_apply.values_mut().flat_map(|reads| reads.extract_if(.., is_heartbeats)).collect()
    }

    /// Fails the reads whose deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        let round = self.in_flight.as_mut().map(|(_, _, waiting)| waiting);
        let queues = self.awaiting_apply.values_mut().chain(round).chain([&mut self.queued, &mut self.heartbeats]);
        for queue in queues {
            queue.extract_if(.., |read| read.deadline() <= now).for_each(|read| read.fail(AttemptError::Unknown));
        }
        self.awaiting_apply.retain(|_, queue| !queue.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::types::NodeId;
    use blixard_core::upgrade::AgentInfo;
    use tokio::sync::oneshot;

    use super::*;

    fn heartbeats(node: u64) -> Heartbeats {
        let waiting = Waiter { deadline: Instant::now(), answer: oneshot::channel().0 };
        Heartbeats {
            heartbeats: vec![Heartbeat { node: NodeId(node), epoch: None, agent: AgentInfo::default() }],
            waiting,
        }
    }

    /// Returns the nodes whose heartbeats are served once everything is applied.
    fn served(reads: &mut Reads) -> Vec<u64> {
        let node = |read| match read {
            Read::Heartbeats(heartbeats) => heartbeats.heartbeats[0].node.0,
            Read::Barrier(_) => 0,
        };
        reads.take_ready(u64::MAX - 1).map(node).collect()
    }

    /// Returns the round that starts now, if any.
    fn ask(reads: &mut Reads, tick: u64, driver: &mut u64) -> Option<ReadId> {
        let before = *driver;
        let read_index = || {
            *driver += 1;
            Ok::<_, ()>(ReadId(*driver))
        };
        reads.start_round(tick, read_index);
        (*driver > before).then_some(ReadId(*driver))
    }

    #[test]
    fn heartbeats_are_served_only_by_a_round_that_started_after_they_arrived() {
        let mut reads = Reads::default();
        let mut driver = 0;
        reads.heartbeats(heartbeats(1));
        reads.tick(1);
        assert!(ask(&mut reads, 1, &mut driver).is_none(), "reads are batched");
        reads.tick(2);
        let first = ask(&mut reads, 1, &mut driver).expect("a round");
        reads.heartbeats(heartbeats(2));
        reads.tick(2);
        assert!(ask(&mut reads, 2, &mut driver).is_none(), "one round at a time");
        reads.confirmed(first, 9);
        assert_eq!(served(&mut reads), [1]);
        let second = ask(&mut reads, 3, &mut driver).expect("another round");
        reads.confirmed(first, 9);
        assert!(served(&mut reads).is_empty(), "confirming the first round does not confirm the second");
        reads.confirmed(second, 9);
        assert_eq!(served(&mut reads), [2]);
    }

    #[test]
    fn a_lost_round_is_retried_for_all_waiting_reads() {
        let mut reads = Reads::default();
        let mut driver = 0;
        reads.heartbeats(heartbeats(1));
        reads.tick(2);
        let lost = ask(&mut reads, 0, &mut driver).expect("a round");
        assert!(ask(&mut reads, READ_INDEX_TIMEOUT_TICKS - 1, &mut driver).is_none());
        let next = ask(&mut reads, READ_INDEX_TIMEOUT_TICKS, &mut driver).expect("another round");
        reads.confirmed(lost, 9);
        assert!(served(&mut reads).is_empty());
        reads.confirmed(next, 9);
        assert_eq!(served(&mut reads), [1]);
    }
}
