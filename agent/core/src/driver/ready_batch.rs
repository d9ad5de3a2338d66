//! Raft's `Ready`, split into messages to send, WAL writes and entries to apply.

use raft::Ready;
use raft::eraftpb::{Entry, HardState, Message, MessageType};

use super::membership::{self, Membership, MembershipChange};
use super::{Checkpoint, Driver, LogPosition, ReadId, Recovered, SoftState};

/// One batch of work from raft.
#[derive(Debug, Default)]
#[must_use = "a batch is returned only once"]
pub struct ReadyBatch {
    /// The role and the leader, if either has changed.
    pub soft: Option<SoftState>,
    /// Messages that can be sent immediately, because they depend on no pending write.
    pub send: Vec<Message>,
    /// A snapshot that replaces all applied state. It must be installed before anything else is applied.
    pub install: Option<Install>,
    pub write: Option<WalWrite>,
    /// The next entries to apply, in order and without gaps. They are durable on a quorum and on this server.
    pub committed: Vec<Committed>,
    /// Reads that can be served once all entries up to the given index are applied.
    pub reads: Vec<(ReadId, u64)>,
}

/// Entries and hard state that must be in the WAL before dependent messages are sent. Writes must be done in order.
#[derive(Debug, Default)]
#[must_use = "raft is blocked until the write completes"]
pub struct WalWrite {
    /// The sequence number of this write.
    sequence: u64,
    /// The number of the `Ready` that this write belongs to.
    ready: u64,
    /// If set, the WAL drops all entries and continues after this position.
    restart: Option<LogPosition>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    /// Messages that depend on this write or an earlier one.
    deferred_messages: Vec<Message>,
    /// The commit index in the WAL after this write.
    commit: u64,
}

/// Proof that writes succeeded, to be passed to [`Driver::persisted`].
#[derive(Debug)]
#[must_use = "raft is blocked until the completed write is reported"]
pub struct Durable {
    first: u64,
    last: u64,
    ready: u64,
    /// The index after which the WAL continues, if it was reset.
    restarted: Option<u64>,
    deferred_messages: Vec<Message>,
    commit: u64,
}

/// A snapshot from the leader. Its rows were spooled before raft received the announcement.
#[derive(Debug)]
#[must_use = "raft is blocked until the snapshot is installed"]
pub struct Install {
    pub checkpoint: Checkpoint,
    write: WalWrite,
}

/// Returns the position and membership of the snapshot that `message` announces, if any. The rows are transferred
/// separately.
pub fn announced_snapshot(message: &Message) -> Option<Checkpoint> {
    let metadata = message.snapshot.as_ref()?.metadata.as_ref()?;
    let position = LogPosition { index: metadata.index, term: metadata.term };
    let membership = metadata.conf_state.as_ref().map_or_default(Membership::from_raft);
    (message.msg_type == i32::from(MessageType::MsgSnapshot)).then_some(Checkpoint { position, membership })
}

/// Returns whether `message` is a follower's response to an append or a heartbeat.
pub fn is_follower_response(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse)
}

impl Install {
    /// Returns the WAL write to perform once the store has made the snapshot durable as `persisted`. After that write,
    /// raft considers the snapshot applied.
    ///
    /// # Panics
    /// Panics if `persisted` is not the snapshot's checkpoint.
    pub fn installed(self, persisted: &Checkpoint) -> WalWrite {
        assert_eq!(*persisted, self.checkpoint, "the store's checkpoint differs from the snapshot's");
        self.write
    }
}

impl WalWrite {
    /// Returns the approximate size of the entries.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len() + size_of::<Entry>()).sum()
    }

    /// Returns whether there is anything to write. Otherwise, its messages only wait for earlier writes.
    pub fn needs_sync(&self) -> bool {
        !self.entries.is_empty() || self.hard_state.is_some()
    }

    /// Performs `writes` in order with a single sync. Writes nothing if none of them has data that must be durable.
    ///
    /// # Errors
    /// Returns the WAL's error. None of these writes may then be acknowledged, and the driver must not be used again.
    pub fn write_all<L: LogStore>(writes: Vec<Self>, log: &mut L) -> Result<Option<Durable>, L::Error> {
        let Some(&Self { sequence: first, .. }) = writes.first() else { return Ok(None) };
        let Some(&Self { sequence: last, ready, commit, .. }) = writes.last() else { return Ok(None) };

        let mut deferred_messages = Vec::new();
        let mut restarted = None;
        let mut writes = writes.into_iter().peekable();
        while let Some(next) = writes.peek() {
            if let Some(base) = next.restart
                && let Some(hard_state) = &next.hard_state
            {
                // Entries after the snapshot may be committed, but are not in the WAL yet, so the commit index must not
                // point beyond the snapshot.
                log.restart(base, &HardState { commit: base.index, ..hard_state.clone() })?;
                restarted = Some(base.index);
            }

            // Merge this write with those that follow it, up to the next one that restarts the WAL.
            let mut entries = Vec::new();
            let mut hard_state = None;
            let mut is_first = true;
            while let Some(mut write) = writes.next_if(|next| next.restart.is_none() || is_first) {
                is_first = false;
                deferred_messages.append(&mut write.deferred_messages);
                if let Some(first) = write.entries.first() {
                    // A later leader's entries overwrite pending entries at the same indexes.
                    entries.truncate(entries.partition_point(|entry: &Entry| entry.index < first.index));
                }
                entries.append(&mut write.entries);
                hard_state = write.hard_state.or(hard_state);
            }

            if !entries.is_empty() || hard_state.is_some() {
                log.write(&entries, hard_state.as_ref())?;
            }
        }

        Ok(Some(Durable { first, last, ready, restarted, deferred_messages, commit }))
    }
}

