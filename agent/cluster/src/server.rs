//! The server event loop, the only place where the core meets disk and network. It owns the Raft driver, the WAL, the
//! store and the state.
//!
//! The loop is a single task on the daemon's `servers` thread. Other tasks send it messages through a [`Handle`]. The
//! inbox is bounded: when it is full, Raft messages are dropped and requests are rejected. Every request has a
//! deadline.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use blixard_core::driver::{
    self, Driver, Install, Message, Proposals, RaftRole, RefusedMessage, SoftState, TransferReason,
};
use blixard_core::lease::{Grants, Liveness};
use blixard_core::state::State;
use blixard_model::command::{Command, CommandResponse};
use blixard_model::format;
use blixard_model::types::{ClientId, Level, NodeId, RaftId, Term};
use blixard_sys::boot_time;
use raft::eraftpb::MessageType;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use crate::store::{FsStoreDir, StateStore};
use crate::transport::{Member, MemberDirectory, PeerEvent, Transport};
use crate::wal::Wal;

mod apply;
mod assignments;
mod background_apply;
mod backup;
mod consistency;
mod disk;
mod feature_level;
mod followers;
mod handle;
mod heartbeat_forwarding;
pub(crate) mod input;
mod leader;
mod leaderless;
mod leases;
pub(crate) mod local_view;
mod notifications;
mod partial_partition;
mod prefetch;
mod proposals;
mod reads;
mod route_reports;
mod snapshot;
mod ticker;
mod volume_jobs;

pub use apply::NodeError;
use assignments::AssignmentWatchers;
pub use blixard_core::driver::TICK;
pub use feature_level::OutdatedLevel;
pub use handle::Handle;
use heartbeat_forwarding::WorkerService;
pub(crate) use input::{AttemptError, Input, Waiter};
use input::{Introduced, Proposal};
pub use leader::ticks_of;
pub(crate) use leases::RenewalHistory;
pub use local_view::RaftStatus;
pub(crate) use notifications::PublishedValues;
pub use prefetch::{Prefetcher, RunnerFetcher};
pub use proposals::{PROPOSAL_TIMEOUT, ProposeError};
pub use ticker::now;

/// Maximum number of inputs queued for the loop.
pub(crate) const INBOX_CAPACITY: usize = 4096;
/// Maximum number of inputs handled before the next Raft step. Inputs that arrive during a disk write form one batch.
const MAX_INPUT_BATCH: usize = 1024;
/// The leader considers a node unreachable after this many ticks without contact.
const UNREACHABLE_TICKS: u64 = 300;
/// Maximum number of self-introduced members. Far more than can be expected to join while this node is offline.
const MAX_INTRODUCED: usize = 256;
/// Index in a response that the leader rejects without appending an entry. Real entries start at index 1.
const NO_ENTRY_INDEX: u64 = 0;

/// Everything needed to start a server's event loop.
pub struct ServerParts {
    pub common: CommonParts,
    pub raft: RaftId,
    pub driver: Driver,
    pub wal: Wal,
    pub store: StateStore,
    pub state: State,
    /// The cluster's first command. Set only on the bootstrapping node.
    pub bootstrap: Option<Command>,
    /// Interval between consistency checks. A check is skipped if nothing has changed.
    pub consistency_check_ticks: u64,
    /// How long all agents must support a newer feature level before it is raised, unless a command needs it sooner.
    pub level_raise_delay_ticks: u64,
    pub prefetcher: Prefetcher,
}

/// Inputs shared by the server and worker event loops.
pub struct CommonParts {
    pub node: NodeId,
    /// Client id of this agent's requests, generated at each start.
    pub client: ClientId,
    /// Newest feature level that this agent supports.
    pub supported_level: Level,
    pub transport: Arc<Transport>,
    pub directory: watch::Sender<Arc<MemberDirectory>>,
}

#[cfg(test)]
impl CommonParts {
    pub(crate) fn of(node: NodeId, on: &crate::transport::tests::rig::Node) -> Self {
        let transport = on.transport.clone();
        let directory = on.directory.clone();
        Self { node, client: ClientId(1), supported_level: Level::NEWEST, transport, directory }
    }
}

