//! Forwards heartbeats to the leader. A server sends everything that arrived during its previous call as one batch, so
//! the leader's load barely grows with the number of hosts, and no host has to reconnect when the leader changes.
//!
//! A host that follows the leader directly moves its renewals to other servers once the leader has been stable for a
//! few minutes; hosts stagger this move. If a server fails, the host tries the next. A host therefore keeps its lease
//! as long as it can reach a server that can reach the leader.
//!
//! ```text
//!   Lease, Beat ──▶ queue ────── in batches ───────▶ this node's loop, if it is the leader
//!                                              └───▶ the remote leader
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_core::upgrade::AgentInfo;
use blixard_model::types::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{AssignmentWatchers, Handle};
use crate::transport::{BatchResponse, Beat, Denials, Heartbeat, LeaseError};

/// Maximum number of queued heartbeats. Far more than the number of hosts that follow one server.
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of heartbeats forwarded in one call.
const MAX_BATCH: usize = 4096;
/// How long a batch waits for the responses to earlier ones. On a slow link, several calls then overlap.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(250);
/// Interval at which a server reports its own agent to the leader, which may have changed.
const AGENT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A queued heartbeat.
pub(crate) struct QueuedHeartbeat {
    heartbeat: Heartbeat,
    /// Receives the id of the leader that renewed the lease.
    answer: Option<oneshot::Sender<Result<NodeId, LeaseError>>>,
}

/// State that a server needs to serve the workers that follow it.
#[derive(Clone)]
pub(crate) struct WorkerService {
    pub watchers: AssignmentWatchers,
    /// Queue of heartbeats to forward.
    queue: mpsc::Sender<QueuedHeartbeat>,
    /// Whether the last forwarded batch reached the leader.
    reaches_leader: Arc<AtomicBool>,
}

impl WorkerService {
    /// Returns the state and the receiving end of the heartbeat queue.
    pub fn new(workers: AssignmentWatchers) -> (Self, mpsc::Receiver<QueuedHeartbeat>) {
        let (queue, waiting) = mpsc::channel(QUEUE_CAPACITY);
        (Self { watchers: workers, queue, reaches_leader: Arc::new(AtomicBool::new(true)) }, waiting)
    }
}

