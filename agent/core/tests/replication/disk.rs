//! Files behind a page cache, and what a guest may expect to find in them.

use blixard_core::replication::CopyRecord;
use blixard_core::types::Generation;
use blixard_testkit::random::Random;

pub const BLOCKS: usize = 3;

/// The number of the write that each block holds.
pub type Blocks = [u32; BLOCKS];

#[derive(Clone, Copy, Debug, Default)]
pub struct Image {
    pub cache: Blocks,
    pub disk: Blocks,
}

impl Image {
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
}

/// A standby's copy. Its record and its undo log are synced with every change.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandbyCopy {
    pub record: CopyRecord,
    pub image: Image,
    pub undo: [Option<u32>; BLOCKS],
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
