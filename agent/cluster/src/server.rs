//! The event loop of a server: the only place where the core meets disk and network. It owns raft, log, store and
//! state.
//!
//! It is one task on the thread `servers` (see `agent/servers`). Other tasks hold a [`Handle`] and send it messages.
//! Its inbox is bounded: a message that doesn't fit is dropped (raft's) or refused (a request). Every request has a
//! deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use blixard_core::command::{Answer, Command, Reply};
use blixard_core::driver::{self, Driver, Install, Message, Proposals, RefusedMessage, Role, Soft};
use blixard_core::format;
use blixard_core::lease::{Grants, Liveness};
use blixard_core::state::State;
use blixard_core::types::{ClientId, Level, NodeId, RaftId, Term};
use blixard_sys::boot_time;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use crate::store::{Beside, Store};
use crate::transport::{Directory, Member, Transport};
use crate::wal::Log;

mod apply;
mod assignments;
mod background_apply;
mod backup;
mod consistency;
mod disk;
mod feature_level;
mod followers;
mod handle;
mod heartbeat_relay;
pub(crate) mod input;
mod leader;
mod leaderless;
mod leases;
pub(crate) mod local_view;
mod notifications;
mod prefetch;
mod proposals;
mod reads;
mod snapshot;
mod ticker;

pub use apply::NodeError;
use assignments::Workers;
pub use background_apply::LONG_BYTES;
pub use handle::Handle;
use heartbeat_relay::Serving;
pub(crate) use input::{Attempt, Input, Waiting};
use input::{Introduced, Proposal};
pub use leader::ticks_of;
pub(crate) use leases::Renewed;
pub use local_view::Standing;
pub(crate) use notifications::News;
pub use prefetch::{Ahead, Bring};
pub use proposals::{PATIENCE, ProposeError};
pub use ticker::now;

/// How often raft's clock ticks.
pub const TICK: Duration = Duration::from_millis(10);
/// Messages and requests that wait for the loop.
pub(crate) const INBOX: usize = 4096;
/// Most inputs that are taken before raft's turn comes: all that came in while the disk wrote are one batch.
const BATCH: usize = 1024;
/// A worker that the leader hasn't heard for this long does not answer.
const SILENT_TICKS: u64 = 300;
/// Most members whose word this node takes about themselves; by far more than join while it is away.
const MAX_INTRODUCED: usize = 256;
/// The index in the answer of a leader's agent that refuses by itself, without an entry: entries are counted from 1.
const BY_NO_ENTRY: u64 = 0;

/// The parts of a server's loop.
pub struct Parts {
    pub common: Common,
    pub raft: RaftId,
    pub driver: Driver,
    pub log: Log,
    pub store: Store,
    pub state: State,
    /// The cluster's first entry, on the node that founds it, until the entry is applied.
    pub founding: Option<Command>,
    /// How often the servers compare their states, if anything has changed.
    pub check_ticks: u64,
    /// The time that all agents have to understand a later level, where nothing needs it earlier.
    pub level_ticks: u64,
    pub ahead: Ahead,
}

/// The parts that the loop of a server and that of a worker have in common.
pub struct Common {
    pub node: NodeId,
    /// The id by which the cluster knows this agent's requests; drawn anew at each start.
    pub client: ClientId,
    /// The newest level of `apply` that this agent understands.
    pub understands: Level,
    pub transport: Arc<Transport>,
    pub directory: watch::Sender<Arc<Directory>>,
}

#[cfg(test)]
impl Common {
    pub(crate) fn of(node: NodeId, on: &crate::transport::tests::rig::Node) -> Self {
        let (transport, directory) = (on.transport.clone(), on.directory.clone());
        Self { node, client: ClientId(1), understands: Level::NEWEST, transport, directory }
    }
}

/// Why the loop has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// It was told to stop.
    Stopped,
    /// This node is to be a server, by this raft id.
    Enlisted(RaftId),
    /// This node, which was a server, is none any more: its log and its store are worth nothing.
    Dismissed,
}

/// The outcome of the loop, which comes when it ends.
pub type Ended = oneshot::Receiver<Result<End, NodeError>>;

