//! A simulated server: the real driver, a model of the agent's event loop, and disks with latency.

use std::collections::BTreeMap;

use blixard_core::driver::{
    Checkpoint, Committed, Driver, DriverSettings, DriverStatus, EntryContent, Install, LogStore, Membership,
    MembershipChange, Message, ProposalOutcome, Proposals, RaftRole, ReadId, RefusedMessage, WalWrite,
    hard_state_after_snapshot,
};
use blixard_core::state;
use blixard_model::types::{NodeId, RaftId};
use blixard_testkit::sim::raft::{Replica, Stage};

use super::cluster::{self, FailureDetector};
use super::disk::{DeferredWrite, DeferringLog, DiskFault, Disks, Failed, LogDisk, State, StoreDisk};
use super::incarnations::{Incarnations, Verdict};
use super::mutations::Mutation;
use super::output::Output;
use super::world::{ELECTION_TICKS, MILLISECOND, TICK, Time};

/// Entries between two checkpoints.
const CHECKPOINT_INTERVAL_ENTRIES: u64 = 8;
/// Extra duration of a checkpoint that loads a snapshot's rows into their tables.
const SNAPSHOT_LOAD_TIME: Time = 400 * MILLISECOND;

pub struct Server {
    pub id: RaftId,
    /// The node that this server runs on.
    pub member: NodeId,
    pub mutation: Mutation,
    bootstrap_membership: Membership,
    /// Unique id of this process.
    pub boot: u64,
    /// Unique id of this server's disk.
    pub disk: u64,
    pub log: LogDisk,
    pub store: StoreDisk,
    node: Option<Node>,
    /// Extra latency of a sync.
    pub sync_time: Time,
    pub clock_percent: u64,
    pub paused_until: Time,
    /// The outcomes of the proposals made on this server.
    pub outcomes: Vec<(Vec<u8>, ProposalOutcome)>,
}

/// A server's in-memory state, which a crash loses.
struct Node {
    replica: Replica,
    state: State,
    writing: Option<Vec<WalWrite>>,
    /// With [`Mutation::SendsBeforeWriting`], the writes that have not reached the WAL yet.
    deferred_writes: Vec<DeferredWrite>,
    /// The failure that requires the server to stop.
    failed: Option<Failed>,
    /// The state as of the pending checkpoint.
    checkpoint_state: Option<State>,
    incoming: Option<(Checkpoint, State)>,
    proposals: Proposals<Vec<u8>>,
    /// For each read, the last index that any server had acknowledged when the read was requested.
    reads: BTreeMap<ReadId, u64>,
    output: Output,
    failure_detector: FailureDetector,
    incarnations: Incarnations,
    /// Index of the last change to the members.
    members_at: u64,
    /// Index of the last checkpoint that can be sent as a snapshot. `None` after a snapshot was installed.
    last_checkpoint: Option<u64>,
}

impl Server {
    /// Returns a server that has not started, on the disk with the id `disk` and these contents.
    pub fn new(
        id: RaftId,
        member: NodeId,
        bootstrap_membership: &Membership,
        disk: u64,
        contents: Disks,
        mutation: Mutation,
    ) -> Self {
        let fault = match mutation {
            Mutation::ForgetsSyncs => DiskFault::ForgetsSyncs,
            Mutation::ForgetsVotes => DiskFault::ForgetsVotes,
            Mutation::ForgetsRestarts => DiskFault::ForgetsRestarts,
            _ => DiskFault::None,
        };
        Self {
            id,
            member,
            mutation,
            bootstrap_membership: bootstrap_membership.clone(),
            boot: 0,
            disk,
            log: LogDisk { fault, live: contents.log.clone(), durable: contents.log, writes_left: None },
            store: contents.store,
            node: None,
            sync_time: 0,
            clock_percent: 100,
            paused_until: 0,
            outcomes: Vec::new(),
        }
    }

