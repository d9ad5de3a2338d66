//! Unpacks a foreign disk, and copies it or a file system in it. The contents of the disk are untrusted input.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;

use super::boot::BootLayout;
use super::error::ImportSourceError;
use super::fields::{be, has, index, le, read_at};
use super::format::{FLATTEN, Format, HEAD_BYTES, detect};
use super::partitions::{self, Partition};
use super::program::{ImportProgram, path_of};
use super::workspace::Workspace;
use super::{VolumeContents, image, superblock};
use crate::shell::word;
use crate::volumes::copy::{FileDisk, ImageCopyError};

const BLKID: ImportProgram = ImportProgram::new("blkid", "util-linux");
/// How often a disk may have been compressed.
const MAX_COMPRESSION_LAYERS: usize = 3;

/// The volume from which a guest with a disk image boots.
pub const BOOT_DISK: &str = "root.img";
/// The volume with the variables of a UEFI guest.
pub const FIRMWARE_VARIABLES: &str = "efivars.img";
/// The only size with which the firmware can write them.
const FIRMWARE_VARIABLES_BYTES: u64 = 528 << 10;
/// The exit status with which gzip reports that it has ignored data after the end of the stream.
const GZIP_WARNING: i32 = 2;
/// The size of the footer that makes a raw disk a fixed VHD.
const VHD_FOOTER_BYTES: usize = 512;

/// The part of a disk that becomes the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskSelection {
    /// A disk without partitions.
    FileSystem,
    Partition(usize),
    /// Whatever the disk contains, for a guest that boots from it.
    WholeDisk,
    /// The variables of OVMF, without the padding of the device that held them.
    FirmwareVariables,
}

impl DiskSelection {
    /// Returns the selection for a volume of a VM with a disk image.
    pub fn for_disk(image: &str) -> Self {
        if image == FIRMWARE_VARIABLES { Self::FirmwareVariables } else { Self::WholeDisk }
    }
}

/// How an operator gets the data that is being examined as a file, for use in hints.
struct Origin {
    steps: String,
    file: String,
}

impl Origin {
    fn of(path: Option<&Path>) -> Self {
        match path {
            Some(path) => Self { steps: String::new(), file: word(std::path::absolute(path).unwrap_or_default()) },
            None => Self { steps: "save the piped data as ./input, then ".to_owned(), file: "./input".to_owned() },
        }
    }

    fn decompressed(&self, program: ImportProgram, layer: usize) -> Self {
        let file = format!("./decompressed-{layer}");
        Self { steps: format!("{}run `{} -dc < {} > {file}`, then ", self.steps, program.name, self.file), file }
    }

    fn hint(&self, template: &str) -> String {
        let steps = if template.contains("FILE") { self.steps.as_str() } else { "" };
        format!("{steps}{}", template.replace("FILE", &self.file))
    }

    /// Returns the format of the data that starts with `head`, unless it cannot be imported.
    fn accept(&self, head: &[u8]) -> Result<Format, ImportSourceError> {
        match detect(head) {
            Format::Unsupported { what, hint } => Err(ImportSourceError::Unsupported { what, hint: self.hint(hint) }),
            Format::Dependent(other) => Err(ImportSourceError::OtherFile { other, hint: self.hint(FLATTEN) }),
            format => Ok(format),
        }
    }
}

