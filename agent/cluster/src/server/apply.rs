//! Processes Raft's ready batches: write, send, apply, respond.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLockWriteGuard};

use blixard_core::driver::{
    Checkpoint, Committed, Durable, EntryContent, LogPosition, LostLog, Membership, MembershipChange, Message,
    ProposalOutcome, RefusedProposal,
};
use blixard_core::state::{ApplyOutcome, Divergence, RowChange, RowError, State, StateTable};
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::command::{CommandResponse, Reply};
use blixard_model::format::Unreadable;
use blixard_model::types::{Level, NodeId, Term};
use blixard_sys::memory;

use super::local_view::LocalView;
use super::{AttemptError, Server, Waiter, background_apply};
use crate::store::StoreError;
use crate::wal::WalError;

/// Maximum interval between checkpoints, in ticks and in entry bytes. Bounds the WAL replay after a crash.
const CHECKPOINT_INTERVAL_TICKS: u64 = 500;
const CHECKPOINT_BYTES: usize = 12 << 20;

/// A fatal error. The node stops and acknowledges nothing further.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    WriteWal(WalError),
    #[error(transparent)]
    WriteStore(StoreError),
    #[error("cannot save the leader's snapshot, which this host needs to continue")]
    SpoolSnapshot(#[source] StoreError),
    #[error("cannot decode log entry {index}")]
    Decode { index: u64, source: Unreadable },
    #[error("cannot load the leader's snapshot")]
    Rows(#[source] RowError),
    #[error(
        "cannot continue: the cluster is at feature level {level}, but this agent supports at most level \
         {understands}: the data was {NEWER_AGENT_HINT}"
    )]
    TooOld { level: Level, understands: Level },
    #[error("cannot continue")]
    Diverged(#[source] Divergence),
    #[error("cannot continue")]
    LostLog(#[source] LostLog),
    #[error(
        "this host (ID {own}) was removed from the cluster, as reported by host {by}\nhint: to join again as a new \
         host, move raft/ out of the data directory"
    )]
    Removed { own: NodeId, by: NodeId },
    #[error(
        "another agent is running from a copy of the data of this host (ID {own}), as reported by host {by}\nhint: \
         on one of the two hosts, move raft/ out of the data directory to join as a new host; on the other, remove \
         raft/machine to continue as before"
    )]
    Superseded { own: NodeId, by: NodeId },
}

/// Accumulated effects of a batch of applied entries.
#[derive(Default)]
pub(super) struct BatchEffects {
    /// Rows not yet passed to the checkpointer.
    pub rows: Vec<RowChange>,
    anything: bool,
    /// Whether a member or its address changed.
    members: bool,
    /// Last entry that changed the Raft membership.
    servers: Option<u64>,
    /// Whether this node's placements changed.
    assignment: bool,
    /// Nodes whose placements changed.
    nodes: BTreeSet<NodeId>,
    /// Position of the last entry.
    last: Option<LogPosition>,
    decided: Vec<SettledProposal>,
}

impl BatchEffects {
    fn add_rows(&mut self, rows: Vec<RowChange>) {
        self.members |= rows.iter().any(|change| change.table == StateTable::Nodes);
        self.anything |= !rows.is_empty();
        self.rows.extend(rows);
    }

    /// Records the changes of one command, as seen by node `own`, and returns the command's response.
    pub(super) fn add_outcome(&mut self, outcome: ApplyOutcome, own: NodeId) -> CommandResponse {
        self.add_rows(outcome.changes);
        self.assignment |= outcome.nodes.contains(&own);
        self.nodes.extend(outcome.nodes);
        outcome.answer
    }
}

/// A proposal's waiter, outcome and response.
type SettledProposal = (Waiter<CommandResponse>, ProposalOutcome, CommandResponse);

impl Server {
    /// Processes all pending Raft work in the required order: an entry is written before it is acknowledged, and
    /// acknowledged before it is applied.
    pub(super) fn process_ready(&mut self) -> Result<(), NodeError> {
        self.request_read_index();
        self.apply(Vec::new())?;
        self.reads.serve_barriers(self.applied);

        loop {
            // A snapshot replaces the state, the WAL and the store, so it waits until all three are idle.
            if let Some(install) = self.installing.take() {
                if !self.apply_queue.is_idle() || !self.wal_writer.is_idle() || !self.checkpointer.is_idle() {
                    self.begin_checkpoint();
                    self.installing = Some(install);
                    self.wal_writer.write();
                    return Ok(());
                }
                self.install(install)?;
            }

            while let Some(batch) = self.driver.next_batch() {
                self.send(batch.send);
                self.publish_leader();
                if let Some(soft) = batch.soft {
                    self.on_soft_state(soft);
                }

                if let Some(write) = batch.write {
                    self.wal_writer.add(write);
                }
                self.apply(batch.committed)?;

                for (read, index) in batch.reads {
                    for heartbeats in self.reads.confirm(read, index) {
                        self.grant_leases(heartbeats);
                    }
                }
                self.reads.serve_barriers(self.applied);
                self.request_read_index();

                if batch.install.is_some() {
                    self.installing = batch.install;
                    // The snapshot already contains the effects of these entries.
                    self.apply_queue.entries.clear();
                    break;
                }
            }

            self.wal_writer.write();
            if self.installing.is_none() {
                return Ok(());
            }
        }
    }

