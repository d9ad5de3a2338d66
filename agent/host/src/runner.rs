//! A runner: the store path that starts one instance. Only this module knows the files in it.
//!
//! `docs/reference/runner-contract.md` is the contract. Whoever may create VMs chooses the runner, so its contents are
//! untrusted input, and its programs never run as root.

pub mod data_directories;
pub mod declared_volumes;
mod extensions;
pub mod host_paths;
mod image;
pub mod live_update;
mod metadata;
pub mod script;
pub(crate) mod survey;
#[cfg(test)]
pub(crate) mod tests;
mod tokeniser;

use std::io;
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::types::StorePath;
use blixard_sys::input;

pub use extensions::{Interface, SHARED_STORAGE};
pub use metadata::{MACVTAPS, VirtiofsShare};
use script::Script;

/// The only file that every runner has.
pub const RUN_PROGRAM: &str = "bin/microvm-run";
const SHUTDOWN_PROGRAM: &str = "bin/microvm-shutdown";
/// The directory below the working directory in which a runner creates scratch volumes at each start.
pub const SCRATCH: &str = ".scratch";
/// The file in the working directory that a runner passes to its guest as a disk, if the host may log in.
pub const LOGIN_KEY_FILE: &str = "login.pub";
/// The `NoCloud` disk that the launcher provides in the working directory.
pub const CLOUD_INIT_DISK: &str = "cloud-init.disk";
/// Disks that are created for each run, and could otherwise be mistaken for volumes.
pub(crate) const RUNTIME_DISKS: [&str; 6] =
    [SCRATCH, CLOUD_INIT_DISK, ".saved-files", ".saved-files.tmp", "credentials.disk", LOGIN_KEY_FILE];
/// The sockets that QEMU serves in the working directory, if the script names them.
pub const VNC_SOCKET: &str = "blixard-vnc.sock";
pub const GUEST_AGENT_SOCKET: &str = "blixard-guest-agent.sock";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Runner(PathBuf);

/// A file of a runner that exists, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}\nhint: check the runner with `nix-store --verify-path`", path.display())]
pub struct UnreadableFile {
    path: PathBuf,
    source: io::Error,
}

impl Runner {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn of(path: &StorePath) -> Self {
        Self::new(path.as_str())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns whether this host has the path, and it is a runner.
    pub fn is_runnable(&self) -> bool {
        self.run_program().exists()
    }

    /// Returns the program that becomes the hypervisor.
    pub fn run_program(&self) -> PathBuf {
        self.0.join(RUN_PROGRAM)
    }

    /// Returns the program that asks the guest to shut down. It may not exist.
    pub fn shutdown_program(&self) -> PathBuf {
        self.0.join(SHUTDOWN_PROGRAM)
    }

    /// Returns the text of the run program, which is empty if that cannot be read.
    pub fn script(&self) -> Script {
        Script::new(read_text(&self.run_program()).unwrap_or_default())
    }

    /// Returns whether the guest takes the key with which its host logs in.
    pub fn expects_login_key(&self) -> bool {
        self.script().contains(LOGIN_KEY_FILE)
    }

    /// Returns whether the kernel's command line starts a NixOS system.
    pub fn boots_nixos(&self) -> bool {
        self.script().contains(" init=/nix/store/")
    }

    pub fn has_display(&self) -> bool {
        self.script().contains(VNC_SOCKET)
    }

    /// Returns whether the guest has a channel for qemu-guest-agent. It may not run that agent.
    pub fn has_guest_agent(&self) -> bool {
        self.script().contains(GUEST_AGENT_SOCKET)
    }

    /// Returns the text of a file, or `None` if the runner does not have it.
    fn read(&self, file: &str) -> Result<Option<String>, UnreadableFile> {
        let path = self.0.join(file);
        match read_bytes(&path).and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)) {
            Ok(text) => Ok(Some(text)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(source) => Err(UnreadableFile { path, source }),
        }
    }

    /// Like [`Self::read`], for a file that may count as absent if it cannot be read.
    fn text(&self, file: &str) -> Option<String> {
        self.read(file).ok().flatten()
    }
}

/// Reads a file of a runner, or one that it refers to. A symlink to a FIFO or a device must not block the caller.
fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    input::read_file(path, limits::RUNNER_FILE)
}

/// Like [`read_bytes`], for a script, which need not be UTF-8.
fn read_text(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy_owned(read_bytes(path)?))
}

/// Returns the lines of a file that are not blank, or none if it cannot be read.
fn read_lines(path: &Path) -> Vec<String> {
    let text = read_text(path).unwrap_or_default();
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}