/// Starts the loop on the current tokio runtime, which it may keep from other work for as long as a short write takes.
pub fn start(mut parts: Parts) -> (Handle, Ended) {
    let (inbox, mut inputs) = channel(INBOX);
    let news = News::default();
    let raft = parts.raft;
    let standing = Standing::of(parts.common.node, raft, &parts.driver);
    let known = local_view::Shared::new(std::mem::take(&mut parts.state), standing);
    let workers = Workers::default();
    let (serving, waiting) = Serving::new(workers.clone());
    let handle = Handle::new(&parts.common, inbox.clone(), known.clone(), &news, Some(serving));
    let mut tasks = JoinSet::new();
    let doubting = handle.clone();
    tasks.spawn(async move { doubting.doubt(raft).await });
    tasks.spawn(heartbeat_relay::run(handle.clone(), waiting));
    let node = Node::new(parts, inbox, handle.clone(), known.clone(), news, workers);
    let (end, ended) = oneshot::channel();
    tokio::spawn(async move {
        let result = node.run(&mut inputs).await;
        input::turn_away(&mut inputs).await;
        drop(tasks);
        known.change().has_ended = true;
        // The agent may be gone, and then nobody waits for this.
        let _ = end.send(result);
    });
    (handle, ended)
}

/// The names and addresses of this state's members.
pub fn directory_of(state: &State) -> Directory {
    let member = |node: &blixard_core::state::Node| Member {
        name: node.name.clone(),
        address: node.address.clone(),
        raft: node.raft,
    };
    let mut directory = Directory::of(state.nodes().iter().map(|(id, node)| (*id, member(node))));
    (directory.newest, directory.newest_raft) = (state.newest_node(), state.newest_raft());
    directory
}

struct Node {
    own: NodeId,
    driver: Driver,
    writer: disk::Writer,
    keeper: disk::Keeper,
    snapshots: snapshot::Snapshots,
    awaited: Vec<backup::Awaited>,
    /// A snapshot that raft wants installed, until log and store are both here.
    installing: Option<Install>,
    behind: background_apply::Behind,
    known: local_view::Shared,
    /// The place of the store; an incoming snapshot is kept beside it.
    home: Beside,
    inbox: Sender<Input>,
    /// The node's own handle, for its own proposals.
    handle: Handle,
    transport: Arc<Transport>,
    directory: watch::Sender<Arc<Directory>>,
    /// Members that say that they have joined after the state's last entry.
    introduced: BTreeMap<NodeId, Member>,
    founding: Option<Command>,
    understands: Level,
    check_ticks: u64,
    level_ticks: u64,
    /// Index of the entry after which the state is to be hashed.
    marked: u64,
    applied: u64,
    /// `applied`, for the handles to read.
    published: Arc<AtomicU64>,
    /// The term of the last applied entry: a leader decides nothing before it has applied one of its own term.
    applied_term: Term,
    proposals: Proposals<Waiting<Answer>>,
    reads: reads::Reads,
    lead: leader::Lead,
    ahead: Ahead,
    levels: feature_level::Levels,
    followers: followers::Followers,
    liveness: Liveness,
    grants: Grants,
    ticks: u64,
    /// Ticks at the last checkpoint since the start.
    checkpointed_at: Option<u64>,
    /// Bytes that were applied since the last checkpoint.
    applied_bytes: usize,
    stopping_at: Option<u64>,
    /// The node is stopping: it takes no input any more, and the store gets all that was applied.
    closing: bool,
    /// This node is no server any more, as another one has told it.
    dismissed: bool,
    /// The last entry that has changed the members, until the log knows on disk that it is committed.
    unpublished: Option<u64>,
    workers: Workers,
    /// Whether messages were handed to the transport since this task last let others run.
    has_sent: bool,
    news: News,
}

impl Node {
    fn new(
        parts: Parts,
        inbox: Sender<Input>,
        handle: Handle,
        known: local_view::Shared,
        news: News,
        workers: Workers,
    ) -> Self {
        let applied = known.look().standing.applied;
        let applied_term = Term(parts.store.checkpoint().position.term);
        Self {
            own: parts.common.node,
            driver: parts.driver,
            writer: disk::Writer::new(parts.log, inbox.clone()),
            home: parts.store.home().clone(),
            keeper: disk::Keeper::new(parts.store, inbox.clone()),
            snapshots: snapshot::Snapshots::default(),
            awaited: Vec::new(),
            installing: None,
            behind: background_apply::Behind::new(),
            inbox,
            published: handle.applied(),
            handle,
            known,
            transport: parts.common.transport,
            directory: parts.common.directory,
            introduced: BTreeMap::new(),
            founding: parts.founding,
            understands: parts.common.understands,
            check_ticks: parts.check_ticks,
            level_ticks: parts.level_ticks,
            marked: 0,
            applied,
            applied_term,
            proposals: Proposals::default(),
            reads: reads::Reads::default(),
            lead: leader::Lead::new(parts.check_ticks),
            ahead: parts.ahead,
            levels: feature_level::Levels::new(0),
            followers: followers::Followers::default(),
            liveness: Liveness::default(),
            grants: Grants::default(),
            ticks: 0,
            checkpointed_at: None,
            applied_bytes: 0,
            stopping_at: None,
            closing: false,
            dismissed: false,
            unpublished: None,
            workers,
            has_sent: false,
            news,
        }
    }

