//! Why a disk or a directory cannot become a volume.

use std::io;
use std::path::PathBuf;

use super::boot::Mismatch;
use crate::files::space::SpaceError;
use crate::shell::word;
use crate::volumes::copy::ImageCopyError;
use crate::volumes::progress::Cancelled;

/// The cause of a failed import or adoption. The enclosing error names the source.
#[derive(Debug, thiserror::Error)]
pub enum ImportSourceError {
    #[error("cannot read it")]
    Read(#[source] io::Error),
    #[error("cannot read {}", word(path))]
    ReadEntry { path: PathBuf, source: io::Error },
    #[error("cannot write the copy\nhint: check free space, and that you are running as root")]
    Write(#[source] io::Error),
    #[error("the copy differs from the data that was written to it\nhint: check this host's disk")]
    Differs,
    #[error("it changed while it was being copied\nhint: stop whatever writes to it, and run the command again")]
    Changed,
    #[error(transparent)]
    Space(#[from] SpaceError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    #[error("{option} applies only to {applies_to}\nhint: omit {option}")]
    Option { option: &'static str, applies_to: &'static str },
    #[error("it is empty\nhint: check that the download or the command that produced it succeeded")]
    Empty,
    #[error("it is {what}\nhint: {hint}")]
    Unsupported { what: &'static str, hint: String },
    #[error("it depends on another file, {other:?}\nhint: {hint}")]
    OtherFile { other: String, hint: String },
    #[error(
        "it is truncated: {what} ends at byte {expected}, but there are only {found} bytes\n\
         hint: copy it again, and check that the transfer succeeds"
    )]
    Truncated { what: String, expected: u64, found: u64 },
    #[error("the {format} data is truncated or damaged: {output}\nhint: {hint}")]
    Damaged { format: &'static str, output: String, hint: String },
    #[error(
        "cannot run {program}\nhint: check that {program} is in the PATH, or get it with `nix shell nixpkgs#{package}`"
    )]
    Program { program: &'static str, package: &'static str, source: io::Error },
    #[error("{program} failed: {output}\nhint: {hint}")]
    Failed { program: &'static str, output: String, hint: &'static str },
    #[error(
        "it has partitions, but a volume of a NixOS guest cannot have any:\n{0}\n\
         hint: select the data partition with --partition N; to boot the disk, use --whole-disk"
    )]
    Partitions(String),
    #[error("it has no partition {number}:\n{list}\nhint: select one of these with --partition N")]
    NoPartition { number: usize, list: String },
    #[error("it has no partition {0}: the disk is not partitioned\nhint: omit --partition")]
    NotPartitioned(usize),
    #[error(
        "its disk has {required_mib} MiB, but is declared with {size_mib} MiB\nhint: set its sizeMiB to at least {required_mib}"
    )]
    TooLarge { size_mib: u64, required_mib: u64 },
    #[error("it {0}\nhint: {hint}", hint = .0.remedy())]
    Hardware(Mismatch),
    #[error("it contains {kind} and no file system\nhint: {hint}")]
    NoFileSystem { kind: String, hint: &'static str },
    #[error(
        "a volume of {size_mib} MiB cannot hold it\n\
         hint: the size must be from {min_mib} to {max_mib} MiB; set it with --size"
    )]
    Size { size_mib: u64, min_mib: u64, max_mib: u64 },
    #[error(
        "the {property} of {} did not reach the volume\n\
         hint: try a newer mke2fs (`nix shell nixpkgs#e2fsprogs`), or move that entry out of the directory",
        word(path)
    )]
    NotPreserved { path: PathBuf, property: &'static str },
}

impl From<ImageCopyError> for ImportSourceError {
    fn from(error: ImageCopyError) -> Self {
        match error {
            // A reader reports a cancellation or a lack of space inside its IO error.
            ImageCopyError::Read(error) => error.downcast().unwrap_or_else(Self::Read),
            ImageCopyError::Write(error) => Self::Write(error),
            ImageCopyError::Differs => Self::Differs,
            ImageCopyError::Cancelled(cancelled) => Self::Cancelled(cancelled),
        }
    }
}