/// Why the event loop exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoopExit {
    /// Shutdown was requested.
    Stopped,
    /// This node was promoted to a server with this Raft id.
    Promoted(RaftId),
    /// This node is no longer a server. Its WAL and store are obsolete.
    Demoted,
}

/// Receives the result of the event loop when it exits.
pub type LoopExitReceiver = oneshot::Receiver<Result<LoopExit, NodeError>>;

/// Starts the event loop on the current tokio runtime.
pub fn start(mut parts: ServerParts) -> (Handle, LoopExitReceiver) {
    let (inbox, mut inputs) = channel(INBOX_CAPACITY);
    let notifications = PublishedValues::default();
    let raft = parts.raft;
    let status = RaftStatus::of(parts.common.node, raft, &parts.driver);
    let view = local_view::SharedView::new(std::mem::take(&mut parts.state), status);
    let workers = AssignmentWatchers::default();
    let (serving, waiting) = WorkerService::new(workers.clone());
    let handle = Handle::new(&parts.common, inbox, view.clone(), &notifications, Some(serving));

    // These tasks are cancelled when the event loop exits.
    let mut tasks = JoinSet::new();
    let demotion_watcher = handle.clone();
    tasks.spawn(async move { demotion_watcher.watch_for_demotion(raft).await });
    tasks.spawn(heartbeat_forwarding::run(handle.clone(), waiting));

    let node = Server::new(parts, handle.clone(), notifications, workers);
    let (end, ended) = oneshot::channel();
    tokio::spawn(async move {
        let result = node.run(&mut inputs).await;
        input::close_and_reject(&mut inputs).await;
        drop(tasks);
        view.write().has_exited = true;
        // The agent may have dropped the receiver.
        let _ = end.send(result);
    });
    (handle, ended)
}

/// Returns the names and addresses of the members in `state`.
pub fn directory_of(state: &State) -> MemberDirectory {
    let member = |node: &blixard_core::state::Node| Member {
        name: node.name.clone(),
        address: node.address.clone(),
        raft: node.raft,
    };
    let mut directory = MemberDirectory::of(state.nodes().iter().map(|(id, node)| (*id, member(node))));
    directory.newest = state.newest_node();
    directory.newest_raft = state.newest_raft_id();
    directory
}

struct Server {
    node_id: NodeId,
    driver: Driver,
    wal_writer: disk::WalWriter,
    checkpointer: disk::Checkpointer,
    snapshots: snapshot::Snapshots,
    checkpoint_waiters: Vec<backup::CheckpointWaiter>,
    /// A snapshot waiting to be installed until both the WAL and the store are idle.
    installing: Option<Install>,
    apply_queue: background_apply::ApplyQueue,
    view: local_view::SharedView,
    /// Location of the store. An incoming snapshot is spooled next to it.
    store_dir: FsStoreDir,
    /// Handle for this node's own proposals, and what the loop shares with all handles.
    handle: Handle,
    directory: watch::Sender<Arc<MemberDirectory>>,
    /// Members that claim to have joined after the last applied entry.
    introduced: BTreeMap<NodeId, Member>,
    bootstrap: Option<Command>,
    consistency_check_ticks: u64,
    level_raise_delay_ticks: u64,
    /// Index of the entry at which the state will be hashed.
    hash_index: u64,
    applied: u64,
    /// Term of the last applied entry. A leader makes no decisions until it has applied an entry of its own term.
    applied_term: Term,
    proposals: Proposals<Waiter<CommandResponse>>,
    reads: reads::Reads,
    lead: leader::LeaderState,
    prefetcher: Prefetcher,
    levels: feature_level::LevelTracker,
    followers: followers::Followers,
    liveness: Liveness,
    grants: Grants,
    ticks: u64,
    /// Tick of the last checkpoint since startup.
    checkpointed_at: Option<u64>,
    /// Bytes applied since the last checkpoint.
    applied_bytes: usize,
    /// The node is shutting down: it accepts no entries or proposals, and checkpoints everything applied.
    closing: bool,
    /// A peer reported that this node is no longer a server.
    demoted: bool,
    /// Last entry that changed the members. The directory is published once the entry's commit is durable in the WAL.
    unpublished: Option<u64>,
    watchers: AssignmentWatchers,
    notifications: PublishedValues,
}

