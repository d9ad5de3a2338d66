//! Finds the pages in which two versions of a chunk differ, so that a resync sends only those.
//!
//! ```text
//!   primary                                      standby
//!   Compare: the chunk's digest and summary ──▶  stages the groups that differ in its undo log
//!                                           ◀──  PagesDiffer: the checksum of each page
//!   Patch: some pages, the chunk's digest   ──▶  writes them, if the chunk then has that digest
//!                                           ◀──  Done; or Differs, and the primary sends the whole chunk
//! ```
//!
//! Only the chunk's digest decides whether two chunks are equal. The summary and the checksums are hints, which may collide,
//! or be outdated by a guest's write. A wrong one costs a whole chunk, or a sync of the undo log.

use std::ops::Range;

use blake3::hazmat::{HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root};

use crate::image::PAGE_BYTES;
use crate::wire::{Digest, PageChecksum, PageSet};

/// The number of pages in a group, which is the size of a block of the undo log.
const GROUP_PAGES: usize = 16;
const GROUP_BYTES: usize = GROUP_PAGES * PAGE_BYTES;

/// A chunk's digest, and its summary, which has two bytes for each group of pages.
pub struct SummarisedChunk {
    pub digest: Digest,
    pub summary: Vec<[u8; 2]>,
}

/// Returns the digest and the summary of a chunk that is not empty.
///
/// BLAKE3 hashes a tree, in which each group is a subtree. The summary is taken from these, so it needs no second pass.
pub fn summarise(chunk: &[u8]) -> SummarisedChunk {
    if chunk.len() <= GROUP_BYTES {
        let digest = *blake3::hash(chunk).as_bytes();
        return SummarisedChunk { digest, summary: vec![[digest[0], digest[1]]] };
    }

    let mut subtrees = Vec::new();
    for (offset, group) in (0..).step_by(GROUP_BYTES).zip(chunk.chunks(GROUP_BYTES)) {
        subtrees.push(blake3::Hasher::new().set_input_offset(offset).update(group).finalize_non_root());
    }
    let summary = subtrees.iter().map(|subtree| [subtree[0], subtree[1]]).collect();

    // Each level joins pairs from the left. A subtree without a partner moves up unchanged.
    while subtrees.len() > 2 {
        let (pairs, single) = subtrees.as_chunks();
        let joined = pairs.iter().map(|[left, right]| merge_subtrees_non_root(left, right, Mode::Hash));
        subtrees = joined.chain(single.iter().copied()).collect();
    }
    SummarisedChunk { digest: *merge_subtrees_root(&subtrees[0], &subtrees[1], Mode::Hash).as_bytes(), summary }
}

impl SummarisedChunk {
    /// Returns the byte ranges of the groups in which this chunk differs from one with the summary `other`.
    pub fn differing_groups(&self, other: &[u8]) -> impl Iterator<Item = Range<u64>> {
        let groups = (0..).step_by(GROUP_BYTES).zip(self.summary.iter().zip(other.as_chunks::<2>().0));
        groups.filter(|(_, (own, other))| own != other).map(|(start, _)| start..start + GROUP_BYTES as u64)
    }
}

/// Returns the checksum of each page of `chunk`. The last page may be short.
///
/// It is not CRC-32C: ext4 ends some pages with that checksum, which makes it equal for all versions of such a page.
pub fn checksums(chunk: &[u8]) -> Vec<PageChecksum> {
    chunk.chunks(PAGE_BYTES).map(|page| crc32fast::hash(page).to_le_bytes()).collect()
}

/// Some pages of a chunk, and their data in order.
pub struct PagePatch {
    pub pages: PageSet,
    pub data: Vec<u8>,
}

/// Returns the pages in which `chunk` differs from one with the checksums `other`, or `None` if almost all do.
///
/// A whole chunk then saves the standby a read. It has a differing page in each group, so the standby has staged all of it.
pub fn diff(chunk: &[u8], other: &[PageChecksum]) -> Option<PagePatch> {
    let own = checksums(chunk);
    let differing: Vec<_> = (0..own.len()).filter(|page| other.get(*page) != Some(&own[*page])).collect();
    let equal = own.len() - differing.len();
    if equal * GROUP_PAGES < own.len() {
        return None;
    }

    let mut patch = PagePatch { pages: PageSet::default(), data: Vec::with_capacity(differing.len() * PAGE_BYTES) };
    for page in differing {
        patch.pages.insert(page);
        patch.data.extend_from_slice(&chunk[page_range(page, chunk.len())]);
    }
    Some(patch)
}

