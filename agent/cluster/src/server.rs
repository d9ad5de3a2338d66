//! The server event loop, the only place where the core meets disk and network. It owns the Raft driver, the WAL, the
//! store and the state.
//!
//! The loop is a single task on the daemon's `servers` thread. Other tasks send it messages through a [`Handle`]. The
//! inbox is bounded: when it is full, Raft messages are dropped and requests are rejected. Every request has a
//! deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use blixard_core::command::{Command, CommandResponse, Reply};
use blixard_core::driver::{self, Driver, Install, Message, Proposals, RefusedMessage, Role, SoftState};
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

/// Raft tick interval.
pub const TICK: Duration = Duration::from_millis(10);
/// Maximum number of inputs queued for the loop.
pub(crate) const INBOX: usize = 4096;
/// Maximum number of inputs handled before the next Raft step. Inputs that arrive during a disk write form one batch.
const BATCH: usize = 1024;
/// The leader considers a node unreachable after this many ticks without contact.
const SILENT_TICKS: u64 = 300;
/// Maximum number of self-introduced members. Far more than can be expected to join while this node is offline.
const MAX_INTRODUCED: usize = 256;
/// Index in a response that the leader rejects without appending an entry. Real entries start at index 1.
const BY_NO_ENTRY: u64 = 0;

/// Everything needed to start a server's event loop.
pub struct Parts {
    pub common: Common,
    pub raft: RaftId,
    pub driver: Driver,
    pub log: Log,
    pub store: Store,
    pub state: State,
    /// The cluster's first command. Set only on the bootstrapping node.
    pub founding: Option<Command>,
    /// Interval between consistency checks. A check is skipped if nothing has changed.
    pub check_ticks: u64,
    /// How long all agents must support a newer feature level before it is raised, unless a command needs it sooner.
    pub level_ticks: u64,
    pub ahead: Ahead,
}

/// Inputs shared by the server and worker event loops.
pub struct Common {
    pub node: NodeId,
    /// Client id of this agent's requests, generated at each start.
    pub client: ClientId,
    /// Newest feature level that this agent supports.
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

/// Why the event loop exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// Shutdown was requested.
    Stopped,
    /// This node was promoted to a server with this Raft id.
    Enlisted(RaftId),
    /// This node is no longer a server. Its WAL and store are obsolete.
    Dismissed,
}

/// Receives the result of the event loop when it exits.
pub type Ended = oneshot::Receiver<Result<End, NodeError>>;

/// Starts the event loop on the current tokio runtime. The loop may block the runtime for one short disk write.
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
        // The agent may have dropped the receiver.
        let _ = end.send(result);
    });
    (handle, ended)
}

/// Returns the names and addresses of the members in `state`.
pub fn directory_of(state: &State) -> Directory {
    let member = |node: &blixard_core::state::Node| Member {
        name: node.name.clone(),
        address: node.address.clone(),
        raft: node.raft,
    };
    let mut directory = Directory::of(state.nodes().iter().map(|(id, node)| (*id, member(node))));
    (directory.newest, directory.newest_raft) = (state.newest_node(), state.newest_raft_id());
    directory
}

