//! Lease renewal on every node, and lease expiry on the leader.

use std::pin::pin;
use std::time::Duration;

use blixard_core::lease::renewal::RESPONSE_WAIT;
use blixard_model::types::{LeaseTerms, NodeEpoch, NodeId};
use blixard_sys::boot_time;
use futures_util::future::select;
use tokio::time::Instant;

use super::reads::HeartbeatBatch;
use super::{AttemptError, Handle, Input, Server, UNREACHABLE_TICKS, Waiter};
use crate::transport::{Denials, Heartbeat, LeaseError};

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
    /// The requests since the last successful renewal, including outstanding ones. Each goes to the next server.
    pub attempts: usize,
    /// Leader of the last renewals, and the number of consecutive renewals by it.
    pub leader_streak: Option<(NodeId, usize)>,
}

impl RenewalHistory {
    /// Chooses the server for the next request of `own`: first the followed server, then the last successful one,
    /// then the others. The followed server may be partitioned from the leader or from this node.
    fn next_server(&mut self, own: NodeId, followed: Option<NodeId>, servers: &[NodeId]) -> Option<NodeId> {
        let preferred = [self.offload_target(own, followed, servers), followed, self.last_server];
        let mut order: Vec<NodeId> = Vec::new();
        for server in preferred.iter().flatten().chain(servers) {
            if servers.contains(server) && !order.contains(server) {
                order.push(*server);
            }
        }
        let server = order[self.attempts.checked_rem(order.len())?];
        self.attempts += 1;
        Some(server)
    }

    /// Returns another server if `own` follows a stable leader, which also handles all forwarded renewals.
    fn offload_target(self, own: NodeId, followed: Option<NodeId>, servers: &[NodeId]) -> Option<NodeId> {
        let own = usize::try_from(own.0).unwrap_or_default();
        let (leader, times) = self.leader_streak?;
        if followed != Some(leader) || times < OFFLOAD_AFTER_RENEWALS + own % OFFLOAD_AFTER_RENEWALS {
            return None;
        }
        // Nodes that follow the leader spread across all other servers.
        let mut others: Vec<NodeId> = servers.iter().copied().filter(|server| *server != leader).collect();
        others.sort_unstable();
        Some(others[own.checked_div(servers.len())?.checked_rem(others.len())?])
    }

    fn record(&mut self, server: NodeId, renewed: &Result<NodeId, LeaseError>) {
        match renewed {
            Ok(leader) => {
                let streak = self.leader_streak.filter(|(led, _)| led == leader && self.attempts == 1);
                let leader_streak = Some((*leader, streak.map_or(1, |(_, times)| times.saturating_add(1))));
                *self = Self { leader: Some(*leader), last_server: Some(server), attempts: 0, leader_streak };
            }
            Err(LeaseError::Denied(_)) => *self = Self { last_server: self.last_server, ..Self::default() },
            Err(LeaseError::NoLeader | LeaseError::Unreachable { .. }) => self.leader = None,
        }
    }
}

impl Handle {
    /// Renews this node's lease with the leader. The lease period counts from before this call. Calls may overlap, and
    /// they then use different servers. They also work after the event loop has exited.
    ///
    /// # Errors
    /// Fails within about the renewal timeout.
    pub async fn renew_lease(&self, epoch: NodeEpoch, terms: LeaseTerms) -> Result<(), LeaseError> {
        let through_peer = pin!(self.renew_through_peer(epoch, terms));
        let heartbeat = Heartbeat { node: self.node(), epoch: Some(epoch), agent: self.agent() };
        // On a worker, this fails at once. A server needs a peer only if it is cut off from the leader.
        let mut direct = pin!(self.forward_heartbeat(heartbeat));
        let is_decided = |renewed: &Result<NodeId, LeaseError>| matches!(renewed, Ok(_) | Err(LeaseError::Denied(_)));
        let renewed = match tokio::time::timeout(RESPONSE_WAIT, &mut direct).await {
            Ok(renewed) if is_decided(&renewed) => renewed,
            Ok(_) => through_peer.await,
            Err(_) => {
                let (first, second) = select(direct, through_peer).await.factor_first();
                if is_decided(&first) { first } else { second.await }
            }
        };
        renewed.map(drop)
    }

    async fn renew_through_peer(&self, epoch: NodeEpoch, terms: LeaseTerms) -> Result<NodeId, LeaseError> {
        let followed = *self.followed.borrow();
        let mut servers = self.servers();
        // Different nodes start with different servers.
        let own = usize::try_from(self.node().0).unwrap_or_default();
        let first = own.checked_rem(servers.len()).unwrap_or_default();
        servers.rotate_left(first);
        let mut server = None;
        // Watchers are notified only of results.
        self.renewals.send_if_modified(|history| {
            server = history.next_server(self.node(), followed, &servers);
            false
        });
        let server = server.ok_or(LeaseError::NoLeader)?;
        let renewed = self.transport.renew_lease(server, epoch, self.agent(), terms.renewal_timeout()).await;
        self.renewals.send_modify(|history| history.record(server, &renewed));
        renewed
    }

