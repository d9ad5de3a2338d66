//! The event loop of a worker, a node that is not a server. It has no WAL; a server streams its assignment to it.
//!
//! ```text
//!          stream from any server: the full assignment, at least as recent as the request
//!  (empty) ─────────────────────────────────────────────────────▶ local view ──▶ directory, handle, reconciler
//!              │ promoted: the loop exits, and this node restarts as a server
//!              │ the stream ends or is stale: try the next server
//! ```
//!
//! The worker contacts the leader through a server at least every 1.5 seconds, with a lease renewal or, failing that, a
//! heartbeat. After 30 unanswered heartbeats it rediscovers the servers through the addresses in `cluster.servers`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use blixard_core::state::{Assignment, State};
use blixard_model::types::{NodeId, RaftId};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::{oneshot, watch};

use crate::server::local_view::{self, RaftStatus};
use crate::server::{
    AttemptError, CommonParts, Handle, INBOX_CAPACITY, Input, LoopExit, LoopExitReceiver, NodeError, PublishedValues,
    RenewalHistory, Waiter, directory_of, input,
};
use crate::transport::{Assignments, Beat, FollowError, MemberDirectory, PeerEvent};

/// Time without contact with the leader after which a heartbeat is sent. The leader considers a worker unreachable
/// after three seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1500);
/// Delay before trying the next server, after a failure or while searching for the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of consecutive unanswered heartbeats after which the configured addresses are used for rediscovery.
const MAX_UNANSWERED: u32 = 30;
/// Interval at which callers' deadlines are checked.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the event loop on the current tokio runtime. `spent` is this node's last Raft id, which is never reused.
pub fn follow(common: CommonParts, spent: RaftId) -> (Handle, LoopExitReceiver) {
    let (inbox, mut inputs) = channel(INBOX_CAPACITY);
    let notifications = PublishedValues::default();
    let view = local_view::SharedView::new(State::default(), RaftStatus::for_worker(common.node));
    let handle = Handle::new(&common, inbox, view.clone(), &notifications, None);

    let initial_directory = common.directory.borrow().clone();
    let worker = Worker {
        node_id: common.node,
        spent,
        handle: handle.clone(),
        initial_directory,
        directory: common.directory,
        notifications,
        has_assignment: watch::Sender::new(false),
    };

    let (end, ended) = oneshot::channel();
    tokio::spawn(async move {
        let result = tokio::select! {
            result = worker.follow() => result,
            result = worker.serve(&mut inputs) => result,
            () = worker.send_heartbeats() => unreachable!("the heartbeat loop never returns"),
        };
        input::close_and_reject(&mut inputs).await;
        view.write().has_exited = true;
        // The agent may have dropped the receiver.
        let _ = end.send(result);
    });
    (handle, ended)
}

struct Worker {
    node_id: NodeId,
    spent: RaftId,
    handle: Handle,
    /// Servers known at startup.
    initial_directory: Arc<MemberDirectory>,
    directory: watch::Sender<Arc<MemberDirectory>>,
    notifications: PublishedValues,
    /// Whether this node has received an assignment since the agent started.
    has_assignment: watch::Sender<bool>,
}