    async fn run(mut self, inputs: &mut Receiver<Input>) -> Result<End, NodeError> {
        self.begin()?;
        self.driver.campaign_if_alone();
        self.turns().await?;
        let mut pulse = ticker::Pulse::start(self.driver.most_ticks_at_once());
        loop {
            let (input, due) = pulse.next(inputs, self.behind.goes_on(), self.ticks_to_act()).await;
            (0..due.idle).for_each(|_| self.tick());
            if let Some(input) = input {
                self.take(input)?;
                for _ in 1..BATCH {
                    let Ok(input) = inputs.try_recv() else { break };
                    self.take(input)?;
                }
            }
            (0..due.others).for_each(|_| self.tick());
            self.behind.begin();
            self.turns().await?;
            self.lead();
            self.turns().await?;
            self.closing |= self.dismissed || self.has_stopped();
            if self.closing || self.driver.wants_checkpoint() {
                self.checkpoint_if_due();
                self.turns().await?;
            }
            if self.closing && self.is_checkpointed() {
                return Ok(if self.dismissed { End::Dismissed } else { End::Stopped });
            }
        }
    }

    fn take(&mut self, input: Input) -> Result<(), NodeError> {
        match input {
            Input::Step(_) if self.closing => {}
            Input::Propose(proposal) if self.closing => proposal.waiting.fail(Attempt::NotLeader(None)),
            Input::Step(messages) => messages.into_iter().try_for_each(|message| self.step(message))?,
            Input::Unreachable(peer) => self.driver.report_unreachable(peer),
            Input::Called => self.driver.call(),
            Input::Introduced(introduced) => self.introduced(*introduced),
            Input::Removed { by } => return Err(NodeError::Removed { own: self.own, by }),
            Input::Superseded { by } => return Err(NodeError::Superseded { own: self.own, by }),
            Input::Dismissed => self.dismissed = true,
            // The caller may have gone.
            Input::Transfer { to, answer } => _ = answer.send(self.transfer(to)),
            Input::Propose(proposal) => self.propose(*proposal),
            Input::Barrier(waiting) => self.reads.barrier(waiting),
            Input::Heartbeats(heartbeats) if self.leads() => self.reads.heartbeats(heartbeats),
            Input::Heartbeats(beats) => beats.waiting.fail(Attempt::NotLeader(self.driver.soft().leader)),
            Input::Checkpoint(answer) => self.await_checkpoint(answer),
            // The caller may have gone.
            Input::Respond(answer) => _ = answer.send(()),
            Input::Written(written) => {
                let durable = self.writer.back(*written)?;
                self.written(durable);
            }
            Input::Kept(kept) => self.kept(*kept)?,
            Input::Applied(applied) => self.applied_aside(*applied)?,
            Input::Fetched(fetched) => self.fetched_snapshot(fetched.0, fetched.1)?,
            Input::Serve(snapshot::Serve { peer, position, answer }) => {
                // The caller may have gone.
                let _ = answer.send(self.serve_snapshot(peer, position));
            }
            Input::Stop => self.stopping_at = self.stopping_at.or(Some(self.ticks)),
        }
        Ok(())
    }

    fn step(&mut self, message: Message) -> Result<(), NodeError> {
        let from = RaftId(message.from);
        let follows = driver::is_answer_to_leader(&message);
        if driver::announced(&message).is_some() {
            return self.fetch_snapshot(message);
        }
        if let Err(error) = self.driver.step(message) {
            if let RefusedMessage::LostLog(lost) = error {
                return Err(NodeError::LostLog(lost));
            }
            let (late, error) = (error.may_be_late(), blixard_sys::error_chain(&error));
            if late {
                tracing::debug!(peer = %from, error, "a message came too late");
            } else {
                tracing::warn!(peer = %from, error, "a message was refused");
            }
            return Ok(());
        }
        if follows {
            self.followers.heard(from, self.ticks);
        }
        if let Some((node, _)) = self.known.look().state.node_of_raft(from) {
            self.liveness.heard(node, self.ticks);
        }
        Ok(())
    }

