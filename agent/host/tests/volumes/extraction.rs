//! Images that are extracted from backups, intact or damaged. `BLIXARD_CASES` sets the number of damaged backups.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use blixard_host::backup::capture::bitmaps::PIECE_BYTES;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::targets::directory::extract::{Doubt, ExtractError, Extracted, extract};
use blixard_host::volumes::progress::VolumeProgress;

use crate::histories::number_in;
use crate::host::{Host, new_host};
use crate::pieces::{files_of, flip_a_bit, suffixes};

const BYTES: u64 = 3 * PIECE_BYTES + 512;

/// Makes a backup with a patched piece, a hole, a whole piece and a short one. Returns the path of its image.
fn back_up(host: &Host, mut store: DirectoryStore) -> PathBuf {
    host.write("data.img", "first");
    let volume = File::options().write(true).open(host.path("data.img")).unwrap();
    for at in [2 * PIECE_BYTES, BYTES - 4] {
        volume.write_all_at(b"data", at).unwrap();
    }
    host.back_up_to(&mut store, 0).unwrap();
    host.write("data.img", "second");
    let name = host.back_up_to(&mut store, 1).unwrap().entry.name;
    host.target().join("db-0").join(name).join("data.img")
}

fn incremental(host: &Host) -> PathBuf {
    let image = back_up(host, DirectoryStore::incremental(&host.target(), &host.instance));
    assert_eq!(suffixes(&image), [".base.zst", ".patch.zst", ".zst", ".zst"]);
    image
}

fn extract_from(host: &Host, image: &Path) -> (Extracted, Vec<u8>) {
    let target = host.root.join("extracted");
    let extracted = extract(image, &target, &VolumeProgress::default()).unwrap();
    let data = fs::read(&target).unwrap();
    fs::remove_file(target).unwrap();
    (extracted, data)
}

/// Returns whether `data` equals the volume, outside these ranges.
fn equals_volume(host: &Host, data: &[u8], except: &[Range<u64>]) -> bool {
    let mut expected = fs::read(host.path("data.img")).unwrap();
    for range in except {
        let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
        expected[range.clone()].copy_from_slice(&data[range]);
    }
    expected == data
}

#[test]
fn an_intact_image_of_either_kind_equals_its_volume() {
    for open in [DirectoryStore::backups, DirectoryStore::incremental] {
        let (_dir, host) = new_host();
        let (extracted, data) = extract_from(&host, &back_up(&host, open(&host.target(), &host.instance)));
        assert_eq!(extracted, Extracted { bytes: BYTES, has_checksum: true, ..Extracted::default() });
        assert!(equals_volume(&host, &data, &[]));
    }
}

#[test]
fn damaged_and_missing_pieces_are_listed_and_their_remains_are_kept() {
    let (_dir, host) = new_host();
    let image = incremental(&host);
    let files = files_of(&image);
    fs::remove_file(&files[0]).unwrap();
    flip_a_bit(&files[2]);
    fs::remove_file(&files[3]).unwrap();

    let (extracted, data) = extract_from(&host, &image);
    assert_eq!((extracted.damaged, extracted.doubt), (vec![0..PIECE_BYTES, 2 * PIECE_BYTES..BYTES], None));
    assert!(data.starts_with(b"second"), "the patch has this sector");
    assert!(data[usize::try_from(2 * PIECE_BYTES).unwrap()..].starts_with(b"data"), "this precedes the damage");
}

#[test]
fn damage_of_unknown_extent_is_not_taken_for_none() {
    let (_dir, host) = new_host();
    let image = incremental(&host);
    fs::remove_dir_all(image.with_file_name(".pieces")).unwrap();
    assert!(extract_from(&host, &image).0.is_intact(), "the list is needed only if pieces are missing");

    fs::remove_file(&files_of(&image)[2]).unwrap();
    assert_eq!(extract_from(&host, &image).0.doubt, Some(Doubt::UnknownPieces));

    for file in files_of(image.parent().unwrap()).into_iter().filter(|file| file.is_file()) {
        fs::remove_file(file).unwrap();
    }
    let (extracted, data) = extract_from(&host, &image);
    assert_eq!(extracted.doubt, Some(Doubt::NoMetadata));
    assert!(data.starts_with(b"second"));
}

