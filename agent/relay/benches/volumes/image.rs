//! Disk images with random data.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;

use rustix::fs::{Advice, fadvise};

use crate::MIB;
use crate::process::run;

pub const IMAGE: &str = "data.img";

/// Writes 1 MiB of random data at each of these offsets in MiB, and leaves none of the image in the page cache.
pub fn write(directory: &Path, size_mib: u64, offsets_mib: impl Iterator<Item = u64>) {
    let file = File::options().write(true).create(true).truncate(false).open(directory.join(IMAGE));
    let file = file.expect("the directory is writable");
    let mut data = vec![0; 1 << 20];
    file.set_len(size_mib * MIB).expect("the file system supports this size");
    for offset in offsets_mib {
        fastrand::fill(&mut data);
        file.write_all_at(&data, offset * MIB).expect("the disk has room");
    }
    file.sync_all().expect("the disk works");
    uncache(directory);
}

pub fn uncache(directory: &Path) {
    let file = File::open(directory.join(IMAGE)).expect("the image exists");
    fadvise(file, 0, None, Advice::DontNeed).expect("this is a regular file");
}

pub fn allocated_mib(directory: &Path) -> f64 {
    (directory.join(IMAGE).metadata().expect("the image exists").blocks() * 512) as f64 / MIB as f64
}

pub fn assert_equal(one: &Path, other: &Path) {
    run(Command::new("cmp").args([one.join(IMAGE), other.join(IMAGE)]));
}
