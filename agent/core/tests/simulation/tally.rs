//! A counter for each kind of an event.

use std::collections::BTreeMap;
use std::ops::AddAssign;

#[derive(Clone, Debug)]
pub struct Tally<Kind>(BTreeMap<Kind, u64>);

impl<Kind: Copy + Ord> Tally<Kind> {
    pub fn record(&mut self, kind: Kind) {
        *self.0.entry(kind).or_default() += 1;
    }

    pub fn of(&self, kind: Kind) -> u64 {
        self.0.get(&kind).copied().unwrap_or_default()
    }
}

impl<Kind> Default for Tally<Kind> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Kind: Ord> AddAssign for Tally<Kind> {
    fn add_assign(&mut self, other: Self) {
        for (kind, count) in other.0 {
            *self.0.entry(kind).or_default() += count;
        }
    }
}