impl Server {
    fn new(parts: ServerParts, handle: Handle, notifications: PublishedValues, workers: AssignmentWatchers) -> Self {
        let applied = handle.view.read().status.applied;
        let applied_term = Term(parts.store.checkpoint().position.term);
        Self {
            node_id: parts.common.node,
            driver: parts.driver,
            wal_writer: disk::WalWriter::new(parts.wal, handle.inbox.clone(), handle.latency().clone()),
            store_dir: parts.store.dir().clone(),
            checkpointer: disk::Checkpointer::new(parts.store, handle.inbox.clone()),
            snapshots: snapshot::Snapshots::default(),
            checkpoint_waiters: Vec::new(),
            installing: None,
            apply_queue: background_apply::ApplyQueue::new(),
            view: handle.view.clone(),
            handle,
            directory: parts.common.directory,
            introduced: BTreeMap::new(),
            bootstrap: parts.bootstrap,
            consistency_check_ticks: parts.consistency_check_ticks,
            level_raise_delay_ticks: parts.level_raise_delay_ticks,
            hash_index: 0,
            applied,
            applied_term,
            proposals: Proposals::default(),
            reads: reads::Reads::default(),
            lead: leader::LeaderState::new(parts.consistency_check_ticks),
            prefetcher: parts.prefetcher,
            levels: feature_level::LevelTracker::new(0),
            followers: followers::Followers::default(),
            liveness: Liveness::default(),
            grants: Grants::default(),
            ticks: 0,
            checkpointed_at: None,
            applied_bytes: 0,
            closing: false,
            demoted: false,
            unpublished: None,
            watchers: workers,
            notifications,
        }
    }

    async fn run(mut self, inputs: &mut Receiver<Input>) -> Result<LoopExit, NodeError> {
        self.init_from_store()?;
        self.fit_timeouts_to_leases();
        self.driver.campaign_if_sole_voter();
        self.process_ready()?;
        let mut ticker = ticker::Ticker::start(self.driver.max_tick_burst());
        while !(self.closing && self.is_checkpointed()) {
            self.run_once(&mut ticker, inputs).await?;
        }
        // Closing takes several syncs, during which the leases may depend on this server's part in the quorum.
        let mut closed = pin!(self.checkpointer.take_store().close());
        loop {
            tokio::select! {
                () = &mut closed, if self.wal_writer.is_idle() => break,
                result = self.run_once(&mut ticker, inputs) => result?,
            }
        }
        Ok(if self.demoted { LoopExit::Demoted } else { LoopExit::Stopped })
    }

    /// Waits for inputs or ticks, and handles them. It is safe to cancel.
    async fn run_once(&mut self, ticker: &mut ticker::Ticker, inputs: &mut Receiver<Input>) -> Result<(), NodeError> {
        ticker.set_max_ticks(self.driver.max_tick_burst());
        let (input, due) = ticker.next(inputs, self.apply_queue.has_ready(), self.ticks_to_act()).await;

        for _ in 0..due.idle {
            self.tick();
        }
        if let Some(input) = input {
            self.handle_input(input)?;
            for _ in 1..MAX_INPUT_BATCH {
                let Ok(input) = inputs.try_recv() else { break };
                self.handle_input(input)?;
            }
        }
        for _ in 0..due.others {
            self.tick();
        }

        self.record_transfer();
        self.apply_queue.start_slice();
        self.process_ready()?;

        if !self.closing {
            self.run_leader_tasks();
            self.process_ready()?;
            self.start_copy();
        }

        self.closing |= self.demoted || self.driver.may_stop();
        if self.closing || self.driver.wants_checkpoint() {
            self.checkpoint_if_due();
            self.process_ready()?;
        }
        Ok(())
    }

