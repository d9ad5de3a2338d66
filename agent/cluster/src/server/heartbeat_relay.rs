//! The relay of heartbeats: a server passes on to the leader what came in while its last such call was under way, all
//! at once. So the leader's work hardly grows with the number of hosts, and no host has to connect anew when another
//! server leads.
//!
//! A host that follows the leader itself turns to other servers for its renewals once the leader has led for some
//! minutes, not all hosts at once. If a server is no help, the host asks the next one. So it has its lease for as long
//! as it reaches a server that reaches the leader.
//!
//! ```text
//!   Lease, Beat ──▶ queue ── one batch at a time ──▶ this node's loop, where it leads
//!                                              └───▶ whoever leads
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_core::types::NodeId;
use blixard_core::upgrade::Agent;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{Handle, Workers};
use crate::transport::{Beat, Denials, Heartbeat, LeaseError, Passed};

/// Most heartbeats that wait: by far more than hosts follow one server.
const QUEUE: usize = 16_384;
/// Most heartbeats that are passed on at once.
const BATCH: usize = 4096;
/// How often a server describes its agent to the leader, which may have changed since.
const DESCRIBE: Duration = Duration::from_secs(1);

/// A heartbeat on its way.
pub(crate) struct Passing {
    heartbeat: Heartbeat,
    /// The caller, which hears which node leads and has renewed the lease.
    answer: Option<oneshot::Sender<Result<NodeId, LeaseError>>>,
}

/// The parts with which a server serves the nodes that follow it.
#[derive(Clone)]
pub(crate) struct Serving {
    pub workers: Workers,
    /// The queue of heartbeats to be passed on.
    relay: mpsc::Sender<Passing>,
    /// Whether the last heartbeats that were passed on have reached the leader.
    passes: Arc<AtomicBool>,
}

impl Serving {
    /// The parts, and the other end of the queue of heartbeats.
    pub fn new(workers: Workers) -> (Self, mpsc::Receiver<Passing>) {
        let (relay, waiting) = mpsc::channel(QUEUE);
        (Self { workers, relay, passes: Arc::new(AtomicBool::new(true)) }, waiting)
    }
}

/// Passes on the queued heartbeats, and describes this node's own agent, until it is dropped.
pub(super) async fn run(handle: Handle, mut waiting: mpsc::Receiver<Passing>) {
    let (mut batch, mut describe_at) = (Vec::new(), Instant::now());
    loop {
        tokio::select! {
            received = waiting.recv_many(&mut batch, BATCH) => if received == 0 { return },
            () = tokio::time::sleep_until(describe_at) => {
                // A leader knows its own agent.
                if !handle.leads() {
                    let heartbeat = Heartbeat { node: handle.node(), epoch: None, agent: handle.agent() };
                    batch.push(Passing { heartbeat, answer: None });
                }
                describe_at = Instant::now() + DESCRIBE;
            }
        }
        // A node that has given up sends another heartbeat.
        batch.retain(|passing| passing.answer.as_ref().is_none_or(|answer| !answer.is_closed()));
        if batch.is_empty() {
            continue;
        }
        let outcome = handle.pass(batch.iter().map(|passing| passing.heartbeat).collect()).await;
        let (leader, denials) = match outcome {
            Ok((leader, denials)) => (Ok(leader), denials),
            Err(error) => (Err(error), Vec::new()),
        };
        let denials = denials.into_iter().chain(std::iter::repeat(None));
        for (Passing { answer, .. }, denial) in batch.drain(..).zip(denials) {
            let answered = denial.map_or_else(|| leader.clone(), |why| Err(LeaseError::Denied(why)));
            // The node may not wait for an answer, or not any more.
            let _ = answer.map(|answer| answer.send(answered));
        }
    }
}

impl Handle {
    /// Tells the leader that a node is there, and has it renew the node's lease where that is wanted. Returns the node
    /// that leads.
    ///
    /// # Errors
    /// Within a few seconds; `NoLeader` where this node is no server.
    pub async fn relay(&self, heartbeat: Heartbeat) -> Result<NodeId, LeaseError> {
        let (answer, answered) = oneshot::channel();
        self.queue(Passing { heartbeat, answer: Some(answer) })?;
        answered.await.unwrap_or(Err(LeaseError::NoLeader))
    }

