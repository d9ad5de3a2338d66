//! Read-only virtiofs shares of host directories, which any host that has the directory serves to a VM.
//!
//! The runner brings a virtiofsd command for each share. `blixard-directories@INSTANCE.service` runs them as the VM
//! user (see `modules/host/directory-shares.nix`), each in a view of its directory. The guest must see less than that
//! view has: virtiofsd resolves all names with `openat2` and `RESOLVE_IN_ROOT`.
//!
//! The service is separate from the VM's unit because virtiofsd's memory grows with the number of files that the guest
//! has seen.

use std::fs::{self, ReadDir};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_model::types::InstanceId;
use rustix::fs::{Access, CWD, Mode, OFlags, ResolveFlags};
use rustix::process::WaitOptions;

use super::share_units::{ShareUnits, ShareUnitsError};
use crate::confinement::Confinement;
use crate::run_dir::RunDir;
use crate::runner::{Runner, VirtiofsShare};
use crate::shell::word;

/// The number of a directory's entries whose permissions are checked at each start.
const MAX_CHECKED_ENTRIES: usize = 1000;

const UNITS: ShareUnits = ShareUnits {
    template: "blixard-directories",
    kinds: &["service"],
    environment_file: RunDir::vm_directory_shares,
    variable: "RUNNER",
};

/// An error serving a directory.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryShareError {
    #[error(
        "cannot share {}\nhint: check that the directory exists on this host and that the VM user can read it",
        word(path)
    )]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot confine guests to their shares without openat2\nhint: use Linux 5.6 or newer")]
    Unconfined(#[source] io::Error),
    #[error("cannot start virtiofsd for {}", word(path))]
    Start { path: PathBuf, source: io::Error },
    #[error("cannot wait for virtiofsd")]
    Wait(#[source] io::Error),
}

fn from_runner(runner: &Runner) -> Vec<(VirtiofsShare, PathBuf)> {
    let with_daemon = |share| runner.directory_share_daemon(&share).map(|daemon| (share, daemon));
    runner.virtiofs_shares().into_iter().filter_map(with_daemon).collect()
}

/// Lists a directory that the calling thread may also enter.
pub(crate) fn list(directory: &Path) -> io::Result<ReadDir> {
    fs::read_dir(directory.join("."))
}

/// Returns the name of the service that serves an instance's directories.
pub(crate) fn unit(id: &InstanceId) -> String {
    format!("{}@{id}.service", UNITS.template)
}

/// Starts the service, if the runner has such shares, and waits until their sockets exist.
pub(crate) fn start(run_dir: &RunDir, id: &InstanceId, runner: &Runner) -> Result<(), ShareUnitsError> {
    if from_runner(runner).is_empty() { Ok(()) } else { UNITS.start(run_dir, id, runner.path()) }
}

pub(crate) fn stop(run_dir: &RunDir, id: &InstanceId) -> Result<(), ShareUnitsError> {
    UNITS.stop(run_dir, id)
}

/// Checks the shared directories as the VM user. Returns an entry of each in which the guest cannot read everything.
pub(crate) fn check_access(runner: &Runner) -> Result<Vec<PathBuf>, DirectoryShareError> {
    let is_denied = |path: &PathBuf| {
        let access = rustix::fs::accessat(CWD, path, Access::READ_OK, rustix::fs::AtFlags::EACCESS);
        // The guest resolves links itself.
        !path.is_symlink() && access == Err(rustix::io::Errno::ACCESS)
    };
    let mut denied = Vec::new();
    for (share, _) in from_runner(runner) {
        let unreadable = |source| DirectoryShareError::Unreadable { path: share.source.clone(), source };
        let entries = list(&share.source).map_err(unreadable)?.take(MAX_CHECKED_ENTRIES).flatten();
        denied.extend(entries.map(|entry| share.source.join(entry.file_name())).find(is_denied));
    }
    Ok(denied)
}

/// Runs the daemons of a runner's shares, each with its socket as standard input. Returns when the first one exits.
///
/// # Errors
/// `Unconfined`, `Start`, `Wait`.
pub fn serve(runner: &Runner) -> Result<(), DirectoryShareError> {
    // virtiofsd would silently fall back to `openat`.
    rustix::fs::openat2(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::empty())
        .map_err(|error| DirectoryShareError::Unconfined(error.into()))?;
    for (share, daemon) in from_runner(runner) {
        let started = std::thread::scope(|scope| scope.spawn(|| spawn_confined(&share, &daemon)).join());
        let started = started.expect("a panic aborts the process");
        started.map_err(|source| DirectoryShareError::Start { path: share.source, source })?;
    }
    sd_notify::notify(&[sd_notify::NotifyState::Ready]).map_err(DirectoryShareError::Wait)?;
    // systemd then stops the other daemons, and kills the VM if it is still running.
    rustix::process::wait(WaitOptions::empty()).map(drop).map_err(|error| DirectoryShareError::Wait(error.into()))
}

/// Starts the daemon of a share in a view of its directory. The calling thread stays in that view.
fn spawn_confined(share: &VirtiofsShare, daemon: &Path) -> io::Result<()> {
    let socket = UnixListener::bind(&share.socket)?;
    let mut view = Confinement::of_system(rustix::process::getuid().as_raw());
    view.show(&share.source);
    view.follow_links().map_err(io::Error::other)?;
    view.enter()?;
    Command::new(daemon).env_remove("NOTIFY_SOCKET").stdin(OwnedFd::from(socket)).spawn().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn only_a_share_with_a_command_is_checked_and_the_error_names_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("www");
        let runner = TestRunner::with(&[
            ("share/microvm/virtiofs/www/source", source.to_str().unwrap()),
            ("share/microvm/virtiofs/www/socket", "/run/blixard-shares/web-0/3\n"),
        ]);
        assert!(check_access(&runner).unwrap().is_empty());

        runner.write("bin/blixard-directory-share-3", "");
        let error = check_access(&runner).unwrap_err().to_string();
        assert!(error.starts_with(&format!("cannot share {}\n", source.display())), "{error}");
        fs::create_dir(source).unwrap();
        assert!(check_access(&runner).unwrap().is_empty());
    }
}