    /// Handles a completed WAL write and sends the messages that were waiting for it.
    pub(super) fn on_wal_written(&mut self, durable: Option<Durable>) {
        let Some(durable) = durable else { return };
        self.checkpointer.on_commit_durable(durable.commit());
        let messages = self.driver.persisted(durable);
        self.send(messages);
        let on_disk = self.driver.commit_on_disk().index();
        if self.unpublished.take_if(|index| *index <= on_disk).is_some() {
            let view = self.view.clone();
            self.publish_directory(&view.read().state);
        }
    }

    fn send(&mut self, mut messages: Vec<Message>) {
        self.add_transfer_condition(&mut messages);
        self.offer_snapshots(&messages);
        self.handle.transport.send(messages);
    }

    /// Applies committed entries in order, for at most a few milliseconds. Entries after a background apply wait until
    /// it finishes.
    fn apply(&mut self, committed: Vec<Committed>) -> Result<(), NodeError> {
        self.apply_queue.entries.extend(committed);
        if !self.apply_queue.has_ready() {
            return Ok(());
        }
        let view = self.view.clone();
        let mut view = view.write();
        let mut changed = BatchEffects::default();
        let mut expensive = None;
        let servers = self.driver.membership();
        while expensive.is_none()
            && let Some(entry) = self.apply_queue.next()
        {
            expensive = self.apply_one(&mut view, entry, &mut changed).inspect_err(|_| view.has_exited = true)?;
        }
        self.finish_batch(view, changed, &servers);
        if let Some(entry) = expensive {
            self.start_background_apply(entry);
        }
        Ok(())
    }

    /// Publishes the effects of a batch of entries. The write lock has kept readers out during the batch.
    pub(super) fn finish_batch(
        &mut self,
        mut view: RwLockWriteGuard<'_, LocalView>,
        changed: BatchEffects,
        servers_before: &Membership,
    ) {
        let Some(last) = changed.last else { return };

        self.set_applied(last);
        view.status.applied = last.index;
        let servers = self.driver.membership();
        let has_new_servers = servers != *servers_before;
        if has_new_servers {
            view.status.set_servers(servers);
        }
        drop(view);

        self.driver.applied(self.applied);
        if changed.members || changed.servers.is_some() {
            // Persist the commit index, or a restart would use the old voters.
            let record = self.driver.record_commit();
            self.wal_writer.add(record);
        }

        if changed.members {
            self.fit_timeouts_to_leases();
            self.lead.next_membership_tick = self.ticks;
            self.unpublished = Some(self.applied);
            self.watchers.notify_all();
        } else {
            self.watchers.notify(&changed.nodes);
        }
        if changed.assignment {
            self.notifications.assignment.send_modify(|revision| *revision += 1);
        }

        self.lead.in_flight.settle(self.applied);
        if has_new_servers || changed.anything {
            self.lead.dirty = true;
            self.notify_changed();
        }

        self.checkpointer.add(changed.rows);
        for (waiting, outcome, answer) in changed.decided {
            match outcome {
                ProposalOutcome::Applied => waiting.answer(answer),
                ProposalOutcome::Superseded | ProposalOutcome::Emptied => waiting.fail(AttemptError::Lost),
            }
        }
    }

    /// Applies an entry, or returns it if it is too expensive for the event loop.
    fn apply_one(
        &mut self,
        view: &mut LocalView,
        entry: Committed,
        changed: &mut BatchEffects,
    ) -> Result<Option<Committed>, NodeError> {
        let index = entry.position.index;
        let done = CommandResponse { index, reply: Reply::Done };

        let answer = match &entry.content {
            EntryContent::Empty => done,
            EntryContent::Command(bytes) => {
                let Some(command) = background_apply::decode_if_cheap(&view.state, entry.position, bytes)? else {
                    return Ok(Some(entry));
                };

                let outcome = background_apply::apply_entry(&mut view.state, entry.position, &command);
                let touches = |table| outcome.changes.iter().any(|change| change.table == table);
                let is_checked = touches(StateTable::Check);
                let needs_validation = is_checked || touches(StateTable::Cluster) || touches(StateTable::WorkerStatus);
                let answer = changed.add_outcome(outcome, self.node_id);

                if needs_validation {
                    self.validate_state(&view.state)?;
                }
                if is_checked && view.state.consistency_check().is_some_and(|check| check.at == index) {
                    self.checkpointer.add(std::mem::take(&mut changed.rows));
                    self.checkpoint_for_hash(&view.state, entry.position);
                }
                answer
            }
            EntryContent::Membership { change, .. } => match self.driver.apply_membership(index, *change) {
                Ok(_) => {
                    tracing::info!(index, change = %change, "server membership changed");
                    changed.servers = Some(index);
                    if let MembershipChange::Remove(raft) = *change {
                        changed.add_rows(view.state.apply_removal(index, raft).changes);
                    }
                    done
                }
                Err(error) => CommandResponse { index, reply: Reply::Refused(blixard_sys::error_chain(&error)) },
            },
        };

        self.settle(&entry, &answer, changed);
        Ok(None)
    }

