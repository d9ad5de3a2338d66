//! Leadership transfers: on request, when the leader stops, and when its disk stalls. None needs the leader's disk.
//!
//! The leader refuses proposals during a transfer. Raft would resume them after one election timeout. A target that is
//! still syncing its vote would then lack the new entries, and depose the leader without winning the election.

use std::cmp::Reverse;
use std::time::Duration;

use blixard_model::types::RaftId;

use super::{Driver, PeerStatus, RaftRole, RefusedProposal, TICK};

/// A stalled leader gives way only to servers that are this many times as fast, so that leadership does not circle
/// among slow disks.
const MIN_SPEEDUP: u64 = 4;
/// The resolution at which the delays of possible successors are compared.
const DELAY_STEP_TICKS: u64 = 25;

/// A leadership transfer in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub to: RaftId,
    pub reason: TransferReason,
    term: u64,
    deadline_tick: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferReason {
    Requested,
    Stopping,
    DiskStalled,
}

/// When this server was asked to stop.
#[derive(Clone, Copy)]
pub(super) struct Stopping {
    since_tick: u64,
    /// The term in which it was the leader then.
    led_term: Option<u64>,
}

/// Returns the best transfer target: of the fastest reachable voters, the one with the most complete log.
pub fn successor<'a>(voters: impl Iterator<Item = &'a PeerStatus>) -> Option<RaftId> {
    voters
        .filter(|peer| peer.recently_active)
        .max_by_key(|peer| (Reverse(peer.ack_delay_ticks / DELAY_STEP_TICKS), peer.matched))
        .map(|peer| peer.id)
}

impl Driver {
    /// Starts a leadership transfer. Proposals are refused until it completes or times out.
    ///
    /// # Errors
    /// Fails if this server is not the leader. A target that is not another voter is ignored.
    pub fn transfer_leader(&mut self, to: RaftId) -> Result<(), RefusedProposal> {
        self.ensure_leader()?;
        let is_new = self.transfer().is_none_or(|transfer| transfer.to != to);
        if is_new && to != self.settings.id && self.membership().voters.contains(&to) {
            self.start_transfer(to, TransferReason::Requested);
        }
        Ok(())
    }

    pub fn transfer(&self) -> Option<Transfer> {
        self.transfer.filter(|transfer| transfer.term == self.term() && self.soft_state().role == RaftRole::Leader)
    }

    /// Returns whether this server is the leader, and its write has taken so long that it may give way at the next tick.
    pub fn is_stalling(&self) -> bool {
        let stall = self.ack_delays.pending(self.settings.id.0);
        stall.is_some_and(|stall| stall.age_ticks + 1 >= self.settings.stall_timeout_ticks())
    }

    /// Keeps a stalled leader from giving way until its write has taken `stall`. The caller sets this before each tick
    /// at which the leader [is stalling](Self::is_stalling).
    pub fn tolerate_stall(&mut self, stall: Duration) {
        self.tolerated_stall_ticks = u64::try_from(stall.as_millis() / TICK.as_millis()).unwrap_or(u64::MAX);
    }

    /// Begins an orderly stop, in which a leader transfers its leadership. See [`Self::may_stop`].
    pub fn begin_stop(&mut self) {
        let led_term = (self.soft_state().role == RaftRole::Leader).then(|| self.term());
        self.stopping.get_or_insert(Stopping { since_tick: self.ticks, led_term });
    }

    /// Returns whether an orderly stop has begun, and the handover is complete or has failed.
    ///
    /// A former leader stays until its successor has committed an entry. The successor may need its vote and its
    /// acknowledgement, and only then can this host renew its own lease once more.
    pub fn may_stop(&self) -> bool {
        let Some(Stopping { since_tick, led_term }) = self.stopping else { return false };
        let Some(led_term) = led_term else { return true };
        let waited = self.ticks - since_tick;
        if waited >= self.settings.handover_timeout_ticks() || self.is_sole_voter() {
            return true;
        }
        match self.soft_state().role {
            // A new leader needs a moment to learn which servers are reachable.
            RaftRole::Leader => self.transfer().is_none() && waited >= self.settings.successor_timeout_ticks(),
            RaftRole::Follower => self.term() == led_term || self.raw.raft.commit_to_current_term(),
            RaftRole::Candidate => true,
        }
    }

    /// Ends a transfer that has failed, repeats one that raft has dropped, and starts one that is due.
    pub(super) fn tick_transfer(&mut self) {
        if self.soft_state().role != RaftRole::Leader {
            return;
        }
        if let Some(Transfer { to, deadline_tick, .. }) = self.transfer() {
            if self.ticks < deadline_tick {
                // Raft ignores this while it still has the transfer.
                return self.raw.transfer_leader(to.0);
            }
            self.transfer = None;
            self.raw.raft.abort_leader_transfer();
        }
        if self.stopping.is_some() {
            if let Some(to) = successor(self.other_voters().iter()) {
                self.start_transfer(to, TransferReason::Stopping);
            }
        } else if let Some(to) = self.successor_of_stalled_leader() {
            self.start_transfer(to, TransferReason::DiskStalled);
        }
    }

    /// Ends a transfer to `peer` at the next tick.
    pub(super) fn expire_transfer_to(&mut self, peer: RaftId) {
        if let Some(transfer) = self.transfer.as_mut().filter(|transfer| transfer.to == peer) {
            transfer.deadline_tick = self.ticks;
        }
    }

    fn start_transfer(&mut self, to: RaftId, reason: TransferReason) {
        let deadline_tick = self.ticks + self.settings.transfer_timeout_ticks();
        self.transfer = Some(Transfer { to, reason, term: self.term(), deadline_tick });
        self.raw.transfer_leader(to.0);
    }

    /// Returns a transfer target if this leader's write has stalled, and much faster servers form a quorum without it.
    fn successor_of_stalled_leader(&self) -> Option<RaftId> {
        let stall = self.ack_delays.pending(self.settings.id.0)?;
        if stall.age_ticks < self.settings.stall_timeout_ticks().max(self.tolerated_stall_ticks) {
            return None;
        }

        let mut fast = self.other_voters();
        fast.retain(|peer| {
            peer.recently_active && peer.matched >= stall.index && MIN_SPEEDUP * peer.ack_delay_ticks <= stall.age_ticks
        });
        let is_quorum = fast.len() > self.membership().voters.len() / 2;
        if is_quorum { successor(fast.iter()) } else { None }
    }

    fn other_voters(&self) -> Vec<PeerStatus> {
        let status = self.status();
        status.peers.into_iter().filter(|peer| status.membership.voters.contains(&peer.id)).collect()
    }
}
