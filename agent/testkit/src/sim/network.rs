//! A network that cuts, drops, duplicates and delays messages, in virtual time.

use std::collections::{BTreeMap, BTreeSet};

use crate::random::Random;

/// Microseconds of virtual time.
pub type Time = u64;
pub const MILLISECOND: Time = 1_000;
pub const SECOND: Time = 1_000 * MILLISECOND;

/// The current faults of the connections between peers.
pub struct Network<Peer> {
    /// Cut connections, one direction each.
    pub cut: BTreeSet<(Peer, Peer)>,
    /// Slow connections, and the latency that each adds.
    pub slow: BTreeMap<(Peer, Peer), Time>,
    pub drop_percent: u64,
    pub duplicate_percent: u64,
    /// Maximum latency of a message, and of a duplicate.
    pub latency: Time,
    pub duplicate_latency: Time,
}

/// The time until a message arrives, and until its duplicate does.
pub struct Delivery {
    pub latency: Time,
    pub duplicate_latency: Option<Time>,
}

impl<Peer: Copy + Ord> Network<Peer> {
    /// Returns a network without faults.
    pub fn healthy(duplicate_latency: Time) -> Self {
        Self {
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            drop_percent: 0,
            duplicate_percent: 0,
            latency: 2 * MILLISECOND,
            duplicate_latency,
        }
    }

    /// Cuts the connections between `peer` and the rest of `all`, in both directions.
    pub fn isolate(&mut self, peer: Peer, all: impl Iterator<Item = Peer>) {
        self.cut.extend(all.filter(|other| *other != peer).flat_map(|other| [(peer, other), (other, peer)]));
    }

    /// Returns when a message arrives, or `None` if it is lost.
    pub fn transmit(&self, from: Peer, to: Peer, random: &mut Random) -> Option<Delivery> {
        if self.cut.contains(&(from, to)) || random.percent(self.drop_percent) {
            return None;
        }
        let duplicate_latency = random.percent(self.duplicate_percent).then(|| random.below(self.duplicate_latency));
        let slow = self.slow.get(&(from, to)).copied().unwrap_or_default();
        Some(Delivery { latency: random.between(200, self.latency) + slow, duplicate_latency })
    }
}
