//! Gives a file system the label that its volume declares. A runner labels only the images that it creates, so the guest
//! would not find an imported one.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::runner::Runner;
use crate::shell::word;

/// The superblock of ext2, ext3 and ext4, and the offsets of its fields. See `Documentation/filesystems/ext4/super.rst`.
const SUPERBLOCK_AT: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const MAGIC_AT: usize = 0x38;
const READ_ONLY_FEATURES_AT: usize = 0x64;
const LABEL_AT: usize = 0x78;
const CHECKSUM_AT: usize = 0x3fc;
const MAGIC: [u8; 2] = [0x53, 0xef];
const METADATA_CSUM: u32 = 0x400;
/// `mke2fs` and microvm.nix cut a longer label to this length.
const LABEL_BYTES: usize = 16;

#[derive(Debug, thiserror::Error)]
#[error("cannot give {} the label {label:?}", word(path))]
pub struct LabelError {
    path: PathBuf,
    label: String,
    source: io::Error,
}

/// Labels the ext2, ext3 and ext4 images in `directory` as `runner` would have. The caller must be in the VM's view.
pub fn label_images(directory: &Path, runner: &Runner) -> Vec<LabelError> {
    let change = |(image, label): (String, String)| {
        let path = directory.join(image);
        let opened = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path);
        let source = opened.and_then(|file| set_label(&file, &label)).err()?;
        (source.kind() != io::ErrorKind::NotFound).then_some(LabelError { path, label, source })
    };
    runner.script().ext_labels().into_iter().filter_map(change).collect()
}

/// Changes nothing in an image that has the label, or has no intact superblock.
fn set_label(image: &File, label: &str) -> io::Result<()> {
    let mut superblock = [0; SUPERBLOCK_BYTES];
    if !image.metadata()?.is_file() || image.read_at(&mut superblock, SUPERBLOCK_AT)? < SUPERBLOCK_BYTES {
        return Ok(());
    }
    let number = |at: usize| u32::from_le_bytes(*superblock[at..].first_chunk().expect("the field is in the block"));
    let checksum = |superblock: &[u8]| !crc32c::crc32c(&superblock[..CHECKSUM_AT]);
    let has_checksum = number(READ_ONLY_FEATURES_AT) & METADATA_CSUM != 0;
    let is_intact = !has_checksum || number(CHECKSUM_AT) == checksum(&superblock);
    let mut wanted = label.as_bytes().to_vec();
    wanted.resize(LABEL_BYTES, 0);
    if !superblock[MAGIC_AT..].starts_with(&MAGIC) || !is_intact || superblock[LABEL_AT..].starts_with(&wanted) {
        return Ok(());
    }
    superblock[LABEL_AT..][..LABEL_BYTES].copy_from_slice(&wanted);
    if has_checksum {
        let sum = checksum(&superblock).to_le_bytes();
        superblock[CHECKSUM_AT..].copy_from_slice(&sum);
    }
    image.write_all_at(&superblock, SUPERBLOCK_AT)?;
    image.sync_data()
}

#[cfg(test)]
mod tests;
