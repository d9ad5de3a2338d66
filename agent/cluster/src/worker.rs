//! The loop of a worker, a node that is no server. It holds no log: a server sends it its assignment.
//!
//! ```text
//!             stream of any server: its assignment, whole, as of no earlier than it was asked for
//!  (nothing) ─────────────────────────────────────────────────────────────▶ known ──▶ directory, handle, worker
//!                 │ enlisted: the loop ends, and this node begins anew as a server
//!                 │ the stream ends, or says something older: the next server is asked
//! ```
//!
//! The leader hears of the worker at least every 1.5 seconds, by way of a server: a renewal of its lease says that it
//! is there, and without one a beat does. After 30 beats without any answer the worker asks the addresses in
//! `cluster.servers` where the servers are.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_core::state::{Assignment, State};
use blixard_core::types::{NodeId, RaftId};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::{oneshot, watch};

use crate::server::local_view::{self, Standing};
use crate::server::{
    Attempt, Common, End, Ended, Handle, INBOX, Input, News, NodeError, Renewed, Waiting, directory_of, input,
};
use crate::transport::{Assignments, Beat, Directory, FollowError, Transport};

/// How long the leader may hear nothing of this node before this node sends a beat. The leader takes a worker for
/// silent after three seconds.
const BEAT: Duration = Duration::from_millis(1500);
/// The pause before a server that was no help is asked again, and between two servers while the leader is sought.
const PAUSE: Duration = Duration::from_millis(100);
/// After so many beats in a row without an answer, the configured servers are asked where the servers are.
const UNANSWERED: u32 = 30;
/// How often the deadlines of callers are checked.
const LOOK: Duration = Duration::from_millis(100);

/// Starts the loop on the current tokio runtime; `spent` is the last raft id that this node had, which it never has again.
pub fn follow(common: Common, spent: RaftId) -> (Handle, Ended) {
    let (inbox, mut inputs) = channel(INBOX);
    let news = News::default();
    let known = local_view::Shared::new(State::default(), Standing::outside(common.node));
    let handle = Handle::new(&common, inbox, known.clone(), &news, None);
    let Common { node, transport, directory, .. } = common;
    let (is_told, _) = watch::channel(false);
    let applied = handle.applied();
    let joined = directory.borrow().clone();
    let worker =
        Worker { own: node, spent, known: known.clone(), applied, transport, joined, directory, news, is_told };
    let (end, ended) = oneshot::channel();
    tokio::spawn(async move {
        let result = tokio::select! {
            result = worker.follow() => result,
            result = worker.serve(&mut inputs) => result,
            () = worker.beat() => unreachable!("it goes on for ever"),
        };
        input::turn_away(&mut inputs).await;
        known.change().has_ended = true;
        // Nobody waits for the end of a node whose agent is gone.
        let _ = end.send(result);
    });
    (handle, ended)
}

struct Worker {
    own: NodeId,
    spent: RaftId,
    known: local_view::Shared,
    /// The last log entry that this node has heard of, which the handles read.
    applied: Arc<AtomicU64>,
    transport: Arc<Transport>,
    /// The servers that this node knew before this start.
    joined: Arc<Directory>,
    directory: watch::Sender<Arc<Directory>>,
    news: News,
    /// Whether this node has got an assignment since the agent started.
    is_told: watch::Sender<bool>,
}

impl Worker {
    /// Follows one server after the other, and does what they assign.
    async fn follow(&self) -> Result<End, NodeError> {
        for turn in 0.. {
            if let Some(server) = self.server(turn) {
                let reason = match self.transport.follow(server).await {
                    Ok(mut assignments) => {
                        let listened = self.listen(server, &mut assignments).await?;
                        self.news.followed.send_replace(None);
                        match listened {
                            Listened::End(end) => return Ok(end),
                            Listened::Broken(reason) => reason,
                        }
                    }
                    Err(error) => blixard_sys::error_chain(&error),
                };
                tracing::debug!(peer = %server, reason, "another server is asked what there is to do");
            }
            tokio::time::sleep(PAUSE).await;
        }
        unreachable!("there are more turns than time")
    }

    async fn listen(&self, server: NodeId, assignments: &mut Assignments) -> Result<Listened, NodeError> {
        let mut is_first = true;
        loop {
            let bytes = match assignments.next().await {
                Ok(bytes) => bytes,
                Err(FollowError::Removed { to }) => return Err(NodeError::Removed { own: self.own, by: to }),
                Err(error) => return Ok(Listened::Broken(blixard_sys::error_chain(&error))),
            };
            let known = self.known.look().standing.applied;
            let assignment = Assignment::decode(&bytes, known);
            let told = assignment.and_then(|assignment| Ok((assignment.applied, assignment.state()?)));
            let (applied, state) = match told {
                Ok(told) => told,
                Err(error) => {
                    let error = blixard_sys::error_chain(&error);
                    tracing::warn!(peer = %server, error, "cannot use the assignment of a server");
                    return Ok(Listened::Broken(error));
                }
            };
            if is_first {
                tracing::info!(peer = %server, applied, "this node follows a server");
                self.news.followed.send_replace(Some(server));
                is_first = false;
            }
            if state.is_removed(self.own) {
                return Err(NodeError::Removed { own: self.own, by: server });
            }
            if let Some(raft) = state.is_enlisted(self.own, self.spent) {
                return Ok(Listened::End(End::Enlisted(raft)));
            }
            self.take(applied, state);
        }
    }

