//! The sectors in which a piece differs from its base.
//!
//! A patch is a bitmap with one bit for each sector of a piece, lowest bit first, followed by the sectors whose bit is set.

use std::io;

use super::piece::PIECE_LENGTH;

/// A database changes a few bytes in each of many pages, so whole pages would soon need a new base.
const SECTOR_BYTES: usize = 512;
const SECTORS: usize = PIECE_LENGTH / SECTOR_BYTES;
const BITMAP_BYTES: usize = SECTORS / 8;
/// Every backup that changes a piece stores all its differences again, so a larger patch costs more than a new base.
const MAX_SECTORS: usize = SECTORS / 4;

/// Returns the patch that turns `base` into `data`, unless they differ too much for one.
pub fn between(base: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    if base.len() != data.len() {
        return None;
    }

    let mut patch = vec![0; BITMAP_BYTES];
    for (number, (old, new)) in base.chunks(SECTOR_BYTES).zip(data.chunks(SECTOR_BYTES)).enumerate() {
        if old == new {
            continue;
        }
        if patch.len() >= BITMAP_BYTES + MAX_SECTORS * SECTOR_BYTES {
            return None;
        }
        patch[number / 8] |= 1 << (number % 8);
        patch.extend(new);
    }
    Some(patch)
}

/// Replaces the sectors of `data` that the patch has.
pub fn apply(patch: &[u8], data: &mut [u8]) -> io::Result<()> {
    let too_short = || io::Error::other("its patch is too short");
    let (bitmap, mut sectors) = patch.split_at_checked(BITMAP_BYTES).ok_or_else(too_short)?;
    for (number, sector) in data.chunks_mut(SECTOR_BYTES).take(SECTORS).enumerate() {
        if bitmap[number / 8] & 1 << (number % 8) != 0 {
            sector.copy_from_slice(sectors.split_off(..sector.len()).ok_or_else(too_short)?);
        }
    }
    Ok(())
}
