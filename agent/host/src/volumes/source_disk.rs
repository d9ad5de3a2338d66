//! Locates the file system in a foreign disk, which is the part that can become a volume.
//!
//! A guest wrote the disk, so it is untrusted: files that it references are never opened.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde::Deserialize;

const SECTOR: u64 = 512;
/// Magic numbers of the formats that are converted, with their `qemu-img` names.
const FORMATS: [(&[u8], &str); 2] = [(b"QFI\xfb", "qcow2"), (b"vhdxfile", "vhdx")];
/// Magic numbers of formats that the operator must convert. Some reference other files, which would also be read.
const UNSUPPORTED: [&[u8]; 4] = [b"KDMV", b"# Disk D", b"conectix", b"<<< "];
const COMPRESSED: [&[u8]; 5] = [&[0x1f, 0x8b], &[0x28, 0xb5, 0x2f, 0xfd], b"\x89LZO", b"\xfd7zXZ", b"PK\x03\x04"];

/// Why a disk cannot become a volume.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{0} is empty")]
    Empty(PathBuf),
    #[error("{0} has an unsupported image format\nhint: convert the image first with `qemu-img convert -O raw`")]
    Format(PathBuf),
    #[error("{0} is compressed\nhint: decompress the file first")]
    Compressed(PathBuf),
    #[error("{0} is a Proxmox backup\nhint: extract it with `vma extract` on a Proxmox host, and import the disks")]
    Backup(PathBuf),
    #[error("{path} depends on another file, {other:?}\nhint: flatten the image first with `qemu-img convert`")]
    BackingFile { path: PathBuf, other: String },
    #[error("cannot run {0}\nhint: check that {0} is in the PATH, or get it with `nix shell nixpkgs#{1}`")]
    Program(&'static str, &'static str, #[source] io::Error),
    #[error("qemu-img cannot read {path}: {words}")]
    Convert { path: PathBuf, words: String },
    #[error(
        "{path} has partitions, but a volume cannot have any:\n{list}\n\
         hint: select the data partition with --partition N"
    )]
    Partitions { path: PathBuf, list: String },
    #[error("{path} has no partition {number}: {list}")]
    NoPartition { path: PathBuf, number: usize, list: String },
    #[error("{path} contains {kind} and no file system\nhint: {way_on}")]
    NoFileSystem { path: PathBuf, kind: String, way_on: &'static str },
}

/// A byte range of a raw disk.
pub struct Disk {
    pub file: File,
    pub from: u64,
    pub bytes: u64,
}

impl Disk {
    /// Finds the range to import: the whole disk or one partition. Other formats are converted to raw first.
    pub fn find(
        path: &Path,
        partition: Option<usize>,
        create_temp: &dyn Fn() -> io::Result<File>,
    ) -> Result<Self, DiskError> {
        let unread = |source| DiskError::Read { path: path.to_owned(), source };
        let mut file = File::open(path).map_err(unread)?;
        if let Some(format) = format_of(path, &file)? {
            if file.metadata().map_err(unread)?.file_type().is_block_device() {
                return Err(DiskError::Format(path.to_owned()));
            }
            let raw = create_temp().map_err(unread)?;
            convert(path, format, &raw)?;
            file = raw;
        }
        let size = file.seek(SeekFrom::End(0)).map_err(unread)?;
        if size == 0 {
            return Err(DiskError::Empty(path.to_owned()));
        }
        let (from, bytes) = byte_range(path, &file, size, partition)?;
        has_file_system(path, &file, from, bytes)?;
        Ok(Self { file, from, bytes })
    }
}

/// Returns the `qemu-img` format of a file, or `None` if it is raw.
fn format_of(path: &Path, file: &File) -> Result<Option<&'static str>, DiskError> {
    let mut head = [0; 8];
    let length = file.read_at(&mut head, 0).map_err(|source| DiskError::Read { path: path.to_owned(), source })?;
    let begins = |with: &[u8]| head[..length].starts_with(with);
    if begins(b"VMA\0") {
        return Err(DiskError::Backup(path.to_owned()));
    }
    if COMPRESSED.into_iter().any(begins) {
        return Err(DiskError::Compressed(path.to_owned()));
    }
    if UNSUPPORTED.into_iter().any(begins) {
        return Err(DiskError::Format(path.to_owned()));
    }
    Ok(FORMATS.into_iter().find(|(with, _)| begins(with)).map(|(_, format)| format))
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Info {
    virtual_size: u64,
    backing_filename: Option<String>,
    #[serde(default)]
    format_specific: Option<serde_json::Value>,
}