    fn take(&self, applied: u64, state: State) {
        {
            let mut known = self.known.change();
            known.state = state;
            known.standing.applied = applied;
        }
        self.publish(self.told());
        self.applied.fetch_max(applied, Ordering::Relaxed);
        self.is_told.send_replace(true);
        self.news.assignment.send_modify(|revision| *revision += 1);
        self.news.revision.send_modify(|revision| *revision += 1);
    }

    /// The server to ask at this turn.
    fn server(&self, turn: usize) -> Option<NodeId> {
        let directory = self.directory.borrow();
        let servers: Vec<NodeId> = directory.servers().map(|(node, _)| node).filter(|node| *node != self.own).collect();
        // The nodes begin with different servers.
        let at = turn.wrapping_add(usize::try_from(self.own.0).unwrap_or_default());
        servers.get(at.checked_rem(servers.len())?).copied()
    }

    /// Tells a server that this node is there, and hears which node leads. It asks the server that helps to renew its
    /// lease, or else the one that it follows. Where that one knows no leader, it asks one after the other.
    async fn beat(&self) {
        let (mut turn, mut unanswered, mut is_heard) = (0, 0, true);
        loop {
            let Renewed { leader, helped, .. } = *self.news.renewed.borrow();
            let near = leader.and(helped).or(*self.news.followed.borrow());
            let to = near.filter(|_| is_heard).or_else(|| self.server(turn));
            let agent = *self.news.agent.borrow();
            let mut answer = match to {
                Some(to) => self.transport.beat(to, agent).await.ok(),
                None => None,
            };
            is_heard = answer.as_ref().is_some_and(|beat| beat.leader.is_some());
            unanswered = if answer.is_some() { 0 } else { unanswered + 1 };
            if unanswered >= UNANSWERED {
                unanswered = 0;
                answer = self.transport.beat_configured().await;
            }
            self.note(answer);
            if !is_heard {
                // Otherwise the server that helped with the last renewal would be asked for ever, once no renewal
                // succeeds any more.
                self.news.renewed.send_if_modified(|renewed| renewed.leader.take().is_some());
                turn = turn.wrapping_add(1);
                turn = turn.wrapping_add(usize::from(self.server(turn) == to));
            }
            if is_heard {
                rest(self.news.renewed.subscribe(), BEAT, |leader| self.meet_leader(leader)).await;
            } else {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    fn note(&self, beat: Option<Beat>) {
        let Some(Beat { leader, servers, applied }) = beat else { return self.set_leader(None) };
        self.applied.fetch_max(applied, Ordering::Relaxed);
        if applied > self.known.look().standing.applied && servers.servers().next().is_some() {
            self.meet(&servers);
        }
        self.meet_leader(leader);
    }

    fn meet_leader(&self, leader: Option<NodeId>) {
        self.set_leader(leader.and_then(|node| self.directory.borrow().get(node)?.raft));
    }

    /// Adds servers that are newer than those of the assignment, none of which this node may be able to reach any more.
    /// The old ones stay until a server sends an assignment, as the new ones are only one member's word.
    fn meet(&self, newer: &Directory) {
        let told = self.told();
        let all = newer.members().chain(told.members());
        self.publish(Directory::of(all.map(|(node, member)| (node, member.clone()))));
    }

    /// The servers and this node, by the assignment or as known before this start.
    fn told(&self) -> Directory {
        let state = &self.known.look().state;
        if state.cluster().is_some() { directory_of(state).servers_and(self.own) } else { (*self.joined).clone() }
    }

    fn publish(&self, directory: Directory) {
        if **self.directory.borrow() != directory {
            self.directory.send_replace(Arc::new(directory));
        }
    }

    fn set_leader(&self, leader: Option<RaftId>) {
        if *self.news.leader.borrow() != leader {
            let standing = &mut self.known.change().standing;
            standing.set_leader(leader, standing.term);
            self.news.leader.send_replace(leader);
            self.news.revision.send_modify(|revision| *revision += 1);
        }
    }

    /// Answers callers as a server's loop would.
    async fn serve(&self, inputs: &mut Receiver<Input>) -> Result<End, NodeError> {
        let (mut is_told, mut waiting) = (self.is_told.subscribe(), Vec::<Waiting<()>>::new());
        let mut looks = tokio::time::interval(LOOK);
        loop {
            let input = tokio::select! {
                Some(input) = inputs.recv() => Some(input),
                // The sender lives as long as this loop.
                _ = is_told.changed() => None,
                _ = looks.tick(), if !waiting.is_empty() => None,
            };
            match input {
                Some(Input::Stop) => return Ok(End::Stopped),
                Some(Input::Removed { by }) => return Err(NodeError::Removed { own: self.own, by }),
                Some(Input::Propose(proposal)) => {
                    proposal.waiting.fail(Attempt::NotLeader(*self.news.leader.borrow()));
                }
                Some(Input::Barrier(barrier)) => waiting.push(barrier),
                // The caller may have gone.
                Some(Input::Respond(answer)) => _ = answer.send(()),
                // All others are between servers.
                Some(_) | None => {}
            }
            if *is_told.borrow_and_update() {
                waiting.drain(..).for_each(|waiting| waiting.answer(()));
            }
            let now = Instant::now();
            waiting
                .extract_if(.., |waiting| waiting.deadline <= now)
                .for_each(|waiting| waiting.fail(Attempt::Unknown));
        }
    }
}

/// Returns once the leader has heard nothing of this node for so long. Each renewal of this node's lease counts. A
/// failed one ends the rest at once, as it is time to look for the leader.
async fn rest(mut renewed: watch::Receiver<Renewed>, time: Duration, meet_leader: impl Fn(Option<NodeId>)) {
    while let Ok(Ok(())) = tokio::time::timeout(time, renewed.changed()).await {
        let Renewed { leader, .. } = *renewed.borrow_and_update();
        if leader.is_none() {
            return;
        }
        meet_leader(leader);
    }
}

/// The reason why a server isn't listened to any more.
enum Listened {
    End(End),
    Broken(String),
}

#[cfg(test)]
mod tests {
    use blixard_core::command::{Command, Entry, NewNode};
    use blixard_core::types::{ClusterId, Hash, Level, NodeRole, Term, Timestamp};
    use futures_util::FutureExt as _;

    use super::*;
    use crate::transport::Member;
    use crate::transport::tests::rig::{Cluster, node, wait_for};

    fn host(name: &str, role: NodeRole) -> NewNode {
        let (name, address) = (name.parse().unwrap(), "127.0.0.1:1".parse().unwrap());
        NewNode { key: Hash::of(b"its key"), understands: Level::NEWEST, name, address, role }
    }

    /// The assignment of node 2 in a cluster of one server.
    fn assignment() -> Vec<u8> {
        let (cluster, first) = (ClusterId::from_bytes([7; 16]), host("alpha", NodeRole::Auto));
        let found =
            Command::Found { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        let mut state = State::default();
        let commands = [(Some(Term(1)), found), (None, Command::Admit(host("beta", NodeRole::Worker)))];
        for (index, (decided_in, command)) in (1..).zip(commands) {
            state.apply(index, Term(1), &Entry { at: Timestamp(0), decided_in, request: None, command });
        }
        state.assignment(node(1), 9).encode()
    }

    #[tokio::test]
    async fn whose_lease_is_renewed_need_not_say_that_it_is_there_and_who_hears_of_no_leader_looks_for_it() {
        let (renewed, leaders) = (watch::Sender::new(Renewed::default()), watch::Sender::new(None));
        let meet = |leader| _ = leaders.send_replace(leader);
        let mut resting = Box::pin(rest(renewed.subscribe(), Duration::from_secs(3600), meet));
        let mut rests = |leader| {
            renewed.send_replace(Renewed { leader, ..Renewed::default() });
            (&mut resting).now_or_never().is_none()
        };
        for leader in [1, 2].map(|leader| Some(NodeId(leader))) {
            assert!(rests(leader) && *leaders.borrow() == leader, "the leader has renewed it");
        }
        assert!(!rests(None), "nobody has that leads");
        rest(renewed.subscribe(), Duration::from_millis(1), meet).await;
    }

    #[tokio::test]
    async fn a_list_of_servers_none_of_which_can_be_reached_keeps_nobody_from_those_that_it_knew() {
        let Cluster { nodes, .. } = Cluster::pair().await;
        let [server, own] = nodes.try_into().ok().unwrap();
        let nowhere = Member {
            address: "127.0.0.1:1".parse().unwrap(),
            ..server.directory.borrow().get(node(0)).unwrap().clone()
        };
        *server.recorder.servers.lock().unwrap() = Directory::of([0, 8].map(|at| (node(at), nowhere.clone())));
        let common = Common::of(node(1), &own);
        let directories = common.directory.subscribe();
        let (handle, _ended) = follow(common, RaftId(0));
        wait_for("the list", || (), || directories.borrow().get(node(8)).is_some()).await;
        handle.renewed.send_replace(Renewed { leader: Some(node(0)), helped: Some(node(8)), ..Renewed::default() });
        wait_for("another than who renewed its lease", || (), || handle.renewed.borrow().leader.is_none()).await;
        *server.recorder.assignments.lock().unwrap() = Some(vec![assignment()]);
        let is_told = || handle.read(|state, _| state.cluster().is_some()).unwrap();
        wait_for("what it has to do", || (), is_told).await;
        wait_for("the list to be forgotten", || (), || directories.borrow().get(node(8)).is_none()).await;
    }
}
