//! Linearizable reads and heartbeats. Both wait until a quorum has confirmed the leader. A read then waits until this
//! node has applied the read index; a heartbeat does not, so it needs no disk. `--stale` bypasses this module.
//!
//! ```text
//!   barrier ──────────────────▶ rounds ── confirmed ──▶ awaiting_apply ── applied ──▶ served
//!   heartbeats ── every 20 ms ─────┘          └───────▶ leases are granted
//! ```

use std::collections::BTreeMap;
use std::time::Instant;

use blixard_core::driver::{ReadId, ReadRounds};
use blixard_model::types::NodeId;

use super::{AttemptError, Waiter};
use crate::transport::{Denials, Heartbeat};

/// Heartbeats are batched until a tick that is a multiple of this, because a round costs the leader as much as ten
/// hosts do. The delay adds to the failover time.
const HEARTBEAT_BATCH_TICKS: u64 = 2;

enum Read {
    /// A caller waiting until this node has applied everything that was committed at the time of the call.
    Barrier(Waiter<()>),
    Heartbeats(HeartbeatBatch),
}

/// Heartbeats of nodes, some with lease renewals. Only a leader confirmed by a quorum after their arrival may renew.
pub(crate) struct HeartbeatBatch {
    /// The server that has received them.
    pub via: NodeId,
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
    rounds: ReadRounds<Read>,
    /// Barriers waiting until their index is applied.
    awaiting_apply: BTreeMap<u64, Vec<Waiter<()>>>,
    /// Heartbeats being batched, so that one round serves many.
    heartbeats: Vec<Read>,
}

impl Reads {
    pub fn barrier(&mut self, waiting: Waiter<()>) {
        self.rounds.push(Read::Barrier(waiting));
    }

    pub fn heartbeats(&mut self, heartbeats: HeartbeatBatch) {
        self.heartbeats.push(Read::Heartbeats(heartbeats));
    }

    /// Returns whether a round may have to start on an upcoming tick.
    pub fn needs_tick(&self) -> bool {
        !self.rounds.is_empty() || !self.heartbeats.is_empty()
    }

    pub fn tick(&mut self, now_tick: u64) {
        if now_tick.is_multiple_of(HEARTBEAT_BATCH_TICKS) {
            self.heartbeats.drain(..).for_each(|read| self.rounds.push(read));
        }
    }

    /// Requests a read index if a round is due.
    pub fn start_round<E>(&mut self, now_tick: u64, read_index: impl FnOnce() -> Result<ReadId, E>) {
        self.rounds.start_round(now_tick, read_index);
    }

    /// Records that a quorum has confirmed `round` at `index`, and returns the heartbeats that this confirms.
    pub fn confirm(&mut self, round: ReadId, index: u64) -> Vec<HeartbeatBatch> {
        let mut confirmed = Vec::new();
        for read in self.rounds.confirm(round) {
            match read {
                Read::Barrier(waiting) => self.awaiting_apply.entry(index).or_default().push(waiting),
                Read::Heartbeats(heartbeats) => confirmed.push(heartbeats),
            }
        }
        confirmed
    }

    /// Responds to the barriers whose index has been applied.
    pub fn serve_barriers(&mut self, applied: u64) {
        let later = self.awaiting_apply.split_off(&(applied + 1));
        for waiting in std::mem::replace(&mut self.awaiting_apply, later).into_values().flatten() {
            waiting.answer(());
        }
    }

    /// Fails all heartbeats, so that their senders turn to the next leader without waiting for a timeout.
    pub fn reject_heartbeats(&mut self) {
        let in_rounds = self.rounds.remove_if(|read| matches!(read, Read::Heartbeats(_)));
        for read in self.heartbeats.drain(..).chain(in_rounds) {
            read.fail(AttemptError::NotLeader(None));
        }
    }

    /// Fails the reads whose deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        for read in self.rounds.remove_if(|read| read.deadline() <= now) {
            read.fail(AttemptError::Unknown);
        }
        for queue in self.awaiting_apply.values_mut() {
            for waiting in queue.extract_if(.., |waiting| waiting.deadline <= now) {
                waiting.fail(AttemptError::Unknown);
            }
        }
        self.awaiting_apply.retain(|_, queue| !queue.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    type Response<T> = oneshot::Receiver<Result<T, AttemptError>>;

    /// Returns reads with a barrier and a batch of heartbeats in round 1.
    fn in_flight() -> (Reads, Response<()>, Response<Denials>) {
        let mut reads = Reads::default();
        let deadline = Instant::now();
        let (answer, of_barrier) = oneshot::channel();
        reads.barrier(Waiter { deadline, answer });
        let (answer, of_heartbeats) = oneshot::channel();
        reads.heartbeats(HeartbeatBatch {
            via: NodeId(1),
            heartbeats: Vec::new(),
            waiting: Waiter { deadline, answer },
        });
        reads.tick(HEARTBEAT_BATCH_TICKS);
        reads.start_round(HEARTBEAT_BATCH_TICKS, || Ok::<_, ()>(ReadId(1)));
        (reads, of_barrier, of_heartbeats)
    }

    #[test]
    fn a_barrier_waits_until_its_index_is_applied_but_heartbeats_do_not() {
        let (mut reads, mut barrier, _) = in_flight();
        assert_eq!(reads.confirm(ReadId(1), 9).len(), 1);
        reads.serve_barriers(8);
        assert!(barrier.try_recv().is_err());
        reads.serve_barriers(9);
        assert!(matches!(barrier.try_recv(), Ok(Ok(()))));
    }

    #[test]
    fn a_leader_change_fails_heartbeats_but_no_barrier() {
        let (mut reads, mut barrier, mut heartbeats) = in_flight();
        reads.reject_heartbeats();
        assert!(matches!(heartbeats.try_recv(), Ok(Err(AttemptError::NotLeader(_)))));
        assert!(reads.confirm(ReadId(1), 9).is_empty());
        reads.serve_barriers(9);
        assert!(matches!(barrier.try_recv(), Ok(Ok(()))));
    }
}