    /// Returns the cluster's lease terms, on a server.
    pub(super) fn lease_terms(&self) -> LeaseTerms {
        self.view.read().state.settings().lease
    }

    /// On the leader, handles heartbeats that nodes sent to the server `via`, which may be this one.
    ///
    /// # Errors
    /// `NoLeader` if this node is not the leader, or no quorum confirms its leadership within the renewal timeout.
    pub async fn handle_heartbeats(&self, via: NodeId, heartbeats: Vec<Heartbeat>) -> Result<Denials, LeaseError> {
        let deadline = (Instant::now() + self.lease_terms().renewal_timeout()).into_std();
        let input =
            |answer| Input::Heartbeats(HeartbeatBatch { via, heartbeats, waiting: Waiter { deadline, answer } });
        match self.request(input).await {
            Ok(Ok(denials)) => Ok(denials),
            _ => Err(LeaseError::NoLeader),
        }
    }
}

impl Server {
    /// Passes the shortest lease of any host to the driver. A host keeps its terms until it arms its fence again.
    pub(super) fn fit_timeouts_to_leases(&mut self) {
        let view = self.view.read();
        let held = view.state.nodes().values().filter_map(|node| Some(node.lease.arming()?.terms));
        self.driver.set_lease_terms(held.min_by_key(|terms| terms.margin()).unwrap_or_default());
    }

    /// Keeps a leader whose disk has stalled from giving way while it waits for a lease, because its successor would
    /// wait from the beginning. One that cannot grant leases yet gives way as usual.
    pub(super) fn keep_leading_for_failover(&mut self) {
        let wait = if self.driver.is_stalling() && self.may_decide() {
            self.grants.overdue_wait(&self.view.read().state, boot_time::now())
        } else {
            Duration::ZERO
        };
        self.driver.tolerate_stall(wait);
    }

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

    /// Responds to heartbeats after a quorum has confirmed that this node was still the leader after they arrived.
    ///
    /// It does not wait for unapplied entries, which a slow disk or a large manifest can delay for longer than a lease.
    /// This leader has appended all of them, and has marked each node that they fence, so no renewal overtakes such a
    /// decision. A node that has already seen its new epoch is denied and retries.
    pub(super) fn grant_leases(&mut self, HeartbeatBatch { via, heartbeats, waiting }: HeartbeatBatch) {
        if !self.may_decide() {
            return waiting.fail(AttemptError::NotLeader(self.driver.soft_state().leader));
        }
        self.detect_partial_partition(via, &heartbeats);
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
    fn each_request_goes_to_the_next_server_until_the_leader_responds() {
        let servers = [3, 1, 2, 4].map(NodeId);
        let next = |history: &mut RenewalHistory| history.next_server(NodeId(7), Some(NodeId(1)), &servers).unwrap().0;
        let mut history = RenewalHistory::default();
        assert_eq!([(); 5].map(|()| next(&mut history)), [1, 3, 2, 4, 1]);
        history.record(NodeId(4), &Ok(NodeId(9)));
        assert_eq!((history.leader, next(&mut history)), (Some(NodeId(9)), 1));
        history.record(NodeId(1), &Err(LeaseError::NoLeader));
        assert_eq!((history.leader, next(&mut history)), (None, 4), "the last successful server is tried second");
        history.record(NodeId(4), &Err(LeaseError::Denied(String::new())));
        assert_eq!(next(&mut history), 1);
        history.record(NodeId(9), &Ok(NodeId(9)));
        assert_eq!([(); 2].map(|()| next(&mut history)), [1, 3], "a former server is skipped");
        assert_eq!(history.next_server(NodeId(7), None, &[]), None);
    }

    #[test]
    fn renewals_move_off_a_stable_leader_while_other_servers_can_forward_them() {
        let leader = NodeId(1);
        let servers = [1, 2, 3].map(NodeId);
        for (own, turns_at, to) in [(240, 120, 2), (241, 121, 2), (359, 239, 3)] {
            let renew = |history: &mut RenewalHistory, result| {
                let server = history.next_server(NodeId(own), Some(leader), &servers).unwrap();
                history.record(server, &result);
                server
            };
            let mut history = RenewalHistory::default();
            for interruption in [Err(LeaseError::NoLeader), Ok(NodeId(3)), Ok(leader)] {
                for _ in 0..turns_at {
                    assert_eq!(renew(&mut history, Ok(leader)), leader);
                }
                for result in [Ok(leader), Ok(leader), interruption] {
                    assert_eq!(renew(&mut history, result), NodeId(to));
                }
            }
        }
    }
}
