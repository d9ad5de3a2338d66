//! A disk that a copy can write: its writes go to a temporary file, and the disk below is only read.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use crate::volumes::copy::ReadableDisk;

/// The unit in which data is copied to the temporary file.
const CLUSTER_BYTES: u64 = 64 << 10;

#[derive(Debug)]
pub enum OverlayError {
    /// The disk below cannot be read.
    Base(io::Error),
    /// The temporary file cannot be read or written.
    Scratch(io::Error),
}

/// The disk is followed by zeros, so a copy can give it any greater size.
pub struct Overlay {
    base: Box<dyn ReadableDisk + Send>,
    /// A sparse file that has each written cluster at its own offset.
    scratch: File,
    written: BTreeSet<u64>,
}

/// The part of a request that is within one cluster.
struct Piece {
    cluster: u64,
    at: u64,
    within_request: std::ops::Range<usize>,
}

impl Overlay {
    pub fn new(base: Box<dyn ReadableDisk + Send>, scratch: File) -> Self {
        Self { base, scratch, written: BTreeSet::new() }
    }

    pub fn read(&mut self, at: u64, data: &mut [u8]) -> Result<(), OverlayError> {
        let pieces = pieces(at, data.len());
        let written: Vec<_> = pieces.iter().filter(|piece| self.written.contains(&piece.cluster)).collect();

        // The disk below may be remote, so it gets one request.
        if written.len() < pieces.len() {
            self.read_base(at, data)?;
        }
        for piece in written {
            self.scratch
                .read_exact_at(&mut data[piece.within_request.clone()], piece.at)
                .map_err(OverlayError::Scratch)?;
        }
        Ok(())
    }

    pub fn write(&mut self, at: u64, data: &[u8]) -> Result<(), OverlayError> {
        for Piece { cluster, at, within_request } in pieces(at, data.len()) {
            let part = &data[within_request];
            if (part.len() as u64) < CLUSTER_BYTES && !self.written.contains(&cluster) {
                self.copy_up(cluster)?;
            }
            self.scratch.write_all_at(part, at).map_err(OverlayError::Scratch)?;
            self.written.insert(cluster);
        }
        Ok(())
    }

    /// Forgets everything that was written.
    pub fn reset(&mut self) {
        self.written.clear();
        // This only frees space.
        _ = self.scratch.set_len(0);
    }

    fn copy_up(&mut self, cluster: u64) -> Result<(), OverlayError> {
        let mut data = vec![0; to_length(CLUSTER_BYTES)];
        self.read_base(cluster * CLUSTER_BYTES, &mut data)?;
        self.scratch.write_all_at(&data, cluster * CLUSTER_BYTES).map_err(OverlayError::Scratch)
    }

    fn read_base(&mut self, at: u64, data: &mut [u8]) -> Result<(), OverlayError> {
        let stored_bytes = to_length(self.base.bytes().saturating_sub(at)).min(data.len());
        let (stored, beyond) = data.split_at_mut(stored_bytes);
        beyond.fill(0);
        if stored.is_empty() {
            return Ok(());
        }
        self.base.read(at, stored).map_err(OverlayError::Base)
    }
}

fn pieces(at: u64, bytes: usize) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut done = 0;
    while done < bytes {
        let at = at + done as u64;
        let length = to_length(CLUSTER_BYTES - at % CLUSTER_BYTES).min(bytes - done);
        pieces.push(Piece { cluster: at / CLUSTER_BYTES, at, within_request: done..done + length });
        done += length;
    }
    pieces
}

fn to_length(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::volumes::copy::ImageFile;

    #[test]
    fn an_overlay_behaves_like_a_longer_disk_and_never_changes_its_base() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut original = vec![0; 300_000];
        random.fill(&mut original);
        let mut base = tempfile::tempfile().unwrap();
        base.write_all(&original).unwrap();
        let disk = ImageFile::new(base.try_clone().unwrap()).unwrap();
        let mut overlay = Overlay::new(Box::new(disk), tempfile::tempfile().unwrap());

        for _ in 0..20 {
            let mut expected = [&original[..], &vec![0; 400_000]].concat();
            for _ in 0..20 {
                let at = random.usize(..500_000);
                let mut data = vec![random.u8(..); random.choice([0, 1, 4096, 65_536, 200_000]).unwrap()];
                if random.u8(..3) == 0 {
                    overlay.write(at as u64, &data).unwrap();
                    expected[at..][..data.len()].copy_from_slice(&data);
                } else {
                    overlay.read(at as u64, &mut data).unwrap();
                    assert!(data == expected[at..][..data.len()], "{} bytes at {at}", data.len());
                }
            }
            overlay.reset();
        }

        let mut after = vec![0; original.len()];
        base.read_exact_at(&mut after, 0).unwrap();
        assert!(after == original);
    }
}
