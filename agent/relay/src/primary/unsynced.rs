//! The chunks that a standby has been sent, but may not have on its disk. Only these need a resync unless it has closed
//! its copy.

use std::ops::Range;

use crate::chunks::ChunkSet;

#[derive(Default)]
pub struct Unsynced {
    /// The chunks that were sent before those of `recent`, within the first `earlier_requests` of the connection.
    earlier: ChunkSet,
    earlier_requests: u64,
    recent: ChunkSet,
}

impl Unsynced {
    pub fn insert(&mut self, chunks: Range<u64>) {
        self.recent.insert(chunks);
    }

    /// Records that the first `synced` of the `sent` requests are on the standby's disk.
    pub fn confirm(&mut self, synced: u64, sent: u64) {
        if synced >= sent {
            *self = Self::default();
        } else if synced >= self.earlier_requests {
            self.earlier = std::mem::take(&mut self.recent);
            self.earlier_requests = sent;
        }
    }

    /// Begins a new connection, whose first sync covers the chunks so far. Returns them.
    pub fn carry_over(&mut self) -> ChunkSet {
        let chunks = std::mem::take(self).into_chunks();
        self.recent = chunks.clone();
        chunks
    }

    fn into_chunks(mut self) -> ChunkSet {
        self.earlier.append(&mut self.recent);
        self.earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_kept_until_their_requests_are_on_disk() {
        let remaining = |confirmations: &[u64]| {
            let mut unsynced = Unsynced::default();
            for (sent, synced) in (1..).zip(confirmations) {
                unsynced.insert(sent..sent + 1);
                unsynced.confirm(*synced, sent);
            }
            unsynced.into_chunks()
        };
        assert_eq!(remaining(&[0, 0, 0, 0]), ChunkSet::from(1..5));
        assert_eq!(remaining(&[0, 1, 2, 3]), ChunkSet::from(4..5));
        assert_eq!(remaining(&[0, 0, 2, 2]), ChunkSet::from(2..5));
        assert_eq!(remaining(&[0, 0, 0, 4]), ChunkSet::default());
    }
}