/// Returns an unnamed file with the whole disk or one partition. `path` is the source's name, if it can be read again.
pub fn build(
    workspace: &Workspace<'_>,
    source: &File,
    is_pipe: bool,
    path: Option<&Path>,
    selection: DiskSelection,
) -> Result<(File, VolumeContents), ImportSourceError> {
    let origin = Origin::of(path);
    let version = || source.metadata().map(|file| (file.len(), file.mtime(), file.mtime_nsec()));
    let before = version().map_err(ImportSourceError::Read)?;
    let saved = is_pipe.then(|| save(workspace, source, &origin)).transpose()?;
    let unpacked = unpack(workspace, source, saved, origin, selection)?;

    let file = unpacked.as_ref().unwrap_or(source);
    let whole = FileDisk { file, from: 0, bytes: size(file)? };
    let (range, mut warnings) = match selection {
        DiskSelection::FileSystem => select(whole, None, is_pipe)?,
        DiskSelection::Partition(number) => select(whole, Some(number), is_pipe)?,
        DiskSelection::WholeDisk => (without_vhd_footer(whole)?, Vec::new()),
        DiskSelection::FirmwareVariables => (firmware_variables(whole)?, Vec::new()),
    };
    let file_system = match selection {
        DiskSelection::FileSystem | DiskSelection::Partition(_) => examine(workspace, range, &mut warnings)?,
        DiskSelection::WholeDisk => check_whole_disk(range, &mut warnings).map(|()| None)?,
        DiskSelection::FirmwareVariables => None,
    };
    let bytes = range.bytes;
    let layout = (selection == DiskSelection::WholeDisk).then(|| BootLayout::of(file, bytes)).transpose()?;
    let is_whole = range.bytes == whole.bytes;
    let copied = if unpacked.is_some() && is_whole {
        None
    } else {
        workspace.ensure_room_for(&[range], 0)?;
        let target = workspace.create_file()?;
        workspace.copy_disk(range, &target)?;
        Some(target)
    };
    if !is_pipe && version().map_err(ImportSourceError::Read)? != before {
        return Err(ImportSourceError::Changed);
    }
    Ok((
        copied.or(unpacked).expect("the source was copied or unpacked"),
        VolumeContents { bytes, file_system, layout, warnings },
    ))
}

/// Saves the data of a pipe, unless its first bytes already rule it out.
fn save(workspace: &Workspace<'_>, pipe: &File, origin: &Origin) -> Result<File, ImportSourceError> {
    let mut stream = workspace.guard(pipe);
    let mut head = Vec::new();
    stream.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(ImageCopyError::Read)?;
    origin.accept(&head)?;
    workspace.save(&mut head.as_slice().chain(stream))
}

/// Returns the raw disk in `saved`, or else in `source`. Returns `None` if `source` itself is a raw disk.
fn unpack(
    workspace: &Workspace<'_>,
    source: &File,
    mut saved: Option<File>,
    mut origin: Origin,
    selection: DiskSelection,
) -> Result<Option<File>, ImportSourceError> {
    for layer in 1..=MAX_COMPRESSION_LAYERS + 1 {
        let file = saved.as_ref().unwrap_or(source);
        match origin.accept(&read_at(file, 0, HEAD_BYTES).map_err(ImportSourceError::Read)?)? {
            Format::Compressed(_) if layer > MAX_COMPRESSION_LAYERS => break,
            Format::Compressed(program) => {
                origin = origin.decompressed(program, layer);
                saved = Some(decompress(workspace, file, program, &origin, selection)?);
            }
            // The converted disk is not examined for a format again, because its guest controls its first bytes.
            Format::Image(format) => {
                return image::convert(workspace, file, size(file)?, format, &origin.hint(image::REPAIR)).map(Some);
            }
            _ => return Ok(saved),
        }
    }
    Err(ImportSourceError::Unsupported { what: "compressed more than 3 times", hint: origin.hint("use FILE") })
}

fn decompress(
    workspace: &Workspace<'_>,
    file: &File,
    program: ImportProgram,
    origin: &Origin,
    selection: DiskSelection,
) -> Result<File, ImportSourceError> {
    let mut input = file.try_clone().map_err(ImportSourceError::Read)?;
    input.rewind().map_err(ImportSourceError::Read)?;
    // By default, zstd refuses the large windows that are common for disk images.
    let window = (program.name == "zstd").then_some("--long=31");
    let mut running = program.start(|command| command.arg("-dc").args(window).stdin(input).stdout(Stdio::piped()))?;
    let output = File::from(OwnedFd::from(running.child.stdout.take().expect("the output is a pipe")));
    let saved = save(workspace, &output, origin)?;
    let finished = workspace.wait(running)?;
    // OpenWrt appends a signature to its images. The partition table still shows whether the disk is complete.
    let has_trailer =
        selection == DiskSelection::WholeDisk && program.name == "gzip" && finished.status.code() == Some(GZIP_WARNING);
    if !finished.status.success() && !has_trailer {
        let hint = "copy it again, and check that the transfer succeeds".to_owned();
        return Err(ImportSourceError::Damaged { format: program.name, output: finished.messages, hint });
    }
    Ok(saved)
}

