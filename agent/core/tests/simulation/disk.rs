//! The disks of a server, and the part of their content that a crash takes.

use std::collections::BTreeMap;

use blixard_core::driver::{Checkpoint, LogStore, Position};
use blixard_core::state;
use blixard_testkit::log_image::Image;
use raft::eraftpb::{Entry, HardState};

/// A write that didn't succeed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Failed {
    Log,
    Checkpoint,
    Install,
    /// No write failed, but a leader said that the log has lost entries.
    LostLog,
}

/// A fault of a disk, made on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Flaw {
    #[default]
    None,
    /// It reports a sync that it hasn't done.
    ForgetsSyncs,
    /// It keeps entries, but no hard state.
    ForgetsVotes,
    /// It ignores that a log is to begin anew.
    ForgetsRestarts,
}

/// Uses up one of the writes that still succeed.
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

/// The log's disk.
#[derive(Default)]
pub struct LogDisk {
    pub flaw: Flaw,
    /// The content that the system shows.
    pub live: Image,
    /// The content that a crash leaves.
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
        if self.flaw != Flaw::ForgetsSyncs {
            self.durable = self.live.clone();
        }
    }
}

impl LogStore for LogDisk {
    type Error = Failed;

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Log)?;
        let mut hard_state = hard_state.cloned();
        if self.flaw == Flaw::ForgetsVotes {
            // Without its term and commit index the server couldn't start again.
            hard_state = hard_state.map(|state| HardState { vote: 0, ..state });
        }
        self.live.write(entries, hard_state.as_ref());
        self.sync();
        Ok(())
    }

    fn restart(&mut self, base: Position, hard_state: &HardState) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Log)?;
        if self.flaw != Flaw::ForgetsRestarts {
            self.live.restart(base, hard_state);
        }
        self.sync();
        Ok(())
    }
}

/// The state on which the servers have to agree.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct State {
    /// The commands that were applied, by index.
    pub applied: BTreeMap<u64, Vec<u8>>,
    /// The members, as the commands about them have made them.
    pub cluster: state::State,
}

/// The store's disk: only checkpoints, each durable at once.
#[derive(Clone, Default, Debug)]
pub struct StoreDisk {
    pub checkpoint: Checkpoint,
    pub state: State,
    /// A snapshot has overtaken the store. Nothing can be read from it before the next checkpoint, and the log may not
    /// have begun anew yet.
    pub installed: bool,
    /// The number of writes that still succeed, if the disk is about to fail. A failed write leaves nothing.
    pub writes_left: Option<u32>,
    /// The content that a crash brings back, on a disk that forgets snapshots.
    before: Option<Box<Self>>,
}

impl StoreDisk {
    /// A copy of the content, on a disk that doesn't fail.
    pub fn image(&self) -> Self {
        Self { writes_left: None, ..self.clone() }
    }

    /// A store with only the group's beginning.
    pub fn founded(cluster: &state::State) -> Self {
        let state = State { applied: BTreeMap::new(), cluster: cluster.clone() };
        Self { state, ..Self::default() }
    }

    pub fn checkpoint(&mut self, checkpoint: Checkpoint, state: State) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Checkpoint)?;
        *self = Self { checkpoint, state, installed: false, writes_left: self.writes_left, before: None };
        Ok(())
    }

    /// Overtakes the store by a snapshot, durable at once unless the disk `forgets` it.
    pub fn install(&mut self, checkpoint: Checkpoint, state: State, forgets: bool) -> Result<(), Failed> {
        spend(&mut self.writes_left, Failed::Install)?;
        let (writes_left, before) = (self.writes_left, std::mem::take(self));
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

/// A write that was promised and that the log is told later.
pub enum Late {
    Write(Vec<Entry>, Option<HardState>),
    Restart(Position, HardState),
}

/// A log that takes writes for done, and lets the real one hear of them later.
pub struct Promise<'a>(pub &'a mut Vec<Late>);

impl LogStore for Promise<'_> {
    type Error = Failed;
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), Failed> {
        self.0.push(Late::Write(entries.to_vec(), hard_state.cloned()));
        Ok(())
    }
    fn restart(&mut self, base: Position, hard_state: &HardState) -> Result<(), Failed> {
        self.0.push(Late::Restart(base, hard_state.clone()));
        Ok(())
    }
}