    fn introduced(&mut self, Introduced { node, member, done }: Introduced) {
        if self.introduced.len() < MAX_INTRODUCED {
            self.introduced.insert(node, member);
            let known = self.known.clone();
            self.publish_directory(&known.look().state);
        }
        // The caller may have gone.
        let _ = done.send(());
    }

    /// Gives the transport the members of the state, and later ones by their own word until the state has them.
    fn publish_directory(&mut self, state: &State) {
        let mut directory = directory_of(state);
        self.introduced.retain(|node, member| directory.is_news(*node, member));
        self.introduced.iter().for_each(|(node, member)| directory.enter(*node, member.clone()));
        self.directory.send_replace(Arc::new(directory));
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.driver.tick();
        self.reads.tick(self.ticks);
        self.expire(Instant::now());
        self.expire_offers();
        self.checkpoint_if_due();
    }

    fn propose(&mut self, Proposal { command, entry, waiting }: Proposal) {
        if command.ends_epoch() && self.leads() && !self.may_decide() {
            // A new leader may not know yet which epoch of the node this would end. The caller asks again.
            return waiting.fail(Attempt::NotLeader(None));
        }
        if let Some(why) = self.objection(&command) {
            return waiting.answer(Answer { index: BY_NO_ENTRY, reply: Reply::Refused(why) });
        }
        if let Err(instead) = self.reach(format::level_of_entry(&entry)) {
            // The caller may have gone.
            let _ = waiting.answer.send(instead);
            return;
        }
        if let Err((waiting, error)) = self.append(entry, waiting) {
            waiting.fail(Attempt::of(&error));
        }
    }

    /// Appends an entry to the leader's log, and remembers who waits for it.
    fn append(
        &mut self,
        entry: Vec<u8>,
        waiting: Waiting<Answer>,
    ) -> Result<(), (Waiting<Answer>, driver::ProposeError)> {
        match self.driver.propose(entry) {
            Ok(position) => {
                self.proposals.track(position, waiting);
                Ok(())
            }
            Err(error) => Err((waiting, error)),
        }
    }

    fn expire(&mut self, now: Instant) {
        for waiting in self.proposals.expire(|waiting| waiting.deadline <= now) {
            waiting.fail(Attempt::Unknown);
        }
        self.reads.expire(now);
    }

    /// Whether this node leads, as far as it knows.
    fn leads(&self) -> bool {
        self.driver.soft().role == Role::Leader
    }

    /// Whether this node leads and knows all that the leader before it did: it has applied an entry of its own term.
    fn may_decide(&self) -> bool {
        self.leads() && self.applied_term == Term(self.driver.term())
    }

    /// Notes which node leads, and in which term.
    fn note_leader(&mut self) {
        let (leader, term) = (self.driver.soft().leader, Term(self.driver.term()));
        let told = {
            let standing = &self.known.look().standing;
            (standing.leader, standing.term)
        };
        if told != (leader, term) {
            self.known.change().standing.set_leader(leader, term);
        }
    }

    fn note_soft(&mut self, soft: Soft) {
        let term = self.driver.term();
        if *self.news.leader.borrow() != soft.leader {
            tracing::info!(term, leader = soft.leader.map_or(0, |leader| leader.0), "the leader has changed");
            self.news.leader.send_replace(soft.leader);
        }
        if soft.role == Role::Leader {
            self.liveness.restart(self.ticks);
            self.grants.restart(boot_time::now());
            self.lead = leader::Lead::new(self.ticks + self.check_ticks);
            self.followers = followers::Followers::default();
            self.levels = feature_level::Levels::new(self.ticks);
        }
        self.changed();
    }

    /// Tells everybody who watches that there is something new to read.
    fn changed(&self) {
        self.news.revision.send_modify(|revision| *revision += 1);
    }

    fn has_stopped(&mut self) -> bool {
        let Some(since) = self.stopping_at else { return false };
        match leader::leave(&self.driver.status(), self.ticks - since) {
            leader::Leave::End => true,
            leader::Leave::Wait => false,
            leader::Leave::HandOver(peer) => {
                if !self.lead.handing_over {
                    self.lead.handing_over = true;
                    let handed = self.driver.transfer_leader(peer);
                    tracing::info!(peer = %peer, ok = handed.is_ok(), "leadership is handed over");
                }
                false
            }
        }
    }
}