fn convert(path: &Path, format: &'static str, to: &File) -> Result<(), DiskError> {
    let failed = |words: String| DiskError::Convert { path: path.to_owned(), words: words.trim().to_owned() };
    let run = |command: &mut Command| -> Result<Output, DiskError> {
        let ended = command.stdin(Stdio::null()).output();
        let ended = ended.map_err(|source| DiskError::Program("qemu-img", "qemu-utils", source))?;
        if ended.status.success() {
            Ok(ended)
        } else {
            Err(failed(String::from_utf8_lossy(&ended.stderr).into_owned()))
        }
    };
    let output = run(Command::new("qemu-img").args(["info", "--output=json", "-f", format]).arg(path))?;
    let info: Info = serde_json::from_slice(&output.stdout).map_err(|error| failed(error.to_string()))?;
    let data_file = info.format_specific.and_then(|all| Some(all.pointer("/data/data-file")?.as_str()?.to_owned()));
    if let Some(other) = info.backing_filename.or(data_file) {
        return Err(DiskError::BackingFile { path: path.to_owned(), other });
    }
    to.set_len(info.virtual_size).map_err(|source| DiskError::Read { path: path.to_owned(), source })?;
    // The file is unnamed, so pass it through /proc.
    let own = format!("/proc/{}/fd/{}", std::process::id(), to.as_raw_fd());
    run(Command::new("qemu-img").args(["convert", "-n", "-f", format, "-O", "raw"]).arg(path).arg(own)).map(drop)
}

#[derive(Deserialize)]
struct Partitions {
    partitiontable: Table,
}

#[derive(Deserialize)]
struct Table {
    #[serde(default)]
    partitions: Vec<Partition>,
    /// In bytes. Older versions of `sfdisk` omit it.
    sectorsize: Option<u64>,
}

#[derive(Deserialize)]
struct Partition {
    /// The device name: the disk's name followed by the partition number.
    node: String,
    start: u64,
    size: u64,
}

impl Partition {
    fn number(&self, disk: &str) -> Option<usize> {
        self.node.strip_prefix(disk)?.trim_start_matches('p').parse().ok()
    }
}

/// Returns the offset and length of a partition, or of the whole disk.
fn byte_range(path: &Path, file: &File, size: u64, wanted: Option<usize>) -> Result<(u64, u64), DiskError> {
    let disk = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let output = Command::new("sfdisk").args(["--json", &disk]).stdin(Stdio::null()).output();
    let output = output.map_err(|source| DiskError::Program("sfdisk", "util-linux", source))?;
    // sfdisk fails if there is no partition table.
    let table = serde_json::from_slice::<Partitions>(&output.stdout).ok().map(|found| found.partitiontable);
    let sector = table.as_ref().and_then(|table| table.sectorsize).unwrap_or(SECTOR);
    let partitions = table.map(|table| table.partitions).unwrap_or_default();
    let line = |one: &Partition| {
        format!("  {}: {} MiB", one.number(&disk).unwrap_or_default(), one.size.saturating_mul(sector) >> 20)
    };
    let list = partitions.iter().map(line).collect::<Vec<_>>().join("\n");
    match wanted {
        None if partitions.is_empty() => Ok((0, size)),
        None => Err(DiskError::Partitions { path: path.to_owned(), list }),
        Some(number) => {
            let found = partitions.iter().find(|one| one.number(&disk) == Some(number));
            let list = if list.is_empty() {
                "the disk is not partitioned\nhint: omit --partition".to_owned()
            } else {
                format!("\n{list}")
            };
            let none = || DiskError::NoPartition { path: path.to_owned(), number, list };
            let one = found.ok_or_else(none)?;
            Ok((one.start.saturating_mul(sector), one.size.saturating_mul(sector)))
        }
    }
}

/// Rejects LVM, RAID and encrypted containers. Unrecognised contents are accepted, because the guest may know them.
fn has_file_system(path: &Path, file: &File, from: u64, bytes: u64) -> Result<(), DiskError> {
    let disk = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let mut blkid = Command::new("blkid");
    blkid.args(["--probe", "--output", "export", "--offset", &from.to_string(), "--size", &bytes.to_string(), &disk]);
    let output = blkid.stdin(Stdio::null()).output();
    let output = output.map_err(|source| DiskError::Program("blkid", "util-linux", source))?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let field = |key: &str| output.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().to_owned();
    let way_on = match field("USAGE=").as_str() {
        "raid" if field("TYPE=") == "LVM2_member" => "activate the volume group, and import each logical volume",
        "raid" => "assemble the array, and import the resulting device",
        "crypto" => "unlock the container, and import the decrypted device",
        _ => return Ok(()),
    };
    Err(DiskError::NoFileSystem { path: path.to_owned(), kind: field("TYPE="), way_on })
}
