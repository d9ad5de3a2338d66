//! Converts a qcow2, VHDX, VMDK, VDI or VHD image to a raw disk.
//!
//! QEMU reads zeros beyond the end of a file, so `qemu-img convert` succeeds on a truncated image. `qemu-img check`
//! misses a truncated VDI image and a truncated last cluster, so the image's map is compared with its size too.

use std::fs::File;
use std::io::{self, BufRead as _};

use serde::Deserialize;

use super::error::ImportSourceError;
use super::fields::{be, index, read_at};
use super::program::{FinishedProgram, ImportProgram, path_of};
use super::workspace::Workspace;
use crate::volumes::copy::disable_copy_on_write;
use crate::volumes::progress::VolumeStep;

const QEMU_IMG: ImportProgram = ImportProgram::new("qemu-img", "qemu-utils");
/// Exit statuses of `qemu-img check`: consistent, only leaked clusters, and a format that cannot be checked.
const CHECK_PASSED: [i32; 3] = [0, 3, 63];
pub const REPAIR: &str = "try `qemu-img check -r all FILE`";

/// A line of `qemu-img map --output=json`.
#[derive(Deserialize)]
struct Extent {
    start: u64,
    length: u64,
    data: bool,
    zero: bool,
    /// The position in the image file. Compressed data has none.
    offset: Option<u64>,
}

/// Sizes in bytes.
#[derive(Default)]
struct Layout {
    disk: u64,
    data: u64,
    /// The size that the image file must have.
    file: u64,
}

/// Returns the raw disk in `image`, which has `bytes` bytes and refers to no other file.
/// `repair` ends the hint for a damaged image.
pub fn convert(
    workspace: &Workspace<'_>,
    image: &File,
    bytes: u64,
    format: &'static str,
    repair: &str,
) -> Result<File, ImportSourceError> {
    let path = path_of(image);
    let run = |arguments: &[&str]| workspace.wait(QEMU_IMG.start(|command| command.args(arguments))?);
    let damaged = |output: String| {
        let output = output.replace(&format!("Could not open '{path}': "), "").replace(&path, "the image");
        let hint =
            format!("shut down any VM that uses the image, and copy it again; if the original is damaged, {repair}");
        ImportSourceError::Damaged { format, output, hint }
    };
    workspace.progress.begin(VolumeStep::Preparing, 0);
    let check = run(&["check", "-q", "-f", format, &path])?;
    if !check.status.code().is_some_and(|code| CHECK_PASSED.contains(&code)) {
        return Err(damaged(check.messages));
    }
    let map = run(&["map", "--output=json", "-f", format, &path])?;
    if !map.status.success() {
        return Err(damaged(map.messages));
    }
    let mut layout = layout(map).map_err(ImportSourceError::Read)?;
    if format == "qcow2" {
        layout.file = layout.file.max(qcow2_end(image).map_err(ImportSourceError::Read)?);
    }
    if layout.file > bytes {
        let what = format!("the {format} image");
        return Err(ImportSourceError::Truncated { what, expected: layout.file, found: bytes });
    }
    workspace.ensure_room(layout.data)?;

    let raw = workspace.create_file()?;
    disable_copy_on_write(&raw);
    raw.set_len(layout.disk).map_err(ImportSourceError::Write)?;
    let target = path_of(&raw);
    let arguments = ["convert", "-n", "--target-is-zero", "-f", format, "-O", "raw", &path, &target];
    let converted = workspace.wait_for_writer(QEMU_IMG.start(|command| command.args(arguments))?, &raw, layout.data)?;
    if !converted.status.success() {
        return Err(damaged(converted.messages));
    }
    workspace.progress.begin(VolumeStep::Verifying, 0);
    // This is only advice to read the copy from its disk.
    _ = rustix::fs::fadvise(&raw, 0, None, rustix::fs::Advice::DontNeed);
    let compared = run(&["compare", "-q", "-f", format, "-F", "raw", &path, &target])?;
    if compared.status.code() == Some(1) {
        return Err(ImportSourceError::Differs);
    }
    compared.require_success("check the disks that hold the image and the volumes")?;
    Ok(raw)
}

fn layout(map: FinishedProgram) -> io::Result<Layout> {
    let mut layout = Layout::default();
    for line in map.stdout.lines() {
        let line = line?;
        let line = line.trim_matches(['[', ']', ',']);
        if line.is_empty() {
            continue;
        }

        let Extent { start, length, data, zero, offset } = serde_json::from_str(line)?;
        layout.disk = start.saturating_add(length);
        if data && !zero {
            layout.data += length;
        }
        if data && let Some(offset) = offset {
            layout.file = layout.file.max(offset.saturating_add(length));
        }
    }
    Ok(layout)
}

/// Returns the size that a qcow2 file needs for its L2 tables and compressed clusters, which its map does not locate.
/// QEMU must have validated the header.
fn qcow2_end(image: &File) -> io::Result<u64> {
    const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
    const COMPRESSED: u64 = 1 << 62;
    const EXTENDED_L2: u64 = 1 << 4;
    let header = read_at(image, 0, 80)?;
    let cluster_bits = be(&header, 20, 4).clamp(9, 21);
    let entry_bytes = if be(&header, 4, 4) >= 3 && be(&header, 72, 8) & EXTENDED_L2 != 0 { 16 } else { 8 };
    let offset_bits = 62 - (cluster_bits - 8);
    let l1 = read_at(image, be(&header, 40, 8), index((be(&header, 36, 4) * 8).min(32 << 20)))?;
    let mut end = 0;
    for l2_at in l1.as_chunks::<8>().0.iter().map(|entry| be(entry, 0, 8) & OFFSET_MASK).filter(|at| *at != 0) {
        end = end.max(l2_at + (1 << cluster_bits));
        let l2 = read_at(image, l2_at, 1 << cluster_bits)?;
        for entry in l2.chunks_exact(entry_bytes).map(|entry| be(entry, 0, 8)).filter(|entry| entry & COMPRESSED != 0) {
            let at = entry & ((1 << offset_bits) - 1);
            let more_sectors = (entry & (COMPRESSED - 1)) >> offset_bits;
            // The data may end anywhere in its last sector.
            end = end.max((at / 512 + more_sectors) * 512 + 1);
        }
    }
    Ok(end)
}
