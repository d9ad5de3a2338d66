//! Sets of chunks, in memory that does not grow with the volumes.

use std::collections::BTreeMap;
use std::ops::Range;

/// The unit in which volumes are compared and sent.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of ranges in a set, which takes about 1 MB.
const MAX_RANGES: usize = 32_768;

/// Returns the chunks that overlap `bytes` bytes at `offset`.
pub fn covering(offset: u64, bytes: u64) -> Range<u64> {
    offset / CHUNK_BYTES..(offset + bytes).div_ceil(CHUNK_BYTES)
}

/// A set of chunk numbers. A full set joins a new range with its nearest neighbour, so it may contain more chunks than
/// were inserted, but never fewer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkSet {
    /// The end of each range, by its start. Ranges neither overlap nor touch.
    ranges: BTreeMap<u64, u64>,
    count: u64,
}

impl ChunkSet {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }

        // A full set cannot take another range, so extend this one to its nearest neighbour.
        if self.ranges.len() >= MAX_RANGES {
            let before = self.ranges.range(..=end).next_back().map(|(_, end)| *end);
            let after = self.ranges.range(end + 1..).next().map(|(start, _)| *start);
            match (before, after) {
                (Some(before), after) if after.is_none_or(|after| start.saturating_sub(before) <= after - end) => {
                    start = start.min(before);
                }
                (_, after) => end = after.unwrap_or(end),
            }
        }

        // Absorb every range that overlaps or touches this one.
        while let Some((&other_start, &other_end)) = self.ranges.range(..=end).next_back()
            && other_end >= start
        {
            self.ranges.remove(&other_start);
            self.count -= other_end - other_start;
            start = start.min(other_start);
            end = end.max(other_end);
        }

        self.ranges.insert(start, end);
        self.count += end - start;
    }

    /// Moves all chunks of `other` into this set.
    pub fn append(&mut self, other: &mut Self) {
        std::mem::take(other).ranges.into_iter().for_each(|(start, end)| self.insert(start..end));
    }

    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.ranges.iter().map(|(start, end)| *start..*end)
    }

    pub fn first(&self) -> Option<Range<u64>> {
        self.ranges.first_key_value().map(|(start, end)| *start..*end)
    }

    /// Removes the chunks of the first range that lie before `until`.
    pub fn remove_before(&mut self, until: u64) {
        let Some((start, end)) = self.ranges.pop_first() else { return };
        let until = until.clamp(start, end);
        self.count -= until - start;
        self.ranges.extend((until < end).then_some((until, end)));
    }

    /// Returns the number of chunks that are in both sets.
    pub fn count_shared(&self, other: &Self) -> u64 {
        let shared = |(&start, &end): (&u64, &u64)| {
            let overlapping = other.ranges.range(..end).rev().take_while(|(_, other_end)| **other_end > start);
            overlapping.map(|(other_start, other_end)| end.min(*other_end) - start.max(*other_start)).sum::<u64>()
        };
        self.ranges.iter().map(shared).sum()
    }
}

impl From<Range<u64>> for ChunkSet {
    fn from(range: Range<u64>) -> Self {
        let mut chunks = Self::default();
        chunks.insert(range);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn drain(mut chunks: ChunkSet) -> Vec<u64> {
        let next = || {
            let chunk = chunks.first()?.start;
            chunks.remove_before(chunk + 1);
            Some(chunk)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_set_has_exactly_the_inserted_chunks() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let [(one, one_model), (other, other_model)] = [(); 2].map(|()| {
                let mut chunks = ChunkSet::default();
                let mut model = BTreeSet::new();
                for _ in 0..20 {
                    let start = random.u64(0..100);
                    let range = start..start + random.u64(0..6);
                    model.extend(range.clone());
                    chunks.insert(range);
                }
                (chunks, model)
            });
            assert_eq!(one.count(), one_model.len() as u64, "seed {seed}");
            assert_eq!(one.count_shared(&other), one_model.intersection(&other_model).count() as u64, "seed {seed}");
            assert_eq!(drain(one), Vec::from_iter(one_model), "seed {seed}");
        }
    }

    #[test]
    fn a_full_set_stays_small_and_forgets_nothing() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut chunks = ChunkSet::default();
        let mut model = BTreeSet::new();
        for _ in 0..2 * MAX_RANGES {
            let chunk = random.u64(0..1 << 19);
            model.insert(chunk);
            chunks.insert(chunk..chunk + 1);
        }
        assert_eq!(chunks.ranges.len(), MAX_RANGES);
        assert!(model.is_subset(&drain(chunks).into_iter().collect()));
    }
}
