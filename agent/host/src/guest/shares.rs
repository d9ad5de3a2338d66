//! Host directories that are shared with a guest over virtiofs. For a pinned VM, the host's own configuration defines a
//! socket-activated daemon for each share: see `modules/host/pinned.nix`.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_core::limits;
use blixard_sys::input;

/// The runner's list of shares: one directory per share, with the files `socket` and `source`.
const LIST: &str = "share/microvm/virtiofs";
/// The directory of the shares' sockets.
pub const SOCKET_DIR: &str = "/run/blixard-shares";

/// The error for a share that this host does not serve.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host does not share {} with the VM\n\
     hint: set the VM's `host` to this host, and switch this host to that configuration",
    source_dir.display()
)]
pub struct UnservedShare {
    source_dir: PathBuf,
}

/// A virtiofs share that a runner declares.
pub struct Share {
    pub source: PathBuf,
    /// Relative to the VM's working directory, unless it is absolute.
    pub socket: PathBuf,
}

/// Returns the virtiofs shares of a runner.
pub fn from_runner(runner: &Path) -> Vec<Share> {
    let share = |entry: fs::DirEntry| {
        let named = |file: &str| {
            PathBuf::from(input::read_text(entry.path().join(file), limits::RUNNER_FILE).unwrap_or_default().trim())
        };
        Share { source: named("source"), socket: named("socket") }
    };
    fs::read_dir(runner.join(LIST)).into_iter().flatten().flatten().map(share).collect()
}

/// Checks that the socket of each of the runner's shares exists. Relative paths are resolved against `work_dir`.
pub fn check_served(runner: &Path, work_dir: &Path) -> Result<(), UnservedShare> {
    let unserved = from_runner(runner).into_iter().find(|share| !work_dir.join(&share.socket).exists());
    unserved.map_or(Ok(()), |share| Err(UnservedShare { source_dir: share.source }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_unserved_share() {
        let dir = tempfile::tempdir().unwrap();
        let runner = dir.path().join("runner");
        let work_dir = dir.path().join("web-0");
        assert!(check_served(&runner, &work_dir).is_ok(), "the runner has no shares");
        let socket = dir.path().join("web-0-data.sock");
        for (share, socket) in [("store", "store.sock".as_ref()), ("data", socket.as_path())] {
            let share = runner.join(LIST).join(share);
            fs::create_dir_all(&share).unwrap();
            fs::write(share.join("socket"), format!("{}\n", socket.display())).unwrap();
            fs::write(share.join("source"), "/persist/git data\n").unwrap();
        }
        fs::create_dir(&work_dir).unwrap();
        fs::write(work_dir.join("store.sock"), "").unwrap();
        let error = check_served(&runner, &work_dir).unwrap_err().to_string();
        assert!(error.contains("does not share /persist/git data with the VM"), "{error}");
        fs::write(socket, "").unwrap();
        assert!(check_served(&runner, &work_dir).is_ok());
    }
}
