//! A server's simulated disks, and the data that they lose in a crash.

use std::collections::BTreeMap;

use blixard_core::driver::{Checkpoint, LogPosition, LogStore};
use blixard_core::state;
use blixard_testkit::log_image::Image;
use raft::eraftpb::{Entry, HardState};

/// The failure that stopped a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Failed {
    Log,
    Checkpoint,
    Install,
    /// No write failed, but a leader's message revealed that the log has lost entries.
    LostLog,
}

/// An injected disk fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskFault {
    #[default]
    None,
    /// Reports a sync without performing it.
    ForgetsSyncs,
    /// Does not store the vote in the hard state.
    ForgetsVotes,
    /// Ignores a reset of the log.
    ForgetsRestarts,
}

/// Counts a write against `writes_left`, and fails if none are left.
fn spend(writes_left: &mut Option<u32>, write: Failed) -> Result<(), Failed> {
    match writes_left {
        Some(0) => Err(write),
        Some(left) => {
            *left -= 1;
            Ok(())
        }
        None => Ok(()),
    }
}

/// The WAL's disk.
#[derive(Default)]
pub struct LogDisk {
    pub fault: DiskFault,
    /// The content that reads return, including unsynced writes.
    pub live: Image,
    /// The content that survives a crash.
    pub durable: Image,
    /// The number of writes that still succeed, if the disk is about to fail.
    pub writes_left: Option<u32>,
}

impl LogDisk {
    pub fn crash(&mut self) {
        self.live = self.durable.clone();
        self.writes_left = None;
    }

    pub fn sync(&mut self) {
        if self.fault != DiskFault::ForgetsSyncs {
            self.durable = self.live.clone();
        }
    }
}

impl LogStore for LogDisk {
    type Error = Failed;

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Log)?;
        let mut hard_state = hard_state.cloned();
        if self.fault == DiskFault::ForgetsVotes {
            // Keep the term and the commit index, which the server needs to restart.
            hard_state = hard_state.map(|state| HardState { vote: 0, ..state });
        }
        self.live.write(entries, hard_state.as_ref());
        self.sync();
        Ok(())
    }

    fn restart(&mut self, base: LogPosition, hard_state: &HardState) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Log)?;
        if self.fault != DiskFault::ForgetsRestarts {
            self.live.restart(base, hard_state);
        }
        self.sync();
        Ok(())
    }
}

/// The replicated state.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct State {
    /// The commands that were applied, by index.
    pub applied: BTreeMap<u64, Vec<u8>>,
    /// The cluster state that results from the cluster commands.
    pub cluster: state::State,
}

/// The store's disk. It holds only checkpoints, each of which is durable immediately.
#[derive(Clone, Default, Debug)]
pub struct StoreDisk {
    pub checkpoint: Checkpoint,
    pub state: State,
    /// A snapshot was installed. It cannot be read before the next checkpoint, and the WAL may not have been reset yet.
    pub installed: bool,
    /// The number of writes that still succeed, if the disk is about to fail. A failed write changes nothing.
    pub writes_left: Option<u32>,
    /// The content that a crash restores, on a disk that loses snapshots.
    before: Option<Box<Self>>,
}

impl StoreDisk {
    /// Returns a copy of the content on a disk that does not fail.
    pub fn image(&self) -> Self {
        Self { writes_left: None, ..self.clone() }
    }

    /// Returns a store that holds only the bootstrap state.
    pub fn bootstrapped(cluster: &state::State) -> Self {
        let state = State { applied: BTreeMap::new(), cluster: cluster.clone() };
        Self { state, ..Self::default() }
    }

    pub fn checkpoint(&mut self, checkpoint: Checkpoint, state: State) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Checkpoint)?;
        *self = Self { checkpoint, state, installed: false, writes_left: self.writes_left, before: None };
        Ok(())
    }

    /// Installs a snapshot. It is durable immediately unless `forgets` is set.
    pub fn install(&mut self, checkpoint: Checkpoint, state: State, forgets: bool) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Install)?;
        let writes_left = self.writes_left;
        let before = std::mem::take(self);
        *self = Self { checkpoint, state, installed: true, writes_left, before: forgets.then(|| Box::new(before)) };
        Ok(())
    }

    pub fn crash(&mut self) {
        while let Some(before) = self.before.take() {
            *self = *before;
        }
        self.writes_left = None;
    }
}

/// The durable contents of a server's disks.
pub struct Disks {
    pub log: Image,
    pub store: StoreDisk,
}

/// A write that was reported as done but has not reached the WAL yet.
pub enum DeferredWrite {
    Write(Vec<Entry>, Option<HardState>),
    Restart(LogPosition, HardState),
}

/// A log that reports success immediately and queues the writes for the real WAL.
pub struct DeferringLog<'a>(pub &'a mut Vec<DeferredWrite>);

impl LogStore for DeferringLog<'_> {
    type Error = Failed;
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Failed> {
        self.0.push(DeferredWrite::Write(entries.to_vec(), hard_state.cloned()));
        Ok(())
    }
    fn restart(&mut self, base: LogPosition, hard_state: &HardState) -> Result<(), Failed> {
        self.0.push(DeferredWrite::Restart(base, hard_state.clone()));
        Ok(())
    }
}