/// A commit index that is durable in the WAL. State applied beyond it must not be made durable elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitOnDisk(u64);

impl CommitOnDisk {
    pub fn index(self) -> u64 {
        self.0
    }
}

impl Durable {
    pub fn commit(&self) -> CommitOnDisk {
        CommitOnDisk(self.commit)
    }
}

impl Recovered {
    /// Returns the commit index of a WAL that was just opened, which is durable by then.
    pub fn commit(&self) -> CommitOnDisk {
        CommitOnDisk(self.hard_state.commit)
    }
}

impl Driver {
    /// Returns the next batch of messages, writes and committed entries. Call until it returns `None`.
    pub fn next_batch(&mut self) -> Option<ReadyBatch> {
        if !self.raw.has_ready() {
            return None;
        }

        let mut ready = self.raw.ready();
        let soft = ready.ss().map(|soft| SoftState::of(soft.raft_state, soft.leader_id));
        let read_states = ready.take_read_states();
        let committed: Vec<_> = ready.take_committed_entries().into_iter().map(Committed::of).collect();
        let changes = committed.iter().filter(|entry| matches!(entry.content, EntryContent::Membership { .. }));
        self.unapplied_changes.extend(changes.map(|entry| entry.position.index));

        let install = self.restore(&ready);
        let (send, write) = self.write(&mut ready, install.as_ref().map(|checkpoint| checkpoint.position));

        let number = ready.number();
        self.raw.advance_append_async(ready);
        if self.in_flight.is_none() {
            self.raw.on_persist_ready(number);
        }
        self.pin_election_timeout();

        // The write that comes with a snapshot must wait until the store has made the snapshot durable.
        let (install, write) = match (install, write) {
            (Some(checkpoint), Some(write)) => (Some(Install { checkpoint, write }), None),
            (_, write) => (None, write),
        };
        let confirmed_reads = read_states.into_iter().filter_map(|read| self.own_read(&read)).collect();
        Some(ReadyBatch { soft, send, install, write, committed, reads: confirmed_reads })
    }

    /// Reports that writes are on disk, and returns the messages that were waiting for them.
    ///
    /// # Panics
    /// Panics if an earlier write was skipped. That write failed, and the node must stop.
    pub fn persisted(&mut self, durable: Durable) -> Vec<Message> {
        assert_eq!(durable.first, self.written_up_to + 1, "a write was skipped: the node must stop");
        self.written_up_to = durable.last;
        self.persisted = durable.ready;
        self.commit_on_disk = self.commit_on_disk.max(durable.commit());
        if self.in_flight.is_some_and(|newest| newest <= durable.ready) {
            self.in_flight = None;
        }
        self.raw.on_persist_ready(durable.ready);
        if let Some(index) = durable.restarted {
            // Raft accepts an applied index only after it considers that index persisted.
            self.raw.advance_apply_to(index);
            self.installing.take_if(|newest| *newest <= index);
        }
        self.pin_election_timeout();
        durable.deferred_messages
    }

    /// Returns the commit index that this server would know after a restart. A removed server may be notified, and may
    /// leave, only once this index covers its removal. Until then, a crash could make this server need its vote again.
    pub fn commit_on_disk(&self) -> CommitOnDisk {
        self.commit_on_disk
    }

    /// Returns a write that advances the WAL's commit index to the applied index.
    ///
    /// The store may make its rows durable only after this write: a node cannot start from a store that is ahead of the
    /// WAL's commit index.
    pub fn record_commit(&mut self) -> WalWrite {
        let applied = self.raw.raft.raft_log.applied;
        let commit_lags = applied > self.written.commit;
        self.written.commit = self.written.commit.max(applied);
        let hard_state = commit_lags.then(|| self.written.clone());
        self.assign_sequence(WalWrite {
            ready: self.in_flight.unwrap_or(self.persisted),
            hard_state,
            ..WalWrite::default()
        })
    }

    fn assign_sequence(&mut self, write: WalWrite) -> WalWrite {
        self.last_write += 1;
        WalWrite { sequence: self.last_write, commit: self.written.commit, ..write }
    }