    fn handle_input(&mut self, input: Input) -> Result<(), NodeError> {
        match input {
            Input::Propose(proposal) if self.closing => proposal.waiting.fail(AttemptError::NotLeader(None)),
            Input::Step(messages) => messages.into_iter().try_for_each(|message| self.step(message))?,
            Input::Peer(PeerEvent::Unreachable(peer)) => self.driver.report_unreachable(peer),
            Input::Peer(PeerEvent::Connected) => self.driver.send_heartbeats(),
            Input::Introduced(introduced) => self.introduced(*introduced),
            Input::Peer(PeerEvent::Removed { by }) => return Err(NodeError::Removed { own: self.node_id, by }),
            Input::Peer(PeerEvent::Superseded { by }) => return Err(NodeError::Superseded { own: self.node_id, by }),
            Input::Peer(PeerEvent::Demoted { .. }) | Input::Demoted => self.demoted = true,
            // The caller may have dropped the receiver.
            Input::Transfer { to, answer } => _ = answer.send(self.transfer(to)),
            Input::Propose(proposal) => self.propose(*proposal),
            Input::Barrier(waiting) => self.reads.barrier(waiting),
            Input::Heartbeats(heartbeats) if self.is_leader() => self.reads.heartbeats(heartbeats),
            Input::Heartbeats(beats) => beats.waiting.fail(AttemptError::NotLeader(self.driver.soft_state().leader)),
            Input::Checkpoint(answer) => self.await_checkpoint(answer),
            // The caller may have dropped the receiver.
            Input::Ping(answer) => _ = answer.send(()),
            Input::WalWritten(written) => {
                let durable = self.wal_writer.finish_write(*written)?;
                self.on_wal_written(durable);
            }
            Input::CheckpointWritten(kept) => self.on_checkpoint_written(*kept)?,
            Input::BackgroundApplied(applied) => self.finish_background_apply(*applied)?,
            Input::CopyState(reader) => self.apply_queue.readers.push(reader),
            Input::StateCopied => self.apply_queue.is_blocked = false,
            Input::SnapshotFetched(fetched) => self.on_snapshot_fetched(fetched.0, fetched.1)?,
            Input::ServeSnapshot(snapshot::SnapshotRequest { peer, position, answer }) => {
                // The caller may have dropped the receiver.
                let _ = answer.send(self.serve_snapshot(peer, position));
            }
            Input::Stop => self.driver.begin_stop(),
        }
        Ok(())
    }

    fn step(&mut self, message: Message) -> Result<(), NodeError> {
        let from = RaftId(message.from);
        let is_follower_response = driver::is_follower_response(&message);

        // A closing node handles only heartbeats and followers' responses, which confirm lease renewals. Anything else
        // could add writes, and delay the exit indefinitely.
        if self.closing && !is_follower_response && message.msg_type() != MessageType::MsgHeartbeat {
            return Ok(());
        }
        if self.declines_transfer(&message) {
            return Ok(());
        }
        if driver::announced_snapshot(&message).is_some() {
            return self.fetch_snapshot(message);
        }

        if let Err(error) = self.driver.step(message) {
            if let RefusedMessage::LostLog(lost) = error {
                return Err(NodeError::LostLog(lost));
            }
            let may_be_stale = error.may_be_stale();
            let error = blixard_sys::error_chain(&error);
            if may_be_stale {
                tracing::debug!(peer = %from, error, "ignored a stale Raft message");
            } else {
                tracing::warn!(peer = %from, error, "rejected a Raft message");
            }
            return Ok(());
        }

        if is_follower_response {
            self.followers.heard(from, self.ticks);
        }
        if let Some((node, _)) = self.view.read().state.node_of_raft(from) {
            self.liveness.record_contact(node, self.ticks);
        }
        Ok(())
    }

    fn introduced(&mut self, Introduced { node, member, done }: Introduced) {
        if self.introduced.len() < MAX_INTRODUCED {
            self.introduced.insert(node, member);
            let view = self.view.clone();
            self.publish_directory(&view.read().state);
        }
        // The caller may have dropped the receiver.
        let _ = done.send(());
    }

