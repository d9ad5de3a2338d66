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

/// Time without contact with the leader after which a heartbeat is sent. The leader considers a worker unreachable
/// after three seconds.
const BEAT: Duration = Duration::from_millis(1500);
/// Delay before trying the next server, after a failure or while searching for the leader.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of consecutive unanswered heartbeats after which the configured addresses are used for rediscovery.
const UNANSWERED: u32 = 30;
/// Interval at which callers' deadlines are checked.
const LOOK: Duration = Duration::from_millis(100);

/// Starts the event loop on the current tokio runtime. `spent` is this node's last Raft id, which is never reused.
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
        // The agent may have dropped the receiver.
        let _ = end.send(result);
    });
    (handle, ended)
}

struct Worker {
    own: NodeId,
    spent: RaftId,
    known: local_view::Shared,
    /// Highest applied index reported to this node, shared with the handles.
    applied: Arc<AtomicU64>,
    transport: Arc<Transport>,
    /// Servers known at startup.
    joined: Arc<Directory>,
    directory: watch::Sender<Arc<Directory>>,
    news: News,
    /// Whether this node has received an assignment since the agent started.
    is_told: watch::Sender<bool>,
}

impl Worker {
    /// Follows each server in turn and publishes the assignments that it sends.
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
            if let Some(raft) = state.new_raft_id_of(self.own, self.spent) {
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

    /// Returns the server to try on the given attempt.
    fn server(&self, turn: usize) -> Option<NodeId> {
        let directory = self.directory.borrow();
        let servers: Vec<NodeId> = directory.servers().map(|(node, _)| node).filter(|node| *node != self.own).collect();
        // Different nodes start with different servers.
        let at = turn.wrapping_add(usize::try_from(self.own.0).unwrap_or_default());
        servers.get(at.checked_rem(servers.len())?).copied()
    }

    /// Sends heartbeats and learns the leader from the responses. Prefers the server that relays lease renewals, then
    /// the followed server. If that server knows no leader, tries the others in turn.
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
                // Otherwise, once renewals stop succeeding, the last successful relay would be used forever.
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

    /// Adds servers newer than those in the assignment, all of which may have become unreachable. The old servers are
    /// kept until the next assignment, because the new list comes from a single member and is unconfirmed.
    fn meet(&self, newer: &Directory) {
        let told = self.told();
        let all = newer.members().chain(told.members());
        self.publish(Directory::of(all.map(|(node, member)| (node, member.clone()))));
    }

    /// Returns the servers and this node according to the assignment, or as known at startup.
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

    /// Handles inputs from the [`Handle`], as a server's loop would.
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
                // The caller may have dropped the receiver.
                Some(Input::Respond(answer)) => _ = answer.send(()),
                // The remaining inputs apply only to servers.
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

/// Waits until `time` has passed without a lease renewal. Returns immediately when a renewal fails, so that the caller
/// can search for the leader.
async fn rest(mut renewed: watch::Receiver<Renewed>, time: Duration, meet_leader: impl Fn(Option<NodeId>)) {
    while let Ok(Ok(())) = tokio::time::timeout(time, renewed.changed()).await {
        let Renewed { leader, .. } = *renewed.borrow_and_update();
        if leader.is_none() {
            return;
        }
        meet_leader(leader);
    }
}

/// Why the worker stopped following a server.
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

    /// Returns the assignment of node 2 in a cluster with one server.
    fn assignment() -> Vec<u8> {
        let (cluster, first) = (ClusterId::from_bytes([7; 16]), host("alpha", NodeRole::Auto));
        let found =
            Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        let mut state = State::default();
        let commands = [(Some(Term(1)), found), (None, Command::Admit(host("beta", NodeRole::Worker)))];
        for (index, (decided_in, command)) in (1..).zip(commands) {
            state.apply(index, Term(1), &Entry { at: Timestamp(0), decided_in, request: None, command });
        }
        state.assignment(node(1), 9).encode()
    }

    #[tokio::test]
    async fn renewals_suppress_heartbeats_and_a_failed_renewal_starts_a_leader_search() {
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
    async fn a_list_of_unreachable_servers_does_not_replace_the_known_servers() {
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
