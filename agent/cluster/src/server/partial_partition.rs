//! Keeps leadership on a server that reaches the others, when the link between two servers is cut.
//!
//! A server that is cut off from the leader renews its lease through another server, but can neither receive nor
//! propose changes. So that other server becomes the leader. An election on slow disks would endanger every lease, so
//! the leader first times one entry.

use blixard_core::driver::{Message, Transfer, TransferReason};
use blixard_model::command::Command;
use blixard_model::types::{NodeId, RaftId};
use raft::eraftpb::MessageType;

use super::Server;
use crate::transport::Heartbeat;

/// How long a voter must be cut off before the leader gives way.
const VOTER_SILENCE_TICKS: u64 = 500;
/// A new learner also rejects the leader's connection while it prepares its data, which is slow on a slow disk.
const LEARNER_SILENCE_TICKS: u64 = 6000;
const PROBE_TIMEOUT_TICKS: u64 = 75;
const PROBE_INTERVAL_TICKS: u64 = 1500;
/// A declined transfer delays proposals until it times out, so it is rarely repeated.
const TRANSFER_INTERVAL_TICKS: u64 = 30_000;

// The conditions that a leader can put into the context of a transfer. Raft and earlier releases ignore them.
/// The leader's disk has stalled, so it cannot vote. A failed election would depose a leader that still renews leases.
const IF_QUORUM_WITHOUT_LEADER: &[u8] = b"quorum";
/// Otherwise leadership would circle, and each new leader would restart the wait for a failover.
const IF_ALL_REACHABLE: &[u8] = b"all";

/// The last entry that this leader has proposed to time its own disk and that of a possible successor.
#[derive(Clone, Copy)]
pub(super) struct SuccessorProbe {
    successor: RaftId,
    since_tick: u64,
    next_tick: u64,
    /// The transfer that has followed.
    transfer: Option<Transfer>,
}

impl Server {
    /// Starts a probe of `via` if it has forwarded a heartbeat of a server that this leader cannot reach.
    pub(super) fn detect_partial_partition(&mut self, via: NodeId, heartbeats: &[Heartbeat]) {
        let is_due = self.lead.probe.is_none_or(|probe| self.ticks >= probe.next_tick);
        if !is_due || via == self.node_id || self.closing || self.driver.transfer().is_some() {
            return;
        }
        let is_forwarded = |node| node != via && heartbeats.iter().any(|heartbeat| heartbeat.node == node);
        if self.handle.lagging().into_iter().any(|node| is_forwarded(node) && self.is_cut_off(node))
            && let Some(successor) = self.raft_id_of(via).filter(|raft| self.is_voter(*raft))
            // Every release applies this command, and it changes no VM.
            && self.propose_decision(Command::CheckState)
        {
            let next_tick = self.ticks + PROBE_INTERVAL_TICKS;
            self.lead.probe = Some(SuccessorProbe { successor, since_tick: self.ticks, next_tick, transfer: None });
        }
    }

    /// Starts the transfer if a probe has completed in time, and returns whether it has. No decision may be pending.
    pub(super) fn transfer_after_probe(&mut self) -> bool {
        let Some(probe) = &mut self.lead.probe else { return false };
        let successor = probe.successor;
        let has_started = self.ticks - probe.since_tick <= PROBE_TIMEOUT_TICKS
            && self.driver.status().peers.iter().any(|peer| peer.id == successor && peer.matched >= self.applied)
            && self.driver.transfer_leader(successor).is_ok();
        if has_started {
            probe.next_tick = self.ticks + TRANSFER_INTERVAL_TICKS;
            probe.transfer = self.driver.transfer();
            tracing::warn!(peer = %successor, "transferring leadership because a server cannot reach this host");
        }
        has_started
    }

    /// Tells the target of a transfer which servers it must reach. Only the target knows its links.
    pub(super) fn add_transfer_condition(&self, messages: &mut [Message]) {
        let Some(transfer) = self.driver.transfer() else { return };
        let condition = if transfer.reason == TransferReason::DiskStalled {
            IF_QUORUM_WITHOUT_LEADER
        } else if self.lead.probe.is_some_and(|probe| probe.transfer == Some(transfer)) {
            IF_ALL_REACHABLE
        } else {
            return;
        };
        for message in messages.iter_mut().filter(|message| message.msg_type() == MessageType::MsgTimeoutNow) {
            message.context = condition.into();
        }
    }

    /// Returns whether `message` is a transfer whose condition this server does not meet.
    pub(super) fn declines_transfer(&self, message: &Message) -> bool {
        if message.msg_type() != MessageType::MsgTimeoutNow {
            return false;
        }
        let faults = self.handle.transport.faults();
        let mut unreachable = faults.into_keys().filter_map(|node| Some((node, self.raft_id_of(node)?)));
        match &message.context[..] {
            IF_ALL_REACHABLE => unreachable.any(|(node, _)| self.view.read().state.is_alive(node)),
            IF_QUORUM_WITHOUT_LEADER => {
                let missing = unreachable.map(|(_, raft)| raft).chain([RaftId(message.from)]).collect();
                let voters = self.driver.membership().voters;
                voters.difference(&missing).count() <= voters.len() / 2
            }
            _ => false,
        }
    }

    /// Returns whether a server has been silent for a while because of the network, and not because of its disk.
    fn is_cut_off(&self, node: NodeId) -> bool {
        let Some(raft) = self.raft_id_of(node) else { return false };
        let limit = if self.is_voter(raft) { VOTER_SILENCE_TICKS } else { LEARNER_SILENCE_TICKS };
        self.followers.silence_ticks(raft, self.ticks) >= limit && self.handle.transport.faults().contains_key(&node)
    }

    fn raft_id_of(&self, node: NodeId) -> Option<RaftId> {
        self.directory.borrow().get(node)?.raft
    }

    fn is_voter(&self, raft: RaftId) -> bool {
        self.driver.membership().voters.contains(&raft)
    }
}