fn page_range(page: usize, chunk_bytes: usize) -> Range<usize> {
    page * PAGE_BYTES..chunk_bytes.min((page + 1) * PAGE_BYTES)
}

/// Adjacent pages of a patch.
#[derive(PartialEq, Eq, Debug)]
pub struct PageRun<'a> {
    /// The offset in the chunk.
    pub offset: usize,
    pub data: &'a [u8],
}

/// Splits the `data` of a patch into its runs. Returns `None` unless it consists of exactly these `pages` of the chunk.
pub fn runs(pages: PageSet, mut data: &[u8], chunk_bytes: usize) -> Option<Vec<PageRun<'_>>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for page in pages.pages() {
        let range = page_range(page, chunk_bytes);
        if range.is_empty() {
            return None;
        }
        match ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => ranges.push(range),
        }
    }

    let mut runs = Vec::new();
    for range in ranges {
        runs.push(PageRun { offset: range.start, data: data.split_off(..range.len())? });
    }
    data.is_empty().then_some(runs)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_digest_of_a_summarised_chunk_is_its_ordinary_hash() {
        let mut data = vec![0; 1 << 20];
        fastrand::Rng::with_seed(1).fill(&mut data);
        for groups in 1..=16 {
            for bytes in [(groups - 1) * GROUP_BYTES + 1, groups * GROUP_BYTES - 1, groups * GROUP_BYTES] {
                let SummarisedChunk { digest, summary } = summarise(&data[..bytes]);
                assert_eq!(
                    (digest, summary.len()),
                    (*blake3::hash(&data[..bytes]).as_bytes(), groups),
                    "{bytes} bytes"
                );
            }
        }
    }

    #[test]
    fn a_patch_has_exactly_the_changed_pages_and_the_summary_shows_their_groups() {
        for seed in 0..40 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut old = vec![0; if random.bool() { 1 << 20 } else { random.usize(100_000..1 << 20) }];
            random.fill(&mut old);
            let mut offsets: BTreeSet<_> = (0..random.u8(..12)).map(|_| random.usize(..old.len())).collect();
            if random.bool() {
                offsets.insert(old.len() - 1);
            }
            let mut new = old.clone();
            for offset in &offsets {
                new[*offset] ^= 1;
            }

            let patch = diff(&new, &checksums(&old)).unwrap();
            let changed: BTreeSet<_> = offsets.iter().map(|offset| offset / PAGE_BYTES).collect();
            assert_eq!(patch.pages.pages().collect::<BTreeSet<_>>(), changed, "seed {seed}");

            let summary = summarise(&new).summary;
            let groups: BTreeSet<_> =
                summarise(&old).differing_groups(summary.as_flattened()).map(|bytes| bytes.start).collect();
            assert_eq!(groups, offsets.iter().map(|offset| *offset as u64 >> 16 << 16).collect(), "seed {seed}");

            for run in runs(patch.pages, &patch.data, old.len()).unwrap() {
                old[run.offset..][..run.data.len()].copy_from_slice(run.data);
            }
            assert!(old == new, "seed {seed}");
        }
    }

    #[test]
    fn a_chunk_is_sent_whole_unless_a_group_of_it_may_be_equal() {
        let old = checksums(&vec![0; 1 << 20]);
        let is_patched = |equal_pages: usize| {
            let mut new = vec![1; 1 << 20];
            new[..equal_pages * PAGE_BYTES].fill(0);
            diff(&new, &old).is_some()
        };
        assert_eq!([0, GROUP_PAGES - 1, GROUP_PAGES].map(is_patched), [false, false, true]);
    }

    #[test]
    fn a_patch_must_fit_its_pages_and_its_chunk() {
        let lengths = |pages: &[usize], bytes: usize| {
            let mut set = PageSet::default();
            for page in pages {
                set.insert(*page);
            }
            let data = vec![0; bytes];
            runs(set, &data, 3 * PAGE_BYTES + 1).map(|runs| runs.iter().map(|run| run.data.len()).collect::<Vec<_>>())
        };
        assert_eq!(lengths(&[0, 2, 3], 8193), Some(vec![4096, 4097]));
        assert_eq!(lengths(&[0, 2, 3], 8192), None);
        assert_eq!(lengths(&[0, 2, 3], 8194), None);
        assert_eq!(lengths(&[4], 0), None);
    }
}