struct Node {
    own: NodeId,
    driver: Driver,
    writer: disk::Writer,
    keeper: disk::Keeper,
    snapshots: snapshot::Snapshots,
    awaited: Vec<backup::Awaited>,
    /// A snapshot waiting to be installed until both the WAL and the store are idle.
    installing: Option<Install>,
    behind: background_apply::Behind,
    known: local_view::Shared,
    /// Location of the store. An incoming snapshot is spooled next to it.
    home: Beside,
    inbox: Sender<Input>,
    /// Handle for this node's own proposals.
    handle: Handle,
    transport: Arc<Transport>,
    directory: watch::Sender<Arc<Directory>>,
    /// Members that claim to have joined after the last applied entry.
    introduced: BTreeMap<NodeId, Member>,
    founding: Option<Command>,
    understands: Level,
    check_ticks: u64,
    level_ticks: u64,
    /// Index of the entry at which the state will be hashed.
    marked: u64,
    applied: u64,
    /// Copy of `applied` that the handles read.
    published: Arc<AtomicU64>,
    /// Term of the last applied entry. A leader makes no decisions until it has applied an entry of its own term.
    applied_term: Term,
    proposals: Proposals<Waiting<CommandResponse>>,
    reads: reads::Reads,
    lead: leader::Lead,
    ahead: Ahead,
    levels: feature_level::Levels,
    followers: followers::Followers,
    liveness: Liveness,
    grants: Grants,
    ticks: u64,
    /// Tick of the last checkpoint since startup.
    checkpointed_at: Option<u64>,
    /// Bytes applied since the last checkpoint.
    applied_bytes: usize,
    stopping_at: Option<u64>,
    /// The node is shutting down: it accepts no Raft messages or proposals, and checkpoints everything applied.
    closing: bool,
    /// A peer reported that this node is no longer a server.
    dismissed: bool,
    /// Last entry that changed the members. The directory is published once the entry's commit is durable in the WAL.
    unpublished: Option<u64>,
    workers: Workers,
    /// Whether messages were passed to the transport since this task last yielded.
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
        self.driver.campaign_if_sole_voter();
        self.turns().await?;
        let mut pulse = ticker::Pulse::start(self.driver.max_tick_burst());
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
            Input::Called => self.driver.send_heartbeats(),
            Input::Introduced(introduced) => self.introduced(*introduced),
            Input::Removed { by } => return Err(NodeError::Removed { own: self.own, by }),
            Input::Superseded { by } => return Err(NodeError::Superseded { own: self.own, by }),
            Input::Dismissed => self.dismissed = true,
            // The caller may have dropped the receiver.
            Input::Transfer { to, answer } => _ = answer.send(self.transfer(to)),
            Input::Propose(proposal) => self.propose(*proposal),
            Input::Barrier(waiting) => self.reads.barrier(waiting),
            Input::Heartbeats(heartbeats) if self.leads() => self.reads.heartbeats(heartbeats),
            Input::Heartbeats(beats) => beats.waiting.fail(Attempt::NotLeader(self.driver.soft_state().leader)),
            Input::Checkpoint(answer) => self.await_checkpoint(answer),
            // The caller may have dropped the receiver.
            Input::Respond(answer) => _ = answer.send(()),
            Input::Written(written) => {
                let durable = self.writer.back(*written)?;
                self.written(durable);
            }
            Input::Kept(kept) => self.kept(*kept)?,
            Input::Applied(applied) => self.applied_aside(*applied)?,
            Input::Fetched(fetched) => self.fetched_snapshot(fetched.0, fetched.1)?,
            Input::Serve(snapshot::Serve { peer, position, answer }) => {
                // The caller may have dropped the receiver.
                let _ = answer.send(self.serve_snapshot(peer, position));
            }
            Input::Stop => self.stopping_at = self.stopping_at.or(Some(self.ticks)),
        }
        Ok(())
    }

    fn step(&mut self, message: Message) -> Result<(), NodeError> {
        let from = RaftId(message.from);
        let follows = driver::is_follower_response(&message);
        if driver::announced_snapshot(&message).is_some() {
            return self.fetch_snapshot(message);
        }
        if let Err(error) = self.driver.step(message) {
            if let RefusedMessage::LostLog(lost) = error {
                return Err(NodeError::LostLog(lost));
            }
            let (late, error) = (error.may_be_stale(), blixard_sys::error_chain(&error));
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
            self.liveness.record_contact(node, self.ticks);
        }
        Ok(())
    }

    fn introduced(&mut self, Introduced { node, member, done }: Introduced) {
        if self.introduced.len() < MAX_INTRODUCED {
            self.introduced.insert(node, member);
            let known = self.known.clone();
            self.publish_directory(&known.look().state);
        }
        // The caller may have dropped the receiver.
        let _ = done.send(());
    }

    /// Publishes the members in `state` to the transport, plus self-introduced members that `state` lacks so far.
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
            // A new leader may not know yet which node epoch this command would end. The caller retries.
            return waiting.fail(Attempt::NotLeader(None));
        }
        if let Some(why) = self.objection(&command) {
            return waiting.answer(CommandResponse { index: BY_NO_ENTRY, reply: Reply::Refused(why) });
        }
        if let Err(instead) = self.reach(format::level_of_entry(&entry)) {
            // The caller may have dropped the receiver.
            let _ = waiting.answer.send(instead);
            return;
        }
        if let Err((waiting, error)) = self.append(entry, waiting) {
            waiting.fail(Attempt::of(&error));
        }
    }

    /// Appends an entry to the leader's log and registers its waiter.
    fn append(
        &mut self,
        entry: Vec<u8>,
        waiting: Waiting<CommandResponse>,
    ) -> Result<(), (Waiting<CommandResponse>, driver::ProposeError)> {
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

    /// Returns whether this node believes that it is the leader.
    fn leads(&self) -> bool {
        self.driver.soft_state().role == Role::Leader
    }

    /// Returns whether this node is the leader and has applied an entry of its own term, and so all earlier entries.
    fn may_decide(&self) -> bool {
        self.leads() && self.applied_term == Term(self.driver.term())
    }

    /// Publishes the current leader and term to the local view.
    fn note_leader(&mut self) {
        let (leader, term) = (self.driver.soft_state().leader, Term(self.driver.term()));
        let told = {
            let standing = &self.known.look().standing;
            (standing.leader, standing.term)
        };
        if told != (leader, term) {
            self.known.change().standing.set_leader(leader, term);
        }
    }

    fn note_soft(&mut self, soft: SoftState) {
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

    /// Notifies watchers that the local view has changed.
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