    pub fn start(&mut self, seed: u64, boot: u64) {
        self.boot = boot;
        let StoreDisk { checkpoint, state, installed, .. } = self.store.clone();
        let at = checkpoint.position;
        let image = &self.log.durable;
        let behind = hard_state_after_snapshot(at, image.term_at(at.index), &image.hard_state);
        if installed && let Some(hard_state) = behind {
            self.log.restart(at, &hard_state).expect("a disk that fails is a later one's");
        }
        let forgets = at.index == 0 || self.mutation == Mutation::ForgetsChanges;
        let membership = if forgets { self.bootstrap_membership.clone() } else { checkpoint.membership.clone() };
        // Small limits force log compaction and snapshots.
        let keep = DriverSettings { cache_bytes: 1_500, max_cache_bytes: 6_000, ..DriverSettings::new(self.id, 0) };
        let settings = DriverSettings {
            seed: seed ^ (self.boot << 32),
            max_committed_bytes: 600,
            lease_margin_ticks: 4 * ELECTION_TICKS,
            ..keep
        };
        let mut replica = Replica::start(settings, &self.log.durable, Checkpoint { position: at, membership });
        if at.index > 0 && !installed {
            replica.driver.checkpointed(checkpoint);
        }
        self.node = Some(Node {
            replica,
            state,
            writing: None,
            deferred_writes: Vec::new(),
            failed: None,
            checkpoint_state: None,
            incoming: None,
            proposals: Proposals::default(),
            reads: BTreeMap::new(),
            output: Output::default(),
            failure_detector: FailureDetector::default(),
            incarnations: Incarnations::default(),
            members_at: at.index,
            last_checkpoint: (!installed).then_some(at.index),
        });
    }

    /// Returns copies of the server's disks.
    pub fn disks(&self) -> Disks {
        Disks { log: self.log.durable.clone(), store: self.store.image() }
    }

    /// Drops all in-memory state. An in-flight write is either kept entirely or lost.
    pub fn crash(&mut self, keeps_write: bool) {
        let Some(mut node) = self.node.take() else { return };
        if keeps_write && let Some(writes) = node.writing.take() {
            // The result no longer matters.
            let _ = WalWrite::write_all(writes, &mut self.log);
        }
        self.log.crash();
        self.store.crash();
    }

    pub fn is_up(&self) -> bool {
        self.node.is_some()
    }

    pub fn status(&self) -> DriverStatus {
        self.node.as_ref().expect("the server is running").replica.driver.status()
    }

    /// Returns whether a peer needs a snapshot that this server cannot offer yet.
    pub fn wants_checkpoint(&self) -> bool {
        self.node.as_ref().expect("the server is running").replica.driver.wants_checkpoint()
    }

    /// Returns the cluster state as of the last applied entry.
    pub fn cluster(&self) -> &state::State {
        &self.node.as_ref().expect("the server is running").state.cluster
    }

    /// Returns the applied index and the membership at that index, or `None` while a snapshot is being installed.
    pub fn servers(&self) -> Option<(u64, Membership)> {
        let node = self.node.as_ref().filter(|node| node.replica.installing.is_none())?;
        Some((node.replica.applied.index, node.replica.driver.membership()))
    }

    /// Returns the cluster state and the server's failure detector.
    pub fn watched(&mut self) -> (&state::State, &mut FailureDetector) {
        let node = self.node();
        (&node.state.cluster, &mut node.failure_detector)
    }

    /// Returns whether this server would notify server `id` of its removal.
    pub fn notifies_removal(&self, member: NodeId, id: RaftId) -> bool {
        let node = self.node.as_ref().expect("the server is running");
        let is_on_disk = node.replica.driver.commit_on_disk().index() >= node.members_at;
        let is_sure = is_on_disk || self.mutation == Mutation::NotifiesRemovalEarly;
        is_sure && node.state.cluster.is_demoted(member, id)
    }

    /// Returns whether this server is the leader, has applied all entries of earlier terms, and is due for a check.
    pub fn decides(&mut self) -> bool {
        self.node.as_mut().is_some_and(|node| {
            let is_due = node.failure_detector.tick(node.replica.driver.soft_state().role == RaftRole::Leader);
            is_due && node.replica.applied.term == node.replica.driver.term()
        })
    }

    /// Returns the applied commands, in order.
    pub fn commands(&self) -> Vec<Vec<u8>> {
        self.node.as_ref().expect("the server is running").state.applied.values().cloned().collect()
    }

    pub fn driver(&mut self) -> &mut Driver {
        &mut self.node().replica.driver
    }

    fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("the server is running")
    }

    /// Ticks the clock, several times if the tick is `late`, as the agent does after a pause. Returns the tick count.
    pub fn tick(&mut self, late: Time) -> u64 {
        let driver = self.driver();
        let ticks = (1 + late / TICK).min(driver.max_tick_burst().into());
        (0..ticks).for_each(|_| driver.tick());
        ticks
    }

    /// Classifies a message that process `boot` of server `from` sent at time `sent`.
    pub fn classify(&mut self, from: RaftId, boot: u64, sent: Time, now: Time) -> Verdict {
        let hears_both = self.mutation == Mutation::AcceptsStaleIncarnation;
        if hears_both { Verdict::Accepted } else { self.node().incarnations.classify(from, boot, sent, now) }
    }

    pub fn step(&mut self, message: Message) {
        let mutation = self.mutation;
        let node = self.node();
        node.failure_detector.heard(RaftId(message.from), &node.state.cluster);
        let stepped = node.replica.driver.step(message);
        if matches!(stepped, Err(RefusedMessage::LostLog(_))) {
            node.failed = (mutation != Mutation::IgnoresLostLog).then_some(Failed::LostLog);
        } else if let Err(error) = stepped {
            assert!(
                mutation != Mutation::None || error.may_be_stale(),
                "what an honest server sent was not taken: {error}"
            );
        }
    }

    pub fn propose(&mut self, command: &[u8]) -> bool {
        let mutation = self.mutation;
        let node = self.node();
        let Ok(position) = node.replica.driver.propose(command.to_vec()) else { return false };
        node.proposals.track(position, command.to_vec());
        if mutation == Mutation::AcknowledgesAtAppend {
            node.output.acknowledged.push((command.to_vec(), position));
        }
        true
    }

    pub fn read(&mut self, known: u64) {
        let mutation = self.mutation;
        let node = self.node();
        if mutation == Mutation::ReadsWithoutQuorum {
            if node.replica.driver.soft_state().role == RaftRole::Leader {
                node.output.reads.push((node.replica.driver.status().commit, known));
            }
        } else if let Ok(read) = node.replica.driver.read_index() {
            node.reads.insert(read, known);
        }
    }

    /// Completes or fails the in-flight WAL write.
    pub fn log_done(&mut self) {
        let result = self.write_log();
        self.node().failed = result.err();
    }

    fn write_log(&mut self) -> Result<(), Failed> {
        let Self { log, node, .. } = self;
        let node = node.as_mut().expect("the server is running");
        for late in std::mem::take(&mut node.deferred_writes) {
            match late {
                DeferredWrite::Write(entries, hard_state) => log.write(&entries, hard_state.as_ref())?,
                DeferredWrite::Restart(base, hard_state) => log.restart(base, &hard_state)?,
            }
        }
        let writes = node.writing.take().unwrap_or_default();
        if let Some(durable) = WalWrite::write_all(writes, log)? {
            node.persisted(durable);
        }
        Ok(())
    }

    /// Completes or fails the in-flight checkpoint.
    pub fn store_done(&mut self) {
        let Self { log, store, node, .. } = self;
        let node = node.as_mut().expect("the server is running");
        let (checkpoint, _) = node.replica.checkpointing.take().expect("a checkpoint is in progress");
        let state = node.checkpoint_state.take().expect("it was saved when the checkpoint began");
        let failed = store.checkpoint(checkpoint.clone(), state).err();
        if failed.is_some() && self.mutation != Mutation::IgnoresCheckpointFailure {
            node.failed = failed;
            return;
        }
        node.last_checkpoint = Some(checkpoint.position.index);
        let needed = node.replica.driver.checkpointed(checkpoint);
        let cuts_too_much = self.mutation == Mutation::CompactsTooFar;
        log.live.release_before(if cuts_too_much { node.replica.applied.index + 1 } else { needed });
        log.sync();
    }

    /// Processes a completely fetched snapshot.
    pub fn fetched(&mut self, message: Message, checkpoint: Checkpoint, state: State) {
        let node = self.node();
        if node.replica.installing.is_some() {
            return;
        }
        if matches!(node.replica.driver.step_snapshot(message), Ok(true)) {
            node.incoming = Some((checkpoint, state));
        }
    }

    /// Processes all pending batches, and starts the resulting disk writes.
    ///
    /// # Errors
    /// Fails if a disk has failed. The server must then stop, and does no further work.
    pub fn process_batches(&mut self) -> Result<Output, Failed> {
        let mutation = self.mutation;
        let Self { store, node, outcomes: fates, .. } = self;
        let Some(node) = node.as_mut() else { return Ok(Output::default()) };
        if let Some(failed) = node.failed {
            return Err(failed);
        }
        loop {
            if node.writing.is_none()
                && let Some(install) = node.replica.take_install()
            {
                node.install(install, store, mutation)?;
            }
            let Some(batch) = node.replica.next_batch() else { break };
            node.output.messages.extend(batch.send);
            node.output.soft = batch.soft.or(node.output.soft);
            for (read, index) in batch.reads {
                if let Some(known) = node.reads.remove(&read) {
                    node.output.reads.push((index, known));
                }
            }
            node.apply(batch.committed, mutation);
        }
        node.begin_checkpoint(mutation);
        let mut output = std::mem::take(&mut node.output);
        fates.append(&mut output.outcomes);
        if node.writing.is_none() && !node.replica.writes.is_empty() {
            let mut writes = std::mem::take(&mut node.replica.writes);
            if mutation == Mutation::SendsBeforeWriting {
                let durable =
                    WalWrite::write_all(std::mem::take(&mut writes), &mut DeferringLog(&mut node.deferred_writes));
                node.persisted(durable.expect("a promise is always given").expect("there were writes"));
                output.messages.append(&mut node.output.messages);
            }
            node.writing = Some(writes);
            output.log_latency = Some(100 + self.sync_time);
        }
        if let Some((_, stage @ Stage::Recorded)) = &mut node.replica.checkpointing {
            *stage = Stage::Storing;
            let filling = if store.installed { SNAPSHOT_LOAD_TIME } else { 0 };
            output.store_latency = Some(MILLISECOND + self.sync_time * 2 + filling);
        }
        Ok(output)
    }
}

