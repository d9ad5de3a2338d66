//! Files behind a page cache, and what a guest may expect to find in them.

use blixard_model::replication::{CopyContent, CopyRecord};
use blixard_model::types::Generation;
use blixard_testkit::random::Random;

pub const BLOCKS: usize = 3;

/// The content of a damaged block.
pub const GARBAGE: u32 = u32::MAX;

/// The number of the write that each block holds.
pub type Blocks = [u32; BLOCKS];

#[derive(Clone, Copy, Debug, Default)]
pub struct Image {
    pub cache: Blocks,
    pub disk: Blocks,
}

impl Image {
    pub fn filled(blocks: Blocks) -> Self {
        Self { cache: blocks, disk: blocks }
    }

    pub fn garble(&mut self, block: usize) {
        self.cache[block] = GARBAGE;
        self.disk[block] = GARBAGE;
    }

    pub fn sync(&mut self) {
        self.disk = self.cache;
    }

    /// Drops a random subset of the unsynced writes.
    pub fn lose_power(&mut self, random: &mut Random) {
        for (cached, stored) in self.cache.iter_mut().zip(self.disk) {
            if random.percent(60) {
                *cached = stored;
            }
        }
        self.sync();
    }
}

/// The instance's directory on a host.
#[derive(Clone, Copy, Debug)]
pub struct Directory {
    pub since: Generation,
    pub image: Image,
    /// Changes when the volumes no longer continue their earlier copies.
    pub fork: u32,
    /// Whether the image has been deleted. A running guest still has it.
    pub is_missing: bool,
    /// Whether the image has been shortened, and neither used nor copied since.
    pub is_shortened: bool,
    /// Whether a comparison has found a difference, and no resync or start has followed.
    pub is_disputed: bool,
}

impl Directory {
    pub fn new(since: Generation, image: Image, fork: u32) -> Self {
        Self { since, image, fork, is_missing: false, is_shortened: false, is_disputed: false }
    }
}

/// A standby's copy. Its record and its undo log are synced with every change.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandbyCopy {
    pub record: CopyRecord,
    pub image: Image,
    pub undo: [Option<u32>; BLOCKS],
    /// The [`Directory::fork`] of the last complete copy.
    pub fork: u32,
    /// Whether the copy exists only for a move, whose cancellation deletes it.
    pub is_temporary: bool,
    /// Whether the image has been deleted or shortened.
    pub is_damaged: bool,
    pub proof: Proof,
}

/// What a standby tells its primary about the writes that its copy has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Proof {
    /// The number of background syncs.
    pub position: u32,
    /// The connection of which the copy has all writes.
    pub closed: Option<u32>,
}

impl StandbyCopy {
    pub fn is_worth_keeping(&self) -> bool {
        self.record.held_at().is_some() && !self.is_temporary
    }

    pub fn last_complete(&self) -> Blocks {
        let undo = if self.record.content == CopyContent::Partial { self.undo } else { [None; BLOCKS] };
        std::array::from_fn(|block| undo[block].unwrap_or(self.image.cache[block]))
    }
}

/// The contents that a guest could find after a crash: in each block, the last acknowledged write or one in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expected {
    pub acknowledged: Blocks,
    pub issued: Blocks,
}

impl Expected {
    pub fn exactly(blocks: Blocks) -> Self {
        Self { acknowledged: blocks, issued: blocks }
    }

    pub fn admits(&self, blocks: Blocks) -> bool {
        (0..BLOCKS).all(|block| blocks[block] == self.acknowledged[block] || blocks[block] == self.issued[block])
    }
}
