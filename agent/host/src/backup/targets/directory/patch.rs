//! The pages in which a piece differs from its base.
//!
//! A patch is a bitmap with one bit for each page of a piece, lowest bit first, followed by the pages whose bit is set.

use std::io;

use super::piece::PIECE_LENGTH;

const PAGE_BYTES: usize = 4096;
const PAGES: usize = PIECE_LENGTH / PAGE_BYTES;
const BITMAP_BYTES: usize = PAGES / 8;
/// Every backup that changes a piece stores all its differences again, so a larger patch costs more than a new base.
const MAX_PAGES: usize = PAGES / 4;

/// Returns the patch that turns `base` into `data`, unless they differ too much for one.
pub fn between(base: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    if base.len() != data.len() {
        return None;
    }

    let mut patch = vec![0; BITMAP_BYTES];
    for (number, (old, new)) in base.chunks(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)).enumerate() {
        if old == new {
            continue;
        }
        if patch.len() >= BITMAP_BYTES + MAX_PAGES * PAGE_BYTES {
            return None;
        }
        patch[number / 8] |= 1 << (number % 8);
        patch.extend(new);
    }
    Some(patch)
}

/// Replaces the pages of `data` that the patch has.
pub fn apply(patch: &[u8], data: &mut [u8]) -> io::Result<()> {
    let too_short = || io::Error::other("its patch is too short");
    let (bitmap, mut pages) = patch.split_at_checked(BITMAP_BYTES).ok_or_else(too_short)?;
    for (number, page) in data.chunks_mut(PAGE_BYTES).take(PAGES).enumerate() {
        if bitmap[number / 8] & 1 << (number % 8) != 0 {
            page.copy_from_slice(pages.split_off(..page.len()).ok_or_else(too_short)?);
        }
    }
    Ok(())
}