impl Worker {
    /// Follows each server in turn and publishes the assignments that it sends.
    async fn follow(&self) -> Result<LoopExit, NodeError> {
        for attempt in 0.. {
            if let Some(server) = self.server(attempt) {
                let reason = match self.handle.transport().follow(server).await {
                    Ok(mut assignments) => {
                        let listened = self.receive_assignments(server, &mut assignments).await?;
                        self.notifications.followed.send_replace(None);
                        match listened {
                            StreamEnd::Exit(end) => return Ok(end),
                            StreamEnd::Broken(reason) => reason,
                        }
                    }
                    Err(error) => blixard_sys::error_chain(&error),
                };
                tracing::debug!(peer = %server, reason, "requesting the assignment from another server");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        unreachable!("the loop never runs out of attempts")
    }

    async fn receive_assignments(&self, server: NodeId, assignments: &mut Assignments) -> Result<StreamEnd, NodeError> {
        let mut is_first = true;
        loop {
            let bytes = match assignments.next().await {
                Ok(bytes) => bytes,
                Err(FollowError::Removed { to }) => return Err(NodeError::Removed { own: self.node_id, by: to }),
                Err(error) => return Ok(StreamEnd::Broken(blixard_sys::error_chain(&error))),
            };

            let last_applied = self.handle.view.read().status.applied;
            let assignment = Assignment::decode(&bytes, last_applied);
            let decoded = assignment.and_then(|assignment| Ok((assignment.applied, assignment.state()?)));
            let (applied, state) = match decoded {
                Ok(decoded) => decoded,
                Err(error) => {
                    let error = blixard_sys::error_chain(&error);
                    tracing::warn!(peer = %server, error, "cannot use the assignment from a server");
                    return Ok(StreamEnd::Broken(error));
                }
            };

            if is_first {
                tracing::info!(peer = %server, applied, "following a server");
                self.notifications.followed.send_replace(Some(server));
                is_first = false;
            }

            if state.is_removed(self.node_id) {
                return Err(NodeError::Removed { own: self.node_id, by: server });
            }
            if let Some(raft) = state.new_raft_id_of(self.node_id, self.spent) {
                return Ok(StreamEnd::Exit(LoopExit::Promoted(raft)));
            }
            self.set_assignment(applied, state);
        }
    }

    fn set_assignment(&self, applied: u64, state: State) {
        {
            let mut view = self.handle.view.write();
            view.state = state;
            view.status.applied = applied;
        }
        self.publish(self.assigned_directory());
        self.handle.applied.fetch_max(applied, Ordering::Relaxed);
        self.has_assignment.send_replace(true);
        self.notifications.assignment.send_modify(|revision| *revision += 1);
        self.notifications.revision.send_modify(|revision| *revision += 1);
    }

    /// Returns the server to try on the given attempt.
    fn server(&self, attempt: usize) -> Option<NodeId> {
        let directory = self.directory.borrow();
        let servers: Vec<NodeId> =
            directory.servers().map(|(node, _)| node).filter(|node| *node != self.node_id).collect();
        // Different nodes start with different servers.
        let at = attempt.wrapping_add(usize::try_from(self.node_id.0).unwrap_or_default());
        servers.get(at.checked_rem(servers.len())?).copied()
    }

    /// Sends heartbeats and learns the leader from the responses. Prefers the server that forwards lease renewals, then
    /// the followed server. If that server knows no leader, tries the others in turn.
    async fn send_heartbeats(&self) {
        let mut attempt = 0;
        let mut unanswered = 0;
        let mut has_leader = true;
        loop {
            let to = match self.preferred_server() {
                Some(server) if has_leader => Some(server),
                _ => self.server(attempt),
            };
            let agent = self.handle.agent();
            let mut response = match to {
                Some(to) => self.handle.transport().beat(to, agent).await.ok(),
                None => None,
            };
            has_leader = response.as_ref().is_some_and(|beat| beat.leader.is_some());

            unanswered = if response.is_some() { 0 } else { unanswered + 1 };
            if unanswered >= MAX_UNANSWERED {
                unanswered = 0;
                response = self.handle.transport().beat_configured().await;
            }
            self.on_heartbeat_response(response);

            if has_leader {
                let renewals = self.handle.renewals.subscribe();
                wait_for_heartbeat_due(renewals, HEARTBEAT_INTERVAL, |leader| self.set_leader_node(leader)).await;
                continue;
            }

            // Forget the leader of the last renewal. Otherwise, once renewals stop succeeding, the last successful
            // server would be preferred forever.
            self.handle.renewals.send_if_modified(|history| history.leader.take().is_some());

            // Try the next server, but skip the one that has just failed to name a leader.
            attempt = attempt.wrapping_add(1);
            if self.server(attempt) == to {
                attempt = attempt.wrapping_add(1);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the server that forwarded the last lease renewal if that succeeded, or else the followed server.
    fn preferred_server(&self) -> Option<NodeId> {
        let RenewalHistory { leader, last_server, .. } = *self.handle.renewals.borrow();
        let followed = *self.notifications.followed.borrow();
        if leader.is_some() { last_server.or(followed) } else { followed }
    }

    fn on_heartbeat_response(&self, beat: Option<Beat>) {
        let Some(Beat { leader, servers, applied }) = beat else { return self.set_leader(None) };
        self.handle.applied.fetch_max(applied, Ordering::Relaxed);
        if applied > self.handle.view.read().status.applied && servers.servers().next().is_some() {
            self.add_servers(&servers);
        }
        self.set_leader_node(leader);
    }

    fn set_leader_node(&self, leader: Option<NodeId>) {
        self.set_leader(leader.and_then(|node| self.directory.borrow().get(node)?.raft));
    }

    /// Adds servers newer than those in the assignment, all of which may have become unreachable. The old servers are
    /// kept until the next assignment, because the new list comes from a single member and is unconfirmed.
    fn add_servers(&self, newer: &MemberDirectory) {
        let decoded = self.assigned_directory();
        let all = newer.members().chain(decoded.members());
        self.publish(MemberDirectory::of(all.map(|(node, member)| (node, member.clone()))));
    }

    /// Returns the servers and this node according to the assignment, or as known at startup.
    fn assigned_directory(&self) -> MemberDirectory {
        let state = &self.handle.view.read().state;
        if state.cluster().is_some() {
            directory_of(state).servers_and(self.node_id)
        } else {
            (*self.initial_directory).clone()
        }
    }

    fn publish(&self, directory: MemberDirectory) {
        if **self.directory.borrow() != directory {
            self.directory.send_replace(Arc::new(directory));
        }
    }

    fn set_leader(&self, leader: Option<RaftId>) {
        if *self.notifications.leader.borrow() != leader {
            let status = &mut self.handle.view.write().status;
            status.set_leader(leader, status.term);
            self.notifications.leader.send_replace(leader);
            self.notifications.revision.send_modify(|revision| *revision += 1);
        }
    }

    /// Handles inputs from the [`Handle`], as a server's loop would.
    async fn serve(&self, inputs: &mut Receiver<Input>) -> Result<LoopExit, NodeError> {
        let mut has_assignment = self.has_assignment.subscribe();
        let mut waiting = Vec::<Waiter<()>>::new();
        let mut deadline_checks = tokio::time::interval(DEADLINE_CHECK_INTERVAL);
        loop {
            let input = tokio::select! {
                Some(input) = inputs.recv() => Some(input),
                // The sender lives as long as this loop.
                _ = has_assignment.changed() => None,
                _ = deadline_checks.tick(), if !waiting.is_empty() => None,
            };
            match input {
                Some(Input::Stop) => return Ok(LoopExit::Stopped),
                Some(Input::Peer(PeerEvent::Removed { by })) => {
                    return Err(NodeError::Removed { own: self.node_id, by });
                }
                Some(Input::Propose(proposal)) => {
                    proposal.waiting.fail(AttemptError::NotLeader(*self.notifications.leader.borrow()));
                }
                Some(Input::Barrier(barrier)) => waiting.push(barrier),
                // The caller may have dropped the receiver.
                Some(Input::Ping(answer)) => _ = answer.send(()),
                // The remaining inputs apply only to servers.
                Some(_) | None => {}
            }
            if *has_assignment.borrow_and_update() {
                waiting.drain(..).for_each(|waiting| waiting.answer(()));
            }
            let now = Instant::now();
            waiting
                .extract_if(.., |waiting| waiting.deadline <= now)
                .for_each(|waiting| waiting.fail(AttemptError::Unknown));
        }
    }
}

/// Waits until `time` has passed without a lease renewal. Returns immediately when a renewal fails, so that the caller
/// can search for the leader.
async fn wait_for_heartbeat_due(
    mut renewed: watch::Receiver<RenewalHistory>,
    time: Duration,
    on_leader: impl Fn(Option<NodeId>),
) {
    while let Ok(Ok(())) = tokio::time::timeout(time, renewed.changed()).await {
        let RenewalHistory { leader, .. } = *renewed.borrow_and_update();
        if leader.is_none() {
            return;
        }
        on_leader(leader);
    }
}

/// Why the worker stopped following a server.
enum StreamEnd {
    Exit(LoopExit),
    Broken(String),
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Level, NodeRole, Term, Timestamp};
    use futures_util::FutureExt as _;

    use super::*;
    use crate::transport::Member;
    use crate::transport::tests::rig::{Cluster, node, wait_for};

    fn host(name: &str, role: NodeRole) -> NewNode {
        let name = name.parse().unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        NewNode { key: Hash::of(b"its key"), understands: Level::NEWEST, name, address, role }
    }

    /// Returns the assignment of node 2 in a cluster with one server.
    fn assignment() -> Vec<u8> {
        let cluster = ClusterId::from_bytes([7; 16]);
        let first = host("alpha", NodeRole::Auto);
        let bootstrap =
            Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        let mut state = State::default();
        let commands = [(Some(Term(1)), bootstrap), (None, Command::Admit(host("beta", NodeRole::Worker)))];
        for (index, (decided_in, command)) in (1..).zip(commands) {
            state.apply(index, Term(1), &LogEntry { at: Timestamp(0), decided_in, request: None, command });
        }
        state.assignment(node(1), 9).encode()
    }

    #[tokio::test]
    async fn renewals_suppress_heartbeats_and_a_failed_renewal_starts_a_leader_search() {
        let renewed = watch::Sender::new(RenewalHistory::default());
        let leaders = watch::Sender::new(None);
        let meet = |leader| _ = leaders.send_replace(leader);
        let mut resting = Box::pin(wait_for_heartbeat_due(renewed.subscribe(), Duration::from_secs(3600), meet));
        let mut rests = |leader| {
            renewed.send_replace(RenewalHistory { leader, ..RenewalHistory::default() });
            (&mut resting).now_or_never().is_none()
        };
        for leader in [1, 2].map(|leader| Some(NodeId(leader))) {
            assert!(rests(leader) && *leaders.borrow() == leader, "the leader has renewed the lease");
        }
        assert!(!rests(None), "no leader has renewed the lease");
        wait_for_heartbeat_due(renewed.subscribe(), Duration::from_millis(1), meet).await;
    }

    #[tokio::test]
    async fn a_list_of_unreachable_servers_does_not_replace_the_known_servers() {
        let Cluster { nodes, .. } = Cluster::pair().await;
        let [server, own] = nodes.try_into().ok().unwrap();
        let nowhere = Member {
            address: "127.0.0.1:1".parse().unwrap(),
            ..server.directory.borrow().get(node(0)).unwrap().clone()
        };
        *server.recorder.servers.lock().unwrap() = MemberDirectory::of([0, 8].map(|at| (node(at), nowhere.clone())));
        let common = CommonParts::of(node(1), &own);
        let directories = common.directory.subscribe();
        let (handle, _ended) = follow(common, RaftId(0));
        wait_for("the list", || (), || directories.borrow().get(node(8)).is_some()).await;
        handle.renewals.send_replace(RenewalHistory {
            leader: Some(node(0)),
            last_server: Some(node(8)),
            ..RenewalHistory::default()
        });
        wait_for(
            "a leader other than the one that renewed the lease",
            || (),
            || handle.renewals.borrow().leader.is_none(),
        )
        .await;
        *server.recorder.assignments.lock().unwrap() = Some(vec![assignment()]);
        let has_assignment = || handle.read(|state, _| state.cluster().is_some()).unwrap();
        wait_for("the assignment", || (), has_assignment).await;
        wait_for("the list to be cleared", || (), || directories.borrow().get(node(8)).is_none()).await;
    }
}