/// Returns the size of a file or block device.
fn size(mut file: &File) -> Result<u64, ImportSourceError> {
    match file.seek(SeekFrom::End(0)).map_err(ImportSourceError::Read)? {
        0 => Err(ImportSourceError::Empty),
        bytes => Ok(bytes),
    }
}

/// Returns `disk` without the footer of a fixed VHD. A guest would take that for the disk's last sector, where it
/// expects the backup of its GPT.
fn without_vhd_footer(disk: FileDisk<'_>) -> Result<FileDisk<'_>, ImportSourceError> {
    let bytes = disk.bytes.saturating_sub(VHD_FOOTER_BYTES as u64);
    let footer = read_at(disk.file, bytes, VHD_FOOTER_BYTES).map_err(ImportSourceError::Read)?;
    let is_footer = footer.starts_with(b"conectix") && be(&footer, 48, 8) == bytes;
    Ok(if is_footer { FileDisk { bytes, ..disk } } else { disk })
}

/// Returns the firmware volume at the start of `disk`, whose header has its size.
fn firmware_variables(disk: FileDisk<'_>) -> Result<FileDisk<'_>, ImportSourceError> {
    let header = read_at(disk.file, 0, 44).map_err(ImportSourceError::Read)?;
    if !has(&header, 40, b"_FVH") || le(&header, 32, 8) != FIRMWARE_VARIABLES_BYTES {
        let hint = "omit this import, and add the boot entry in the firmware's menu".to_owned();
        return Err(ImportSourceError::Unsupported { what: "not the variable store of a 4 MiB OVMF firmware", hint });
    }
    if disk.bytes < FIRMWARE_VARIABLES_BYTES {
        let what = "the variable store".to_owned();
        return Err(ImportSourceError::Truncated { what, expected: FIRMWARE_VARIABLES_BYTES, found: disk.bytes });
    }
    Ok(FileDisk { bytes: FIRMWARE_VARIABLES_BYTES, ..disk })
}

/// Checks that a disk is as large as its partition table, or else its file system, says.
fn check_whole_disk(disk: FileDisk<'_>, warnings: &mut Vec<String>) -> Result<(), ImportSourceError> {
    let table = partitions::read(&|at, length| read_at(disk.file, at, length), disk.bytes)?;
    let head = read_at(disk.file, 0, HEAD_BYTES).map_err(ImportSourceError::Read)?;
    let (what, expected) = match superblock::read(&head) {
        _ if !table.partitions.is_empty() => ("the partitioned disk".to_owned(), table.disk_bytes),
        Some(found) => (format!("its {} file system", found.kind), found.bytes),
        None => {
            warnings.push("it has no partition table or known file system, so it may be incomplete".to_owned());
            return Ok(());
        }
    };
    if expected > disk.bytes { Err(ImportSourceError::Truncated { what, expected, found: disk.bytes }) } else { Ok(()) }
}

/// Returns the range to import, and warnings about the rest of the disk.
fn select(
    disk: FileDisk<'_>,
    wanted: Option<usize>,
    is_pipe: bool,
) -> Result<(FileDisk<'_>, Vec<String>), ImportSourceError> {
    let table = partitions::read(&|at, length| read_at(disk.file, at, length), disk.bytes)?;
    let chosen = table.partitions.iter().find(|partition| Some(partition.number) == wanted);

    if let Some(chosen) = chosen
        && chosen.end() > disk.bytes
    {
        let what = format!("partition {}", chosen.number);
        return Err(ImportSourceError::Truncated { what, expected: chosen.end(), found: disk.bytes });
    }
    // An operator may shorten a file on purpose, but a pipe that ends early has failed.
    let is_short = table.disk_bytes > disk.bytes;
    if is_short && (is_pipe || chosen.is_none()) {
        let what = "the partitioned disk".to_owned();
        return Err(ImportSourceError::Truncated { what, expected: table.disk_bytes, found: disk.bytes });
    }

    let Some(chosen) = chosen else {
        let is_partitioned = !table.partitions.is_empty();
        return match wanted {
            None if is_partitioned => Err(ImportSourceError::Partitions(list_partitions(disk.file, &table.partitions))),
            None => Ok((disk, Vec::new())),
            Some(number) if is_partitioned => {
                Err(ImportSourceError::NoPartition { number, list: list_partitions(disk.file, &table.partitions) })
            }
            Some(number) => Err(ImportSourceError::NotPartitioned(number)),
        };
    };
    if chosen.bytes == 0 {
        return Err(ImportSourceError::Empty);
    }

    let mut warnings = Vec::new();
    for other in table.partitions.iter().filter(|other| other.number != chosen.number) {
        warnings.push(format!("partition {} ({}) was left out", other.number, describe_partition(disk.file, other)));
    }
    if is_short {
        warnings.push(format!("the disk is truncated after partition {}, which is complete", chosen.number));
    }
    Ok((FileDisk { file: disk.file, from: chosen.from, bytes: chosen.bytes }, warnings))
}

/// Returns an indented line for each partition.
fn list_partitions(disk: &File, partitions: &[Partition]) -> String {
    let lines: Vec<_> = partitions
        .iter()
        .map(|partition| format!("  {}: {}", partition.number, describe_partition(disk, partition)))
        .collect();
    lines.join("\n")
}

/// Returns the size of a partition, and the type of its file system if that is known.
fn describe_partition(disk: &File, partition: &Partition) -> String {
    let size_mib = partition.bytes >> 20;
    let head = read_at(disk, partition.from, HEAD_BYTES).unwrap_or_default();
    match superblock::read(&head) {
        Some(file_system) => format!("{size_mib} MiB, {}", file_system.kind),
        None => format!("{size_mib} MiB"),
    }
}

/// Returns the type of the file system in `range`, after checking that it is complete. Unrecognised data is accepted
/// with a warning, because the guest may know it.
fn examine(
    workspace: &Workspace<'_>,
    range: FileDisk<'_>,
    warnings: &mut Vec<String>,
) -> Result<Option<String>, ImportSourceError> {
    let probed = probe_file_system(workspace, range)?;

    let head = read_at(range.file, range.from, HEAD_BYTES.min(index(range.bytes))).map_err(ImportSourceError::Read)?;
    let Some(found) = superblock::read(&head) else {
        warnings.push(match &probed {
            Some(kind) => format!("cannot check whether the {kind} file system is complete"),
            None => "no file system was recognised; the data was copied unchanged, and may be incomplete".to_owned(),
        });
        return Ok(probed);
    };

    let kind = probed.as_deref().unwrap_or(found.kind);
    if found.bytes > range.bytes {
        let what = format!("its {kind} file system");
        return Err(ImportSourceError::Truncated { what, expected: found.bytes, found: range.bytes });
    }
    if found.devices > 1 {
        warnings.push(format!("the {kind} file system spans {} devices; import the others too", found.devices));
    }
    Ok(Some(kind.to_owned()))
}

/// Returns the type of the file system that `blkid` finds in `range`. Fails if it finds a container or swap space.
fn probe_file_system(workspace: &Workspace<'_>, range: FileDisk<'_>) -> Result<Option<String>, ImportSourceError> {
    let from = range.from.to_string();
    let bytes = range.bytes.to_string();
    let arguments = ["--probe", "--output", "export", "--offset", &from, "--size", &bytes, &path_of(range.file)];
    // The exit status is ignored, because blkid fails if it recognises nothing.
    let probed = workspace.wait(BLKID.start(|command| command.args(arguments))?)?;

    let output = io::read_to_string(probed.stdout).unwrap_or_default();
    let usage = output.lines().find_map(|line| line.strip_prefix("USAGE=")).unwrap_or_default();
    let kind = output.lines().find_map(|line| line.strip_prefix("TYPE=")).unwrap_or_default();

    let hint = match (usage, kind) {
        (_, "LVM2_member") => "activate the volume group with `vgchange -ay`, and import each logical volume",
        ("raid", _) => "assemble the array, for example with `mdadm --assemble`, and import the resulting device",
        ("crypto", _) => "unlock the container with `cryptsetup open`, and import the device in /dev/mapper",
        (_, "swap" | "swsuspend") => "swap space holds no files; import the disk or partition that has the data",
        ("filesystem", _) => return Ok(Some(kind.to_owned())),
        _ => return Ok(None),
    };
    Err(ImportSourceError::NoFileSystem { kind: kind.to_owned(), hint })
}
