//! Creates the volumes of a guest from a disk image.
//!
//! A volume is built in an unnamed file, and linked into place only if its name is free. It is therefore either complete
//! or absent, and no source ever overwrites one.
//!
//! The runner chooses the source and the programs that unpack it, so that happens in a child process of the VM user
//! (`blixard gate seed`), which passes the file back over a socket.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::sync::LazyLock;
use std::time::Duration;

use blixard_model::untrusted::abbreviate_lines;
use blixard_sys::{durable, error_chain};
use rustix::fs::{AtFlags, CWD, linkat};

use super::VolumeContents;
use super::disk::{self, DiskSelection};
use super::error::ImportSourceError;
use super::fields::{has, le, read_at};
use super::program::{memory_file, path_of};
use super::workspace::Workspace;
use crate::account::{AccountError, AccountIds};
use crate::confinement::Confinement;
use crate::files::{anonymous_file, fd_passing};
use crate::runner::Runner;
use crate::runner::declared_volumes::DeclaredVolume;
use crate::shell::word;
use crate::volumes::copy::disable_copy_on_write;
use crate::volumes::progress::{Cancelled, VolumeProgress};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How much of the child's error message is kept.
const MAX_MESSAGE_BYTES: usize = 2048;
/// More than unpacking needs: one for each layer of compression, conversion and copy, and for each test of cloning.
const MAX_WORK_FILES: usize = 12;

#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    #[error(
        "its disk {image} does not exist, and has no source\n\
         hint: run `blixard vm stop --wait`, import the disk on this host with `blixard volume import --whole-disk`, \
         and start the VM"
    )]
    NotImported { image: String },
    #[error("cannot create {image} from {}: {message}", word(path))]
    Unpack { image: String, path: PathBuf, message: String },
    #[error("cannot create {image}\nhint: check the free space on this host")]
    Create { image: String, source: io::Error },
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
}

/// Creates volumes for the instance whose directory is `directory`.
pub struct Seeder<'a> {
    pub runner: &'a Runner,
    pub directory: &'a Path,
    pub owner: &'a AccountIds,
    pub progress: &'a VolumeProgress,
}

/// Creates the volumes with a seed that do not exist. The caller has checked that none of them was lost.
///
/// # Errors
/// A source is unusable, or the disk is full.
pub fn create_missing(runner: &Runner, directory: &Path, owner: &AccountIds) -> Result<(), SeedError> {
    let mut missing = runner.declared_volumes().unwrap_or_default();
    missing.retain(|volume| {
        volume.seed.is_some() && !volume.image.contains('/') && is_free(&directory.join(&volume.image))
    });
    if let Some(volume) = missing.iter().find(|volume| volume.seed.as_ref().is_some_and(|seed| seed.imported)) {
        return Err(SeedError::NotImported { image: word(&volume.image) });
    }

    // A large image takes minutes, in which the guest prints nothing, so the log must explain the delay.
    for volume in &missing {
        if let Some(source) = volume.source() {
            eprintln!("blixard launcher: creating {} from {}", word(&volume.image), word(source));
        }
    }

    // All volumes are complete before the first one appears, so that a failed conversion leaves none.
    let seeder = Seeder { runner, directory, owner, progress: &VolumeProgress::default() };
    let files = missing.iter().map(|volume| seeder.create(volume)).collect::<Result<Vec<_>, _>>()?;

    for (volume, file) in missing.iter().zip(&files) {
        let installed = owner.with_user(|| install(file, directory, &volume.image))?;
        installed.map_err(|source| SeedError::Create { image: word(&volume.image), source })?;
    }
    Ok(())
}

/// Durably gives an unnamed file the name `image` in `directory`. It replaces an empty file, but no other.
fn install(file: &File, directory: &Path, image: &str) -> io::Result<()> {
    let path = directory.join(image);
    if is_free(&path) {
        _ = fs::remove_file(&path);
    }
    link(file, &path)?;
    durable::sync_directory(directory)
}