    /// Takes the heartbeat of a member that is no server, for the leader. Returns which node leads, and which servers
    /// there are.
    pub fn heard(&self, node: NodeId, agent: Agent) -> Beat {
        // The member sends it again.
        let _ = self.queue(Passing { heartbeat: Heartbeat { node, epoch: None, agent }, answer: None });
        // The leader is named only if the last heartbeats have reached it: a node that can't be reached is no help.
        let passes = self.serving.as_ref().is_some_and(|serving| serving.passes.load(Ordering::Relaxed));
        let servers = self.directory.borrow().only_servers();
        let applied = self.read(|_, standing| standing.applied).unwrap_or_default();
        Beat { leader: self.leader().filter(|_| passes), servers, applied }
    }

    fn queue(&self, passing: Passing) -> Result<(), LeaseError> {
        let serving = self.serving.as_ref().ok_or(LeaseError::NoLeader)?;
        serving.relay.try_send(passing).map_err(|_| LeaseError::NoLeader)
    }

    /// The node that leads, as far as this one knows.
    fn leader(&self) -> Option<NodeId> {
        self.leaders.borrow().and_then(|raft| self.directory.borrow().node_of(raft))
    }

    async fn pass(&self, heartbeats: Vec<Heartbeat>) -> Result<(NodeId, Denials), LeaseError> {
        let passed = self.pass_to_leader(heartbeats).await;
        if let Some(serving) = &self.serving {
            serving.passes.store(passed.is_ok(), Ordering::Relaxed);
        }
        passed
    }

    async fn pass_to_leader(&self, heartbeats: Vec<Heartbeat>) -> Result<(NodeId, Denials), LeaseError> {
        let mut leaders = self.leaders.clone();
        // Marked before the leader is looked up, so that no change is missed.
        leaders.mark_unchanged();
        if self.leads() {
            return Ok((self.node(), self.take_heartbeats(heartbeats).await?));
        }
        let to = self.leader().ok_or(LeaseError::NoLeader)?;
        tokio::select! {
            passed = self.transport.pass_heartbeats(to, &heartbeats) => {
                let Passed { denials, outlook, straying } = passed?;
                self.outlook.send_replace(outlook);
                self.straying.send_replace(straying);
                Ok((to, denials))
            }
            // The next leader is asked sooner than the old one gives up.
            _ = leaders.changed() => Err(LeaseError::NoLeader),
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::state::State;
    use blixard_core::types::NodeEpoch;

    use super::*;
    use crate::server::local_view::{self, Standing};
    use crate::server::{Common, INBOX, News};
    use crate::transport::tests::rig::{Cluster, UNANSWERED, node, raft, wait_for};

    fn renewal(of: u64, epoch: NodeEpoch) -> Heartbeat {
        Heartbeat { node: NodeId(of), epoch: Some(epoch), agent: Agent::default() }
    }

    #[tokio::test]
    async fn each_hears_what_the_leader_says_to_it_and_nobody_waits_for_one_that_leads_no_more() {
        let Cluster { nodes, .. } = Cluster::pair().await;
        let [leader, own] = nodes.try_into().ok().unwrap();
        let common = Common::of(node(1), &own);
        let (inbox, _inputs) = mpsc::channel(INBOX);
        let (serving, waiting) = Serving::new(Workers::default());
        let news = News::default();
        let known = local_view::Shared::new(State::default(), Standing::outside(node(1)));
        let handle = Handle::new(&common, inbox, known, &news, Some(serving));
        let relaying = tokio::spawn(run(handle.clone(), waiting));

        assert_eq!(handle.relay(renewal(7, NodeEpoch(2))).await, Err(LeaseError::NoLeader));
        news.leader.send_replace(Some(raft(0)));
        let denied = |why: &str| Err(LeaseError::Denied(why.to_owned()));
        let (one, other) = tokio::join!(handle.relay(renewal(7, NodeEpoch(2))), handle.relay(renewal(8, NodeEpoch(3))));
        assert_eq!((one, other), (denied("7 at 2"), denied("8 at 3")));

        let asked = || leader.recorder.heartbeats.load(Ordering::Relaxed);
        let before = asked();
        let (unanswered, ()) = tokio::join!(handle.relay(renewal(7, UNANSWERED)), async {
            wait_for("the leader to be asked", || (), || asked() > before).await;
            news.leader.send_replace(None);
        });
        assert_eq!(unanswered, Err(LeaseError::NoLeader));
        news.leader.send_replace(Some(raft(0)));
        assert_eq!(handle.heard(NodeId(8), Agent::default()).leader, None, "nothing has come to it yet");
        assert_eq!(
            handle.relay(Heartbeat { node: NodeId(7), epoch: None, agent: Agent::default() }).await,
            Ok(node(0))
        );
        assert_eq!(handle.heard(NodeId(8), Agent::default()).leader, Some(node(0)));
        relaying.abort();
    }
}
