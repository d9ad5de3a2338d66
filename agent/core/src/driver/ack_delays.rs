//! How long each server takes to make the leader's entries durable, as the leader observes it. For the leader that is
//! the time of its own disk; for a follower it includes the round trip.

use std::collections::BTreeMap;

use raft::{Raft, StateRole};

use super::EntryCache;

/// How long a delay is remembered after faster writes, because a busy disk stalls only at times.
const MEMORY_TICKS: u64 = 3000;
/// The most that is remembered of a server whose last write was fast. It may have recovered, and the leader's own disk
/// may never.
const RECOVERED_DELAY_TICKS: u64 = 100;
/// A server that is behind and acknowledges nothing for this long has stalled. It could not sync a vote in time to
/// replace the leader within the default lease.
const ACK_TIMEOUT_TICKS: u64 = 400;

#[derive(Default)]
pub(super) struct AckDelays(BTreeMap<u64, AckDelay>);

#[derive(Default)]
struct AckDelay {
    /// The acknowledged index at the last tick.
    matched: u64,
    /// The ticks since the server last acknowledged anything new; `None` if it has not in this term.
    ticks_since_ack: Option<u64>,
    pending: Option<PendingAck>,
    last_ticks: u64,
    peak_ticks: u64,
    peak_expiry_tick: u64,
}

/// An entry that a server has yet to acknowledge. One entry per server is timed at once.
#[derive(Clone, Copy)]
pub(super) struct PendingAck {
    pub index: u64,
    pub age_ticks: u64,
}

impl AckDelays {
    pub(super) fn tick(&mut self, raft: &Raft<EntryCache>, now_tick: u64) {
        if raft.state != StateRole::Leader {
            return self.0.clear();
        }
        let last_index = raft.raft_log.last_index();
        for (id, progress) in raft.prs().iter() {
            // What a server had acknowledged before it was forgotten is not progress.
            let unknown = || AckDelay { matched: progress.matched, ..AckDelay::default() };
            self.0.entry(*id).or_insert_with(unknown).tick(progress.matched, last_index, now_tick);
        }
    }

    /// Forgets a server that is disconnected, because the time until it returns says nothing about its disk.
    pub(super) fn forget(&mut self, id: u64) {
        self.0.remove(&id);
    }

    pub(super) fn pending(&self, id: u64) -> Option<PendingAck> {
        self.0.get(&id)?.pending
    }

    /// Returns whether a server has acknowledged new entries within [`ACK_TIMEOUT_TICKS`].
    pub(super) fn is_advancing(&self, id: u64) -> bool {
        self.0.get(&id).and_then(|delay| delay.ticks_since_ack).is_some_and(|ticks| ticks < ACK_TIMEOUT_TICKS)
    }

    /// Returns whether a server has been behind for [`ACK_TIMEOUT_TICKS`], and has acknowledged nothing meanwhile.
    pub(super) fn has_stalled(&self, id: u64) -> bool {
        self.pending(id).is_some_and(|pending| pending.age_ticks >= ACK_TIMEOUT_TICKS) && !self.is_advancing(id)
    }

    /// Returns the longest recent delay of a server, including that of its pending entry.
    pub(super) fn longest_ticks(&self, id: u64) -> u64 {
        let recent =
            self.0.get(&id).map_or(0, |delay| delay.peak_ticks.min(RECOVERED_DELAY_TICKS + 2 * delay.last_ticks));
        recent.max(self.pending(id).map_or(0, |pending| pending.age_ticks))
    }
}

impl AckDelay {
    fn tick(&mut self, matched: u64, last_index: u64, now_tick: u64) {
        if let Some(done) = self.pending.take_if(|pending| pending.index <= matched) {
            self.record(done.age_ticks, now_tick);
        } else if self.pending.is_none() && matched > self.matched {
            // The write took less than a tick.
            self.record(0, now_tick);
        }
        self.ticks_since_ack =
            if matched > self.matched { Some(0) } else { self.ticks_since_ack.map(|ticks| ticks + 1) };
        self.matched = matched;
        if matched < last_index {
            self.pending.get_or_insert(PendingAck { index: last_index, age_ticks: 0 }).age_ticks += 1;
        }
    }

    fn record(&mut self, ticks: u64, now_tick: u64) {
        self.last_ticks = ticks;
        if ticks >= self.peak_ticks || now_tick >= self.peak_expiry_tick {
            self.peak_ticks = ticks;
            self.peak_expiry_tick = now_tick + MEMORY_TICKS;
        }
    }
}
