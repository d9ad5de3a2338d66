//! The stored form of an image of pieces, as `docs/reference/formats.md` describes it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;

/// Returns the files of an image, sorted by name.
pub fn files_of(image: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(image).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

/// Returns the suffix of each file of an image.
pub fn suffixes(image: &Path) -> Vec<String> {
    let suffix = |file: &PathBuf| file.file_name().unwrap().to_str().unwrap()[8 + 1 + 64..].to_owned();
    files_of(image).iter().map(suffix).collect()
}

/// Changes one bit near the end of a file.
pub fn flip_a_bit(file: &Path) {
    let bytes = fs::read(file).unwrap();
    let at = bytes.len() - 6;
    File::options().write(true).open(file).unwrap().write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

/// Assembles an image of `length` bytes with none of Blixard's code.
pub fn assemble(image: &Path, length: usize) -> Vec<u8> {
    let mut all = vec![0; length];
    let piece_length = usize::try_from(PIECE_BYTES).unwrap();
    // A base sorts before its patch.
    for (file, suffix) in files_of(image).iter().zip(suffixes(image)) {
        let number: usize = file.file_name().unwrap().to_str().unwrap()[..8].parse().unwrap();
        let piece = all.chunks_mut(piece_length).nth(number).unwrap();
        let stored = fs::read(file).unwrap();
        let data = if suffix.is_empty() { stored } else { zstd::decode_all(stored.as_slice()).unwrap() };
        if suffix != ".patch.zst" {
            piece.copy_from_slice(&data);
            continue;
        }

        let (bitmap, sectors) = data.split_at(512);
        let mut sectors = sectors.chunks(512);
        for (index, sector) in piece.chunks_mut(512).enumerate() {
            if bitmap[index / 8] >> (index % 8) & 1 == 1 {
                sector.copy_from_slice(sectors.next().unwrap());
            }
        }
        assert_eq!(sectors.next(), None);
    }
    all
}