/// Returns whether there is no file, or the empty one with which an operator confirms a new volume.
fn is_free(path: &Path) -> bool {
    match fs::symlink_metadata(path) {
        Ok(file) => file.is_file() && file.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Gives an unnamed file a name.
///
/// # Errors
/// Any file system error, also if `path` exists.
pub fn link(file: &File, path: &Path) -> io::Result<()> {
    Ok(linkat(CWD, path_of(file), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

impl Seeder<'_> {
    /// Returns an unnamed file of the VM user, which has the volume's initial contents and size and is on disk.
    ///
    /// # Errors
    /// The source is unusable, the disk is full, or the operation was cancelled.
    pub fn create(&self, volume: &DeclaredVolume) -> Result<File, SeedError> {
        let image = word(&volume.image);
        let failed = |source| SeedError::Create { image: image.clone(), source };
        let file = match volume.source() {
            Some(source) => self.unpack_as_user(&image, source)?,
            None => {
                self.owner.run_as(|| anonymous_file(self.directory))?.inspect(disable_copy_on_write).map_err(failed)?
            }
        };
        let grow = || {
            file.set_len(file.metadata()?.len().max(volume.size_bytes().unwrap_or(0)))?;
            file.sync_all()
        };
        grow().map_err(failed)?;
        Ok(file)
    }

    /// Returns the raw disk of `source`, which a child process of the VM user unpacks into an unnamed file.
    fn unpack_as_user(&self, image: &str, source: &Path) -> Result<File, SeedError> {
        let failed = |source| SeedError::Create { image: image.to_owned(), source };
        let (own_end, child_end) = UnixStream::pair().map_err(failed)?;
        let messages = memory_file().map_err(failed)?;
        let supply = self.owner.run_as(|| supply_files(self.directory))?.map_err(failed)?;
        let mut child = self.spawn_child(source, child_end, supply, &messages).map_err(failed)?;

        let status = loop {
            if let Some(status) = child.try_wait().map_err(failed)? {
                break status;
            }
            if self.progress.check().is_err() {
                // This process may not signal the child, which cancels its work once the socket closes.
                drop(own_end);
                _ = child.wait();
                return Err(Cancelled.into());
            }
            std::thread::sleep(POLL_INTERVAL);
        };

        if !status.success() {
            let text = read_at(&messages, 0, MAX_MESSAGE_BYTES).map_err(failed)?;
            let text = abbreviate_lines(String::from_utf8_lossy(&text).trim(), MAX_MESSAGE_BYTES);
            let message = if text.is_empty() { status.to_string() } else { text };
            return Err(SeedError::Unpack { image: image.to_owned(), path: source.to_owned(), message });
        }

        self.receive_file(&own_end).map_err(failed)
    }

    /// Starts [`serve`] in a view of the source and the directory. The other arguments become its standard streams.
    fn spawn_child(&self, source: &Path, socket: UnixStream, supply: OwnedFd, messages: &File) -> io::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["gate", "seed", "--"]).arg(source).current_dir(self.directory);
        let programs = self.runner.seed_programs().unwrap_or_default();
        command.env_clear().env("PATH", &programs);
        command.stdin(OwnedFd::from(socket)).stdout(supply).stderr(messages.try_clone()?);

        let mut view = Confinement::of_system(self.owner.uid);
        for path in [Path::new(command.get_program()), self.directory, &self.directory.join(source)] {
            view.show(path);
        }
        for directory in std::env::split_paths(&programs) {
            view.show(directory);
        }
        self.owner.run_as(|| view.enter().and_then(|_| command.spawn())).map_err(io::Error::other)?
    }

    /// Returns the file that the child has sent. The child is untrusted, so only an unnamed file of the VM user is
    /// accepted.
    fn receive_file(&self, socket: &UnixStream) -> io::Result<File> {
        socket.set_nonblocking(true)?;
        let (_, descriptor) = fd_passing::receive(socket, 1)?;

        if let Some(file) = descriptor.map(File::from)
            && file.metadata().is_ok_and(|found| found.is_file() && found.nlink() == 0 && found.uid() == self.owner.uid)
        {
            return Ok(file);
        }
        Err(io::ErrorKind::InvalidData.into())
    }
}

/// Returns a socket from which the child takes its files; see [`Workspace::supply`].
fn supply_files(directory: &Path) -> io::Result<OwnedFd> {
    let (sender, receiver) = UnixStream::pair()?;
    for _ in 0..MAX_WORK_FILES {
        fd_passing::send(&sender, b"+", anonymous_file(directory)?.as_fd())?;
    }
    Ok(receiver.into())
}

/// Runs the child process, in the instance's directory and with sockets as standard input and output.
pub fn serve(source: &Path) -> ExitCode {
    static PROGRESS: LazyLock<VolumeProgress> = LazyLock::new(VolumeProgress::default);
    std::thread::spawn(|| {
        // The parent sends nothing, so this returns when it has cancelled or died.
        _ = io::stdin().read(&mut [0]);
        PROGRESS.cancel();
    });
    // Messages name the directory.
    let directory = std::env::current_dir().unwrap_or_else(|_| ".".into());
    let supply = io::stdout();
    let workspace = Workspace { supply: Some(supply.as_fd()), ..Workspace::new(&directory, &PROGRESS) };
    let sent = unpack(source, &workspace).and_then(|(file, _)| {
        fd_passing::send(io::stdin().as_fd(), b"+", file.as_fd()).map_err(ImportSourceError::Write)
    });
    let Err(error) = sent else { return ExitCode::SUCCESS };
    eprintln!("{}", error_chain(&error));
    ExitCode::FAILURE
}

/// Returns the raw disk of `source`, as an unnamed file.
fn unpack(source: &Path, workspace: &Workspace<'_>) -> Result<(File, VolumeContents), ImportSourceError> {
    let file = open_file(source)?;
    let built = disk::build(workspace, &file, false, Some(source), DiskSelection::WholeDisk);
    workspace.unless_cancelled(built)
}

fn open_file(path: &Path) -> Result<File, ImportSourceError> {
    let file = super::open(path).map_err(ImportSourceError::Read)?;
    if file.metadata().map_err(ImportSourceError::Read)?.is_file() {
        return Ok(file);
    }
    Err(ImportSourceError::Unsupported { what: "not a file", hint: "specify the file of the image itself".to_owned() })
}

/// Checks that `source` can seed a volume of `size_mib`, by unpacking it in `directory`.
///
/// # Errors
/// The source is unusable or too large.
pub fn check(
    source: &Path,
    size_mib: Option<u64>,
    directory: &Path,
    progress: &VolumeProgress,
) -> Result<VolumeContents, ImportSourceError> {
    let (_, contents) = unpack(source, &Workspace::new(directory, progress))?;
    let required_mib = contents.bytes.div_ceil(1 << 20);
    match size_mib {
        Some(size_mib) if size_mib < required_mib => Err(ImportSourceError::TooLarge { size_mib, required_mib }),
        _ => Ok(contents),
    }
}

/// Checks that `source` is a complete CD-ROM image, which QEMU can use as it is. Returns its size in MiB.
///
/// # Errors
/// It is truncated, or of another format.
pub fn check_cdrom(source: &Path) -> Result<u64, ImportSourceError> {
    const FIRST_DESCRIPTOR_AT: u64 = 32 << 10;
    let file = open_file(source)?;
    let found = file.metadata().map_err(ImportSourceError::Read)?.len();
    let descriptor = read_at(&file, FIRST_DESCRIPTOR_AT, 2048).map_err(ImportSourceError::Read)?;
    if has(&descriptor, 0, b"\x01CD001") {
        let expected = le(&descriptor, 80, 4) * le(&descriptor, 128, 2);
        if expected > found {
            return Err(ImportSourceError::Truncated { what: "its file system".to_owned(), expected, found });
        }
    } else if !has(&descriptor, 1, b"BEA01") {
        let hint = "decompress it first; declare a disk image as image.source".to_owned();
        return Err(ImportSourceError::Unsupported { what: "neither an ISO 9660 nor a UDF image", hint });
    }
    Ok(found.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests;
