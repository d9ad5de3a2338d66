//! The duties of an event loop towards the Raft driver. The caller decides when disks finish and what a command means.
//!
//! Tests build this crate without optimisation, so the functions that run for every event are `#[inline]`.

use blixard_core::driver::{
    Checkpoint, Committed, Driver, DriverSettings, Durable, EntryContent, Install, LogPosition, MembershipChange,
    Message, ReadyBatch, Recovered, WalWrite,
};

use crate::log_image::Image;

/// A driver, and the work that it has handed out.
pub struct Replica {
    pub driver: Driver,
    pub applied: LogPosition,
    /// The writes that have not been passed to the WAL yet.
    pub writes: Vec<WalWrite>,
    /// The snapshot that must be installed before the next batch.
    pub installing: Option<Install>,
    /// The checkpoint that is on its way to the store.
    pub checkpointing: Option<(Checkpoint, Stage)>,
}

/// The progress of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The WAL must hold the commit index first.
    Recording,
    Recorded,
    Storing,
}

impl Replica {
    /// Starts from a WAL and the store's checkpoint.
    pub fn start(settings: DriverSettings, log: &Image, checkpoint: Checkpoint) -> Self {
        let applied = checkpoint.position;
        let driver = Driver::new(settings, recovered(log, checkpoint)).expect("its own log and store fit each other");
        Self { driver, applied, writes: Vec::new(), installing: None, checkpointing: None }
    }

    /// Returns the next batch, whose write and snapshot stay here. There is none while a snapshot is pending.
    #[inline]
    pub fn next_batch(&mut self) -> Option<ReadyBatch> {
        if self.installing.is_some() {
            return None;
        }
        let mut batch = self.driver.next_batch()?;
        self.writes.extend(batch.write.take());
        self.installing = batch.install.take();
        Some(batch)
    }

    /// Marks an entry as applied, and returns the change that it has made to the membership.
    #[inline]
    pub fn apply(&mut self, entry: &Committed) -> Option<MembershipChange> {
        let index = entry.position.index;
        assert_eq!(index, self.applied.index + 1, "an entry was skipped or came twice");
        let change = match entry.content {
            // All servers refuse the same changes.
            EntryContent::Membership { change, .. } => self.driver.apply_membership(index, change).ok().map(|_| change),
            EntryContent::Command(_) | EntryContent::Empty => None,
        };
        self.applied = entry.position;
        self.driver.applied(index);
        change
    }

    /// Queues a write of the commit index.
    pub fn record_commit(&mut self) {
        self.writes.push(self.driver.record_commit());
    }

    /// Performs the queued writes at once, and returns the messages that have waited for them.
    #[inline]
    pub fn persist(&mut self, log: &mut Image) -> Vec<Message> {
        let Ok(durable) = WalWrite::write_all(std::mem::take(&mut self.writes), log);
        durable.map_or_default(|durable| self.persisted(durable))
    }

    /// Reports that writes are on disk, and returns the messages that have waited for them.
    #[inline]
    pub fn persisted(&mut self, durable: Durable) -> Vec<Message> {
        if let Some((checkpoint, stage @ Stage::Recording)) = &mut self.checkpointing
            && checkpoint.position.index <= durable.commit().index()
        {
            *stage = Stage::Recorded;
        }
        self.driver.persisted(durable)
    }

    #[inline]
    pub fn can_checkpoint(&self) -> bool {
        self.checkpointing.is_none() && self.installing.is_none()
    }

    /// Begins a checkpoint of the applied entries. Only a mutation skips [`Stage::Recording`].
    pub fn begin_checkpoint(&mut self, stage: Stage) {
        let checkpoint = Checkpoint { position: self.applied, membership: self.driver.membership() };
        self.checkpointing = Some((checkpoint, stage));
        if stage == Stage::Recording {
            self.record_commit();
        }
    }

    /// Returns the pending snapshot, once no write and no checkpoint is queued before it.
    #[inline]
    pub fn take_install(&mut self) -> Option<Install> {
        if self.writes.is_empty() && self.checkpointing.is_none() { self.installing.take() } else { None }
    }

    /// Reports that the store holds the snapshot, and queues the reset of the WAL.
    pub fn installed(&mut self, install: Install, checkpoint: &Checkpoint) {
        self.writes.push(install.installed(checkpoint));
        self.applied = checkpoint.position;
    }
}

/// Returns the data that a server reads from its WAL and its store at startup.
pub fn recovered(log: &Image, checkpoint: Checkpoint) -> Recovered {
    let Image { base, entries, hard_state } = log.clone();
    Recovered { base, entries, hard_state, membership: checkpoint.membership, applied: checkpoint.position.index }
}