#[test]
fn a_plain_image_that_is_changed_or_truncated_is_reported() {
    let (_dir, host) = new_host();
    let image = back_up(&host, host.store());
    flip_a_bit(&image);
    assert_eq!(extract_from(&host, &image).0.doubt, Some(Doubt::Checksum));

    File::options().write(true).open(&image).unwrap().set_len(PIECE_BYTES).unwrap();
    let (extracted, data) = extract_from(&host, &image);
    assert_eq!(extracted.damaged.first(), Some(&(PIECE_BYTES..BYTES)));
    assert!(equals_volume(&host, &data, &extracted.damaged));
}

#[test]
fn no_file_is_overwritten_and_none_is_left_by_a_failure() {
    let (_dir, host) = new_host();
    let image = incremental(&host);
    let target = host.root.join("extracted");
    let before = fs::read(host.path("data.img")).unwrap();
    assert!(matches!(extract(&image, &host.path("data.img"), &host.progress), Err(ExtractError::Create { .. })));
    assert!(fs::read(host.path("data.img")).unwrap() == before);

    for other in [image.with_file_name("backup.json"), image.parent().unwrap().to_owned(), host.path("data.img")] {
        assert!(matches!(extract(&other, &target, &host.progress), Err(ExtractError::NoImage(_))), "{other:?}");
    }
    host.progress.cancel();
    assert!(matches!(extract(&image, &target, &host.progress), Err(ExtractError::Copy(_))));
    assert!(!target.exists());
}

/// Changes a few bytes, or the length.
fn mutate(random: &mut fastrand::Rng, bytes: &mut Vec<u8>) {
    match random.u8(..4) {
        0 => bytes.truncate(random.usize(..=bytes.len())),
        1 => bytes.resize(bytes.len() + random.choice([1, 4096, 3 << 20]).unwrap(), random.u8(..)),
        _ => {
            for _ in 0..random.usize(1..4) {
                // The headers are at the start.
                let limit = if random.bool() { bytes.len().min(64) } else { bytes.len() };
                bytes[random.usize(..limit)] = random.u8(..);
            }
        }
    }
}

#[test]
fn whatever_the_files_of_a_backup_contain_only_listed_ranges_are_wrong() {
    let (_dir, host) = new_host();
    let image = incremental(&host);
    let mut files = files_of(&image);
    files.push(image.with_file_name(".pieces/data.img"));
    let originals: Vec<_> = files.iter().map(|file| fs::read(file).unwrap()).collect();

    let seed = number_in("BLIXARD_SEED").unwrap_or(1);
    let mut random = fastrand::Rng::with_seed(seed);
    let mut found = 0;
    for case in 0..number_in("BLIXARD_CASES").unwrap_or(60) {
        for (file, original) in files.iter().zip(&originals) {
            let mut bytes = original.clone();
            match random.u8(..12) {
                0 => {
                    _ = fs::remove_file(file);
                    continue;
                }
                1 => mutate(&mut random, &mut bytes),
                2 => bytes.clone_from(random.choice(&originals).unwrap()),
                // A valid frame gets past zstd's own checksum.
                3 if file.starts_with(&image) => {
                    let mut content = zstd::decode_all(bytes.as_slice()).unwrap();
                    mutate(&mut random, &mut content);
                    bytes = zstd::encode_all(content.as_slice(), 1).unwrap();
                }
                _ => {}
            }
            fs::write(file, bytes).unwrap();
        }

        let (extracted, data) = extract_from(&host, &image);
        let context = format!("BLIXARD_SEED={seed}, case {case}: {extracted:?}");
        assert!(extracted.doubt.is_some() || equals_volume(&host, &data, &extracted.damaged), "{context}");
        assert_eq!(host.damage(&host.store()).is_empty(), extracted.is_intact(), "{context}");
        found += usize::from(!extracted.is_intact());
    }
    assert!(found > 0, "no case had damage");
}
