//! Lease renewal on every node, and lease expiry on the leader.

use std::time::Duration;

use blixard_core::types::{NodeEpoch, NodeId};
use blixard_sys::boot_time;
use tokio::time::Instant;

use super::reads::{Heartbeats, Read};
use super::{AttemptError, Handle, Input, Server, UNREACHABLE_TICKS, Waiter};
use crate::transport::{Denials, Heartbeat, LeaseError};

/// Timeout for a quorum to confirm a batch of heartbeats.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of `NoLeader` responses, as during an election, after which another server is tried.
const MAX_MISSES: usize = 4;
/// Hosts move their renewals off the leader after between one and two times this many renewals by the same leader. The
/// move is staggered, because each host may have to open a connection.
const OFFLOAD_AFTER_RENEWALS: usize = 120;

/// Recent results of this node's lease renewals.
#[derive(Clone, Copy, Default)]
pub(crate) struct RenewalHistory {
    /// The leader, if the last renewal succeeded.
    pub leader: Option<NodeId>,
    /// Server that forwarded the last successful renewal.
    pub last_server: Option<NodeId>,
    /// Weighted failures since the last renewal. Every [`MAX_MISSES`] of them select the next server.
    pub misses: usize,
    /// Leader of the last renewals, and the number of consecutive renewals by it.
    pub leader_streak: Option<(NodeId, usize)>,
}

/// Server to use for the next renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ServerChoice {
    server: NodeId,
    /// Whether the server was chosen to offload the leader, which also handles the renewals forwarded by other servers.
    offloads_leader: bool,
}

impl RenewalHistory {
    /// Chooses the server for the next renewal of `own`: first the followed server, then the last successful one,
    /// then the others. The followed server may be partitioned from the leader or from this node.
    fn choose_server(self, own: NodeId, followed: Option<NodeId>, servers: &[NodeId]) -> Option<ServerChoice> {
        let preferred = [followed, self.last_server].into_iter().flatten().filter(|server| servers.contains(server));
        let mut order: Vec<NodeId> = Vec::new();
        for server in preferred.chain(servers.iter().copied()) {
            if !order.contains(&server) {
                order.push(server);
            }
        }
        let usual = *order.get((self.misses / MAX_MISSES).checked_rem(order.len())?)?;
        let own = usize::try_from(own.0).unwrap_or_default();
        let has_led = self.leader_streak.is_some_and(|(leader, times)| {
            leader == usual && times >= OFFLOAD_AFTER_RENEWALS + own % OFFLOAD_AFTER_RENEWALS
        });
        // Nodes that follow the leader spread across all other servers.
        let mut others: Vec<NodeId> = servers.iter().copied().filter(|server| has_led && *server != usual).collect();
        others.sort_unstable();
        let other = (own / servers.len()).checked_rem(others.len()).map(|at| others[at]);
        Some(ServerChoice { server: other.unwrap_or(usual), offloads_leader: other.is_some() })
    }

    fn after(
        self,
        ServerChoice { server, offloads_leader: relieves }: ServerChoice,
        renewed: &Result<NodeId, LeaseError>,
    ) -> Self {
        let misses = match renewed {
            Ok(leader) => {
                let times = self.leader_streak.filter(|(led, _)| led == leader).map_or(0, |(_, times)| times);
                let led = Some((*leader, times.saturating_add(1)));
                return Self { leader: Some(*leader), last_server: Some(server), misses: 0, leader_streak: led };
            }
            // After a failed attempt to offload the leader, go straight back to the leader.
            Err(_) if relieves => 0,
            Err(LeaseError::Denied(_)) => 0,
            Err(LeaseError::NoLeader) => self.misses + 1,
            Err(LeaseError::Unreachable { .. }) => self.misses + MAX_MISSES,
        };
        Self { leader: None, misses, leader_streak: None, ..self }
    }
}

impl Handle {
    /// Renews this node's lease with the leader. The lease period counts from before this call.
    ///
    /// # Errors
    /// Fails within a few seconds.
    pub async fn renew_lease(&self, epoch: NodeEpoch) -> Result<(), LeaseError> {
        if self.serving.is_some() {
            return self
                .forward_heartbeat(Heartbeat { node: self.node(), epoch: Some(epoch), agent: self.agent() })
                .await
                .map(drop);
        }
        let last = *self.renewals.borrow();
        let followed = *self.followed.borrow();
        let mut servers = self.servers();
        // Different nodes start with different servers.
        let own = usize::try_from(self.node().0).unwrap_or_default();
        let first = own.checked_rem(servers.len()).unwrap_or_default();
        servers.rotate_left(first);
        let by = last.choose_server(self.node(), followed, &servers).ok_or(LeaseError::NoLeader)?;
        let renewed = self.transport.renew_lease(by.server, epoch, self.agent()).await;
        self.renewals.send_replace(last.after(by, &renewed));
        renewed.map(drop)
    }