    pub(super) fn settle(&mut self, entry: &Committed, answer: &CommandResponse, changed: &mut BatchEffects) {
        self.applied_bytes += entry.bytes();
        changed.last = Some(entry.position);
        let settled = self.proposals.resolve(entry).into_iter();
        changed.decided.extend(settled.map(|(waiting, outcome)| (waiting, outcome, answer.clone())));
    }

    pub(super) fn checkpoint_if_due(&mut self) {
        // The first checkpoint after startup is due immediately, so that a restart does not replay the same entries.
        let due = self.checkpointed_at.is_none_or(|at| self.ticks.saturating_sub(at) >= CHECKPOINT_INTERVAL_TICKS)
            || self.applied_bytes >= CHECKPOINT_BYTES
            || self.driver.wants_checkpoint()
            || self.checkpointer.has_cut()
            || !self.checkpoint_waiters.is_empty()
            || self.closing;
        if self.checkpoint_index() < self.applied && due {
            if self.checkpointer.is_idle() {
                let view = self.view.clone();
                self.cut_checkpoint(&view.read().state);
            }
            self.begin_checkpoint();
        }
    }

    /// Initialises the loop from the store's existing checkpoint.
    pub(super) fn init_from_store(&mut self) -> Result<(), NodeError> {
        let store = self.checkpointer.store().expect("no checkpoint is in progress yet");
        let reader = store.reader().map_err(NodeError::WriteStore)?;
        if let Some(reader) = reader.filter(|reader| reader.checkpoint().position.index > 0) {
            self.driver.checkpointed(reader.checkpoint().clone());
            self.snapshots.latest = Some(Arc::new(reader));
        }
        // The buffers used to load the WAL and the rows have been freed.
        memory::trim();
        self.validate_state(&self.view.read().state)
    }

    /// Cuts a checkpoint of everything applied so far.
    pub(super) fn cut_checkpoint(&mut self, state: &State) {
        self.checkpointed_at = Some(self.ticks);
        self.applied_bytes = 0;
        self.checkpointer.add(vec![state.sessions_row()]);
        self.checkpointer.cut(Checkpoint { position: self.position(), membership: self.driver.membership() });
    }

    /// Starts writing the checkpoint that was cut, unless another is in progress.
    fn begin_checkpoint(&mut self) {
        if self.checkpointer.begin() {
            let record = self.driver.record_commit();
            self.wal_writer.add(record);
        }
    }

    /// Handles a completed checkpoint and releases the WAL entries that are no longer needed.
    pub(super) fn on_checkpoint_written(&mut self, kept: super::disk::CheckpointWritten) -> Result<(), NodeError> {
        let reader = self.checkpointer.finish_checkpoint(kept)?;
        let is_awaited = self.driver.wants_checkpoint();
        let needed = self.driver.checkpointed(reader.checkpoint().clone());
        if is_awaited {
            // Raft retries the snapshot when the follower responds.
            self.driver.send_heartbeats();
        }
        self.wal_writer.release_before(needed);
        let reader = Arc::new(reader);
        self.hash_if_marked(&reader);
        self.snapshots.latest = Some(reader);
        self.serve_checkpoints();
        Ok(())
    }

    /// Returns the index of the last entry whose rows are in the store's tables.
    fn checkpoint_index(&self) -> u64 {
        self.snapshots.latest.as_ref().map_or(0, |reader| reader.checkpoint().position.index)
    }

    /// Returns whether everything applied is in the store and no write is in progress.
    pub(super) fn is_checkpointed(&self) -> bool {
        self.checkpoint_index() == self.applied
            && self.apply_queue.is_idle()
            && self.checkpointer.is_idle()
            && self.wal_writer.is_idle()
    }

    pub(super) fn set_applied(&mut self, position: LogPosition) {
        self.applied = position.index;
        self.applied_term = Term(position.term);
        self.handle.applied.store(position.index, Ordering::Relaxed);
    }

    fn position(&self) -> LogPosition {
        LogPosition { index: self.applied, term: self.applied_term.0 }
    }

    fn request_read_index(&mut self) {
        self.reads.start_round(self.ticks, || self.driver.read_index());
    }
}

impl AttemptError {
    pub(super) fn of(error: &RefusedProposal) -> Self {
        match error {
            RefusedProposal::NotLeader { leader } => Self::NotLeader(*leader),
            _ => Self::Lost,
        }
    }
}