    /// Resets the entry cache if `ready` contains a snapshot, and returns the snapshot's checkpoint.
    fn restore(&mut self, ready: &Ready) -> Option<Checkpoint> {
        let metadata = ready.snapshot().metadata.as_ref().filter(|metadata| metadata.index > 0)?;
        let position = LogPosition { index: metadata.index, term: metadata.term };
        let membership =
            Membership::from_raft(metadata.conf_state.as_ref().expect("the snapshot message was validated"));
        self.raw.mut_store().restart(position);
        self.unapplied_changes.clear();
        self.installing = Some(position.index);
        Some(Checkpoint { position, membership })
    }

    /// Splits `ready` into messages that can be sent immediately and a write with the messages that must wait for it.
    fn write(&mut self, ready: &mut Ready, restart: Option<LogPosition>) -> (Vec<Message>, Option<WalWrite>) {
        let number = ready.number();
        let must_sync = ready.must_sync();
        let hard_state = self.raw.raft.hard_state();
        if hard_state.term != self.written.term || hard_state.vote != self.written.vote {
            assert!(must_sync, "raft syncs a new term or vote");
            self.last_term_or_vote_change = number;
        }

        let mut send = ready.take_messages();
        let mut deferred_messages = ready.take_persisted_messages();
        self.acknowledged.record(&deferred_messages);

        // A leader may send appends before its own disk has them, but only in a term that is on disk. A sole voter with
        // learners has requested no votes, so after a crash it could otherwise reuse the same term number.
        if self.last_term_or_vote_change > self.persisted {
            deferred_messages.append(&mut send);
        } else {
            // A heartbeat response depends only on the term, which is on disk. It must not wait for writes: the leader
            // treats followers that do not respond as lost, and their disks may be slower than its timeout. A read
            // request depends on nothing.
            send.extend(deferred_messages.extract_if(.., |message| {
                matches!(message.msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
            }));
        }

        // If nothing is being written and nothing has to be, no message needs to wait.
        if self.in_flight.is_none() && !must_sync {
            send.append(&mut deferred_messages);
            return (send, None);
        }

        let entries = ready.take_entries();
        self.raw.mut_store().append(entries.clone());
        if !must_sync && deferred_messages.is_empty() {
            return (send, None);
        }

        let changed = must_sync && hard_state != self.written;
        if changed {
            self.written.clone_from(&hard_state);
        }
        self.in_flight = Some(number);
        let hard_state = (changed || restart.is_some()).then_some(hard_state);
        let write = WalWrite { ready: number, restart, entries, hard_state, deferred_messages, ..WalWrite::default() };
        (send, Some(self.assign_sequence(write)))
    }

    /// Returns the id and index of a read, if this process requested it.
    fn own_read(&self, read: &raft::ReadState) -> Option<(ReadId, u64)> {
        let (server_and_run, number) = read.request_ctx.split_at_checked(16)?;
        let expected = self.read_context(0);
        let number = u64::from_be_bytes(number.try_into().ok()?);
        (server_and_run == &expected[..16]).then_some((ReadId(number), read.index))
    }
}

/// An entry that is durable on a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    pub position: LogPosition,
    pub content: EntryContent,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryContent {
    /// A new leader's first entry, or the empty entry that replaces a membership change refused by raft.
    Empty,
    Command(Vec<u8>),
    /// A membership change, to be passed to [`Driver::apply_membership`].
    Membership {
        change: MembershipChange,
        context: Vec<u8>,
    },
}

impl Committed {
    /// Returns the approximate size of the entry in the log.
    pub fn bytes(&self) -> usize {
        match &self.content {
            EntryContent::Command(command) => command.len() + size_of::<Self>(),
            EntryContent::Empty | EntryContent::Membership { .. } => size_of::<Self>(),
        }
    }

    fn of(entry: Entry) -> Self {
        let position = LogPosition::of(&entry);
        // Check the type first: an encoded membership change may be zero bytes long.
        let content = match membership::decode_change(&entry).expect("entries are validated on receipt or at startup") {
            Some((change, context)) => EntryContent::Membership { change, context },
            None if entry.data.is_empty() => EntryContent::Empty,
            None => EntryContent::Command(entry.data),
        };
        Self { position, content }
    }
}

/// Durable storage for raft's entries and hard state: the WAL.
pub trait LogStore {
    type Error;

    /// Appends `entries` and replaces the hard state. Existing entries from the first new index on are truncated first.
    ///
    /// Returns once everything is on disk: one fdatasync for the whole batch.
    ///
    /// # Errors
    /// After any error, nothing more may be acknowledged and the caller stops the node.
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Self::Error>;

    /// Drops all entries, so that the log continues after `base`, and sets the hard state. Durable on return.
    ///
    /// # Errors
    /// Same as [`Self::write`].
    fn restart(&mut self, base: LogPosition, hard_state: &HardState) -> Result<(), Self::Error>;
}