impl Node {
    fn persisted(&mut self, durable: blixard_core::driver::Durable) {
        self.output.messages.extend(self.replica.persisted(durable));
    }

    fn apply(&mut self, committed: Vec<Committed>, mutation: Mutation) {
        for entry in committed {
            let index = entry.position.index;
            let change = self.replica.apply(&entry);
            if let Some(MembershipChange::Remove(raft)) = change {
                self.members_at = index;
                self.state.cluster.apply_removal(index, raft);
            }
            if let EntryContent::Command(command) = &entry.content {
                if cluster::apply(&mut self.state.cluster, entry.position, command) {
                    self.members_at = index;
                    let servers = self.state.cluster.servers();
                    self.output.added_servers = servers.filter_map(|(id, node)| Some((*id, node.raft?))).collect();
                }
                self.state.applied.insert(index, command.clone());
            }
            for (command, outcome) in self.proposals.resolve(&entry) {
                self.output.outcomes.push((command.clone(), outcome));
                let is_done = match outcome {
                    ProposalOutcome::Applied => mutation != Mutation::AcknowledgesAtAppend,
                    ProposalOutcome::Superseded => mutation == Mutation::IgnoresProposalTerm,
                    ProposalOutcome::Emptied => false,
                };
                if is_done {
                    self.output.acknowledged.push((command, entry.position));
                }
            }
            self.output.committed.push(entry);
            if change.is_some() || self.members_at == index {
                self.replica.record_commit();
            }
        }
    }

    fn begin_checkpoint(&mut self, mutation: Mutation) {
        let applied = self.replica.applied.index;
        let is_behind = self.last_checkpoint.is_none_or(|held| held < applied);
        let is_due = self.last_checkpoint.is_none_or(|held| applied >= held + CHECKPOINT_INTERVAL_ENTRIES)
            || self.replica.driver.wants_checkpoint();
        if is_behind && is_due && self.replica.can_checkpoint() {
            self.checkpoint_state = Some(self.state.clone());
            let is_early = mutation == Mutation::CheckpointsBeforeCommitIsDurable;
            self.replica.begin_checkpoint(if is_early { Stage::Recorded } else { Stage::Recording });
        }
    }

    fn install(&mut self, install: Install, store: &mut StoreDisk, mutation: Mutation) -> Result<(), Failed> {
        let (checkpoint, state) = self.incoming.take().expect("Raft was notified of it");
        store.install(checkpoint.clone(), state.clone(), mutation == Mutation::ForgetsSnapshots)?;
        self.replica.installed(install, &checkpoint);
        self.last_checkpoint = None;
        self.proposals.abandon_up_to(checkpoint.position.index);
        if mutation == Mutation::OffersUnreadableSnapshot {
            self.replica.driver.checkpointed(checkpoint);
        }
        self.output.installed = Some(state.clone());
        self.state = state;
        Ok(())
    }
}