    /// On the leader, handles heartbeats that nodes sent to this server or to another.
    ///
    /// # Errors
    /// `NoLeader` if this node is not the leader, or no quorum confirms its leadership within a second.
    pub async fn handle_heartbeats(&self, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError> {
        let deadline = (Instant::now() + QUORUM_TIMEOUT).into_std();
        let input = |answer| Input::Heartbeats(Heartbeats { heartbeats, waiting: Waiter { deadline, answer } });
        match self.request(input).await {
            Ok(Ok(denials)) => Ok(denials),
            _ => Err(LeaseError::NoLeader),
        }
    }
}

impl Server {
    /// Fails over the automatic instances of nodes whose leases have expired. If many nodes are unreachable at once, a
    /// network failure is more likely than node failures, and failover is deferred.
    pub(super) fn expire_leases(&mut self) {
        let is_unreachable =
            |node| node != self.node_id && self.liveness.is_unreachable_for(node, self.ticks, UNREACHABLE_TICKS);
        let decisions = self.grants.decide(&self.view.read().state, is_unreachable, boot_time::now());
        for decision in decisions {
            tracing::warn!(?decision, "proposing a failover decision");
            self.propose_decision(decision);
        }
    }

    /// Returns the confirmed heartbeats to respond to while a background apply delays later entries, which can take
    /// longer than a lease. This leader has appended all these entries, so that is as safe as a renewal before they
    /// commit. A node that has already seen its new epoch is denied and retries, rather than delay its whole batch.
    pub(super) fn early_heartbeats(&mut self) -> Vec<Read> {
        if self.apply_queue.is_blocked && self.may_decide() { self.reads.take_heartbeats() } else { Vec::new() }
    }

    /// Responds to heartbeats after a quorum has confirmed that this node was still the leader after they arrived.
    pub(super) fn grant_leases(&mut self, Heartbeats { heartbeats, waiting }: Heartbeats) {
        if !self.may_decide() {
            return waiting.fail(AttemptError::NotLeader(self.driver.soft_state().leader));
        }
        let view = self.view.read();
        let now = boot_time::now();
        let denial = |Heartbeat { node, epoch, agent }| {
            self.liveness.record_contact(node, self.ticks);
            self.levels.record_agent(node, agent);
            let denial = self.grants.grant(&view.state, node, epoch?, now).err()?;
            Some(denial.to_string())
        };
        waiting.answer(heartbeats.into_iter().map(denial).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_server_is_tried_when_one_is_unreachable_or_repeatedly_has_no_leader() {
        let answer = |word| match word {
            'g' => Ok(NodeId(9)),
            'd' => Err(LeaseError::Denied(String::new())),
            'n' => Err(LeaseError::NoLeader),
            _ => Err(LeaseError::Unreachable { to: NodeId(1), reason: String::new() }),
        };
        let after = |by, words: &str| {
            let by = ServerChoice { server: NodeId(by), offloads_leader: false };
            words.chars().map(answer).fold(RenewalHistory::default(), |last, of| last.after(by, &of))
        };
        let servers = [3, 1, 2, 4].map(NodeId);
        let next =
            |renewed: RenewalHistory| renewed.choose_server(NodeId(7), Some(NodeId(1)), &servers).map(|by| by.server.0);
        let cases = [("", 1), ("u", 3), ("uu", 2), ("uuuu", 1), ("nnn", 1), ("nnnn", 3), ("nnnng", 1), ("ud", 1)];
        for (words, server) in cases {
            assert_eq!(next(after(1, words)), Some(server), "after {words:?}");
        }
        assert_eq!(next(after(4, "gu")), Some(4), "the last successful server is tried second");
        assert_eq!(next(after(9, "gu")), Some(3), "a former server is skipped");
        assert_eq!((after(1, "ug").leader, after(1, "gn").leader), (Some(NodeId(9)), None));
        assert_eq!(after(1, "").choose_server(NodeId(7), None, &[]), None);
    }

    #[test]
    fn renewals_move_off_a_stable_leader_while_other_servers_can_forward_them() {
        let leads = NodeId(1);
        let servers = [1, 2, 3].map(NodeId);
        for (own, turns_at, to) in [(240, 120, 2), (241, 121, 2), (359, 239, 3)] {
            let next = |last: RenewalHistory| last.choose_server(NodeId(own), Some(leads), &servers).unwrap();
            let renew = |last: RenewalHistory, by| last.after(next(last), &Ok(by));
            let mut last = (0..turns_at).fold(RenewalHistory::default(), |last, _| {
                assert_eq!(next(last), ServerChoice { server: leads, offloads_leader: false });
                renew(last, leads)
            });
            for _ in 0..3 {
                assert_eq!(next(last), ServerChoice { server: NodeId(to), offloads_leader: true });
                last = renew(last, leads);
            }
            assert_eq!(next(renew(last, NodeId(3))).server, leads, "the former leader");
            let failed =
                last.after(next(last), &Err(LeaseError::Unreachable { to: NodeId(to), reason: String::new() }));
            assert_eq!(next(failed), ServerChoice { server: leads, offloads_leader: false });
            assert_eq!(next(renew(failed, leads)).server, leads, "for the same duration as before");
        }
    }
}