/// Forwards queued heartbeats and reports this node's own agent until the future is dropped.
pub(super) async fn run(handle: Handle, mut waiting: mpsc::Receiver<QueuedHeartbeat>) {
    let mut batch = Vec::new();
    let mut calls = JoinSet::new();
    let mut last_leader = None;
    let mut report_at = Instant::now();

    loop {
        tokio::select! {
            received = waiting.recv_many(&mut batch, MAX_BATCH) => if received == 0 { return },
            () = tokio::time::sleep_until(report_at) => {
                // The leader reads its own agent directly.
                if !handle.is_leader() {
                    let heartbeat = Heartbeat { node: handle.node(), epoch: None, agent: handle.agent() };
                    batch.push(QueuedHeartbeat { heartbeat, answer: None });
                }
                report_at = Instant::now() + AGENT_REPORT_INTERVAL;
            }
        }

        // Skip callers that have given up; they send a new heartbeat.
        batch.retain(|queued| queued.answer.as_ref().is_none_or(|answer| !answer.is_closed()));
        if batch.is_empty() {
            continue;
        }

        // A server forgets its leader after a second without Raft messages, but may still reach it with this call.
        last_leader = handle.leader().or(last_leader);
        calls.spawn(handle.clone().forward_batch(last_leader, std::mem::take(&mut batch)));

        let all_completed = async { while calls.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(MAX_BATCH_DELAY, all_completed).await;
    }
}

impl Handle {
    /// Forwards a node's heartbeat to the leader, which renews the lease if requested. Returns the leader.
    ///
    /// # Errors
    /// Fails within about the renewal timeout. Returns `NoLeader` if this node is not a server.
    pub async fn forward_heartbeat(&self, heartbeat: Heartbeat) -> Result<NodeId, LeaseError> {
        let (answer, answered) = oneshot::channel();
        self.queue(QueuedHeartbeat { heartbeat, answer: Some(answer) })?;
        answered.await.unwrap_or(Err(LeaseError::NoLeader))
    }

    /// Queues a worker's heartbeat for the leader. Returns the current leader and servers.
    pub fn on_worker_heartbeat(&self, node: NodeId, agent: AgentInfo) -> Beat {
        // A heartbeat that cannot be queued is dropped, because the worker sends another.
        let _ = self.queue(QueuedHeartbeat { heartbeat: Heartbeat { node, epoch: None, agent }, answer: None });

        let reaches_leader =
            self.serving.as_ref().is_some_and(|serving| serving.reaches_leader.load(Ordering::Relaxed));
        let servers = self.directory.borrow().only_servers();
        let applied = self.read(|_, status| status.applied).unwrap_or_default();
        // Report the leader only if the last batch reached it: an unreachable leader is of no use to the worker.
        let leader = if reaches_leader { self.leader() } else { None };
        Beat { leader, servers, applied }
    }

    fn queue(&self, queued: QueuedHeartbeat) -> Result<(), LeaseError> {
        let serving = self.serving.as_ref().ok_or(LeaseError::NoLeader)?;
        serving.queue.try_send(queued).map_err(|_| LeaseError::NoLeader)
    }

    /// Returns the leader known to this node.
    fn leader(&self) -> Option<NodeId> {
        self.leaders.borrow().and_then(|raft| self.directory.borrow().node_of(raft))
    }

    /// Sends a batch to `leader`, and responds to its callers.
    async fn forward_batch(self, leader: Option<NodeId>, batch: Vec<QueuedHeartbeat>) {
        let outcome = self.send_to_leader(leader, batch.iter().map(|queued| queued.heartbeat).collect()).await;
        if let Some(serving) = &self.serving {
            serving.reaches_leader.store(outcome.is_ok(), Ordering::Relaxed);
        }
        let (leader, denials) = match outcome {
            Ok((leader, denials)) => (Ok(leader), denials),
            Err(error) => (Err(error), Vec::new()),
        };
        let denials = denials.into_iter().chain(std::iter::repeat(None));
        for (QueuedHeartbeat { answer, .. }, denial) in batch.into_iter().zip(denials) {
            let answered = denial.map_or_else(|| leader.clone(), |why| Err(LeaseError::Denied(why)));
            // The caller may not be waiting for a response.
            let _ = answer.map(|answer| answer.send(answered));
        }
    }

    async fn send_to_leader(
        &self,
        leader: Option<NodeId>,
        heartbeats: Vec<Heartbeat>,
    ) -> Result<(NodeId, Denials), LeaseError> {
        if self.is_leader() {
            return Ok((self.node(), self.handle_heartbeats(self.node(), heartbeats).await?));
        }
        let to = leader.filter(|leader| *leader != self.node()).ok_or(LeaseError::NoLeader)?;
        let raft = self.directory.borrow().get(to).and_then(|member| member.raft);
        let mut leaders = self.leaders.clone();
        tokio::select! {
            passed = self.transport.forward_heartbeats(to, &heartbeats, self.lease_terms().renewal_timeout()) => {
                let BatchResponse { denials, pending_upgrade: outlook, lagging: straying } = passed?;
                self.outlook.send_replace(outlook);
                self.set_lagging(straying);
                Ok((to, denials))
            }
            // Retry with the new leader rather than wait for the call to the old one to time out.
            _ = leaders.wait_for(|known| known.is_some() && *known != raft) => Err(LeaseError::NoLeader),
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::state::State;
    use blixard_model::types::NodeEpoch;

    use super::*;
    use crate::server::local_view::{self, RaftStatus};
    use crate::server::{CommonParts, INBOX_CAPACITY, PublishedValues};
    use crate::transport::tests::rig::{Cluster, UNANSWERED, node, raft, wait_for};

    fn renewal(of: u64, epoch: NodeEpoch) -> Heartbeat {
        Heartbeat { node: NodeId(of), epoch: Some(epoch), agent: AgentInfo::default() }
    }

    #[tokio::test]
    async fn each_caller_gets_its_own_response_and_a_leader_change_cancels_the_call() {
        let Cluster { nodes, .. } = Cluster::pair().await;
        let [leader, own] = nodes.try_into().ok().unwrap();
        let common = CommonParts::of(node(1), &own);
        let (inbox, _inputs) = mpsc::channel(INBOX_CAPACITY);
        let (serving, waiting) = WorkerService::new(AssignmentWatchers::default());
        let notifications = PublishedValues::default();
        let view = local_view::SharedView::new(State::default(), RaftStatus::for_worker(node(1)));
        let handle = Handle::new(&common, inbox, view, &notifications, Some(serving));
        let forwarding = tokio::spawn(run(handle.clone(), waiting));

        assert_eq!(handle.forward_heartbeat(renewal(7, NodeEpoch(2))).await, Err(LeaseError::NoLeader));
        notifications.leader.send_replace(Some(raft(0)));
        let denied = |why: &str| Err(LeaseError::Denied(why.to_owned()));
        let (one, other) = tokio::join!(
            handle.forward_heartbeat(renewal(7, NodeEpoch(2))),
            handle.forward_heartbeat(renewal(8, NodeEpoch(3)))
        );
        assert_eq!((one, other), (denied("7 at 2"), denied("8 at 3")));

        let has_arrived = || leader.recorder.unanswered_batches.load(Ordering::Relaxed) > 0;
        let (unanswered, ()) = tokio::join!(handle.forward_heartbeat(renewal(7, UNANSWERED)), async {
            wait_for("a request to the leader", || (), has_arrived).await;
            notifications.leader.send_replace(None);
            let overlapping = handle.forward_heartbeat(renewal(8, NodeEpoch(3))).await;
            assert_eq!(overlapping, denied("8 at 3"), "the last known leader gets the next batch");
            notifications.leader.send_replace(Some(raft(1)));
        });
        assert_eq!(unanswered, Err(LeaseError::NoLeader));
        notifications.leader.send_replace(Some(raft(0)));
        assert_eq!(
            handle.on_worker_heartbeat(NodeId(8), AgentInfo::default()).leader,
            None,
            "no response has arrived yet"
        );
        assert_eq!(
            handle.forward_heartbeat(Heartbeat { node: NodeId(7), epoch: None, agent: AgentInfo::default() }).await,
            Ok(node(0))
        );
        assert_eq!(handle.on_worker_heartbeat(NodeId(8), AgentInfo::default()).leader, Some(node(0)));
        forwarding.abort();
    }
}