    /// Publishes the members in `state` to the transport, plus self-introduced members that `state` lacks so far.
    fn publish_directory(&mut self, state: &State) {
        let mut directory = directory_of(state);
        self.introduced.retain(|node, member| directory.is_newer(*node, member));
        self.introduced.iter().for_each(|(node, member)| directory.insert(*node, member.clone()));
        self.directory.send_replace(Arc::new(directory));
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.keep_leading_for_failover();
        // A closing follower must not start an election.
        if !self.closing || self.is_leader() {
            self.driver.tick();
        }
        self.reads.tick(self.ticks);
        let now = Instant::now();
        self.expire(now);
        self.wal_writer.probe_if_due(now);
        self.expire_offers();
        self.checkpoint_if_due();
    }

    fn propose(&mut self, Proposal { command, entry, waiting }: Proposal) {
        if self.is_leader() && self.must_delay(&command) {
            // The caller retries.
            return waiting.fail(AttemptError::NotLeader(None));
        }
        if let Some(reply) = self.rejection(&command) {
            return waiting.answer(CommandResponse { index: NO_ENTRY_INDEX, reply });
        }
        if let Err(response) = self.ensure_level(format::level_of_entry(&entry)) {
            // The caller may have dropped the receiver.
            let _ = waiting.answer.send(response);
            return;
        }
        if let Err((waiting, error)) = self.append(&command, entry, waiting) {
            waiting.fail(AttemptError::of(&error));
        }
    }

    /// Appends an entry to the leader's log and registers its waiter.
    fn append(
        &mut self,
        command: &Command,
        entry: Vec<u8>,
        waiting: Waiter<CommandResponse>,
    ) -> Result<(), (Waiter<CommandResponse>, driver::RefusedProposal)> {
        match self.driver.propose(entry) {
            Ok(position) => {
                self.lead.in_flight.record(position.index, command);
                self.proposals.track(position, waiting);
                Ok(())
            }
            Err(error) => Err((waiting, error)),
        }
    }

    fn expire(&mut self, now: Instant) {
        for waiting in self.proposals.expire(|waiting| waiting.deadline <= now) {
            waiting.fail(AttemptError::Unknown);
        }
        self.reads.expire(now);
    }

    /// Returns whether this node believes that it is the leader.
    fn is_leader(&self) -> bool {
        self.driver.soft_state().role == RaftRole::Leader
    }

    /// Returns whether this node is the leader and has applied an entry of its own term, and so all earlier entries.
    fn may_decide(&self) -> bool {
        self.is_leader() && self.applied_term == Term(self.driver.term())
    }

    /// Publishes the current leader and term to the local view.
    fn publish_leader(&mut self) {
        let leader = self.driver.soft_state().leader;
        let term = Term(self.driver.term());
        let published = {
            let status = &self.view.read().status;
            (status.leader, status.term)
        };
        if published != (leader, term) {
            self.view.write().status.set_leader(leader, term);
        }
    }

    fn on_soft_state(&mut self, soft: SoftState) {
        let term = self.driver.term();
        if *self.notifications.leader.borrow() != soft.leader {
            tracing::info!(term, leader = soft.leader.map_or(0, |leader| leader.0), "leader changed");
            self.notifications.leader.send_replace(soft.leader);
        }

        if soft.role == RaftRole::Leader {
            self.liveness.restart(self.ticks);
            self.grants.restart(boot_time::now());
            self.lead = leader::LeaderState::new(self.ticks + self.consistency_check_ticks);
            self.followers = followers::Followers::default();
            self.levels = feature_level::LevelTracker::new(self.ticks);
        } else {
            self.reads.reject_heartbeats();
            if self.lead.transfer.take().is_some_and(|transfer| transfer.reason == TransferReason::DiskStalled) {
                // This node cannot apply its pending proposals, because its disk has stalled. The callers retry, and
                // get their responses from the next leader.
                for waiting in self.proposals.expire(|_| true) {
                    waiting.fail(AttemptError::Unknown);
                }
            }
        }

        self.notify_changed();
    }

    /// Notifies watchers that the local view has changed.
    fn notify_changed(&self) {
        self.notifications.revision.send_modify(|revision| *revision += 1);
    }
}
