use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::process::Command;

use super::*;
use crate::volumes::copy::{checksum, stored_checksum};
use crate::volumes::progress::VolumeProgress;

#[test]
fn the_holes_of_a_terabyte_are_skipped_and_its_data_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let image = File::create_new(dir.path().join("data.img")).unwrap();
    image.set_len(1 << 40).unwrap();
    for at in [0, (5 << 30) - 2, (1 << 40) - 4] {
        image.write_all_at(b"data", at).unwrap();
    }
    // The server exits with its last client. Its parent exits once it listens.
    let socket = dir.path().join("nbd.sock");
    let mut server = Command::new("qemu-nbd");
    server.args(["--fork", "--read-only", "--format=raw", "--shared=2", "--export-name=disk", "--socket"]).arg(&socket);
    assert!(server.arg(dir.path().join("data.img")).status().unwrap().success());
    let connect = || UnixStream::connect(&socket).unwrap();
    let export = NbdExport::open(connect(), "disk").unwrap();
    let mut disk = ExportedDisk::new(export, Some(Allocation::open(connect(), "disk").unwrap()));
    assert_eq!(disk.next_data(1 << 20) >> 20, (5 << 10) - 1);
    disk.data_end = 0;
    let progress = VolumeProgress::default();
    assert_eq!(checksum(&mut disk, &progress).unwrap(), stored_checksum(&image, &progress).unwrap());
}
