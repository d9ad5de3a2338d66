//! The file with a copy's [`CopyPosition`], and its primary's last [`Watermark`]. It is beside the images, so a rollback of the
//! disk takes it back with them.
//!
//! Release 0.5.0 reads and writes only the first two numbers, which are the position.

use std::fs::File;
use std::io;
use std::path::Path;

use blixard_host::files::open_file;
use blixard_model::types::Attempt;
use blixard_sys::{durable, if_exists};
use rustix::fs::OFlags;

use crate::checksummed;
use crate::wire::{CopyPosition, Watermark};

pub struct PositionFile {
    file: File,
    /// What the file had when it was last read or written.
    bytes: Vec<u8>,
    position: CopyPosition,
    watermark: Option<Watermark>,
}

impl PositionFile {
    /// Opens the file of a copy whose record has `attempt`. A copy that lacks one, such as that of release 0.4.0, is at the
    /// beginning of that attempt.
    pub fn open(path: &Path, attempt: Attempt) -> io::Result<Self> {
        if !path.exists() {
            durable::replace(path, &checksummed::encode(&numbers(CopyPosition::first(attempt), None)))?;
        }
        let file = open_file(path, OFlags::RDWR)?;
        let bytes = checksummed::read(&file)?;

        // A damaged file proves nothing, which costs one comparison.
        let (position, watermark) =
            decode(&bytes).unwrap_or_else(|| (decode_unchecked(&bytes, attempt).unwrap_or_default(), None));
        Ok(Self { file, bytes, position, watermark })
    }

    /// Returns the watermark in the file at `path`, which need not exist.
    pub fn read_watermark(path: &Path) -> io::Result<Option<Watermark>> {
        let Some(file) = if_exists(open_file(path, OFlags::RDONLY))? else { return Ok(None) };
        Ok(decode(&checksummed::read(&file)?).and_then(|(_, watermark)| watermark))
    }

    pub fn position(&self) -> CopyPosition {
        self.position
    }

    pub fn watermark(&self) -> Option<Watermark> {
        self.watermark
    }

    /// Fails if the file has changed while it was open, as with `zfs rollback`.
    pub fn check(&self) -> io::Result<()> {
        if checksummed::read(&self.file)? != self.bytes {
            return Err(io::Error::other("its disk was rolled back, or its position was damaged"));
        }
        Ok(())
    }

    /// Durably records a sync of the images in `attempt`, together with the `watermark`.
    pub fn advance(&mut self, attempt: Attempt, watermark: Option<Watermark>) -> io::Result<()> {
        self.write(CopyPosition { attempt, syncs: self.position.syncs.saturating_add(1) }, watermark)
    }

    /// Durably records the `watermark`, if it has changed.
    pub fn store_watermark(&mut self, watermark: Option<Watermark>) -> io::Result<()> {
        if watermark == self.watermark { Ok(()) } else { self.write(self.position, watermark) }
    }

    fn write(&mut self, position: CopyPosition, watermark: Option<Watermark>) -> io::Result<()> {
        self.check()?;
        let numbers = numbers(position, watermark);
        checksummed::write(&self.file, &numbers)?;

        // A damaged file may be longer, and keeps its end.
        let written = checksummed::encode(&numbers);
        self.bytes.splice(..written.len().min(self.bytes.len()), written);
        self.position = position;
        self.watermark = watermark;
        Ok(())
    }
}

/// A watermark counts from 1, so a count of 0 stands for none.
fn numbers(position: CopyPosition, watermark: Option<Watermark>) -> [u64; 4] {
    let Watermark { series, count } = watermark.unwrap_or(Watermark { series: 0, count: 0 });
    [position.attempt.0, position.syncs, series, count]
}

fn decode(bytes: &[u8]) -> Option<(CopyPosition, Option<Watermark>)> {
    let [attempt, syncs, series, count] = checksummed::decode(bytes)?;
    Some((CopyPosition { attempt: Attempt(attempt), syncs }, (count > 0).then_some(Watermark { series, count })))
}

/// Decodes a file of release 0.5.0. It has no checksum, so it counts only if a copy in `latest` can have reached it.
fn decode_unchecked(bytes: &[u8], latest: Attempt) -> Option<CopyPosition> {
    let (&[attempt, syncs], []) = bytes.as_chunks() else { return None };
    let position = CopyPosition { attempt: Attempt(u64::from_be_bytes(attempt)), syncs: u64::from_be_bytes(syncs) };
    // At one sync per second, the limit takes more than a century.
    (position.attempt <= latest && position.syncs <= u32::MAX.into()).then_some(position)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const RELEASED: &[u8] = include_bytes!("../../../tests/released/11/stopped/position");
    const ATTEMPT: Attempt = Attempt(385);
    const WATERMARK: Option<Watermark> = Some(Watermark { series: 7, count: 3 });

    fn file_with(bytes: &[u8]) -> (tempfile::NamedTempFile, PositionFile) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        let opened = PositionFile::open(file.path(), ATTEMPT).unwrap();
        (file, opened)
    }

    /// A position that is not understood only costs a comparison, so nothing else would show a changed format.
    #[test]
    fn a_released_position_keeps_its_value_and_its_bytes() {
        let (file, mut opened) = file_with(RELEASED);
        let position = CopyPosition { attempt: ATTEMPT, syncs: 9 };
        assert_eq!(opened.position(), position);

        opened.store_watermark(WATERMARK).unwrap();
        let bytes = fs::read(file).unwrap();
        assert!(bytes.starts_with(RELEASED));
        assert_eq!(decode(&bytes), Some((position, WATERMARK)));
    }

    #[test]
    fn a_file_with_any_flipped_bit_proves_nothing() {
        let intact = checksummed::encode(&numbers(CopyPosition { attempt: ATTEMPT, syncs: 9 }, WATERMARK));
        for bit in 0..intact.len() * 8 {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let (_file, opened) = file_with(&bytes);
            assert_eq!((opened.position(), opened.watermark()), (CopyPosition::default(), None), "bit {bit}");
        }
    }

    #[test]
    fn garbage_of_any_length_proves_nothing_and_is_replaced_by_the_next_sync() {
        let later_attempt = [386_u64, 9].map(u64::to_be_bytes).concat();
        let garbled_syncs = [&RELEASED[..8], b"garbage!"].concat();
        let garbage = [0, 3, 16, 17, 40, 4096].map(|length| vec![b'x'; length]);
        for bytes in garbage.into_iter().chain([later_attempt, garbled_syncs]) {
            let (file, mut opened) = file_with(&bytes);
            assert_eq!(opened.position(), CopyPosition::default(), "{bytes:?}");

            opened.advance(ATTEMPT, None).unwrap();
            opened.check().unwrap();
            let reopened = PositionFile::open(file.path(), ATTEMPT).unwrap();
            assert_eq!(reopened.position(), CopyPosition { attempt: ATTEMPT, syncs: 1 }, "{bytes:?}");
        }
    }

    #[test]
    fn damage_of_an_open_file_is_noticed() {
        let (file, opened) = file_with(RELEASED);
        fs::write(&file, b"garbage!garbage!").unwrap();
        assert!(opened.check().is_err());
    }
}
