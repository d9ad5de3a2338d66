//! Host directories that are shared with a guest over virtiofs. For a pinned VM, the host's own configuration defines a
//! socket-activated daemon for each share: see `modules/host/pinned.nix`.

use std::path::{Path, PathBuf};

use crate::runner::Runner;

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

/// Checks that the socket of each of the runner's shares exists. Relative paths are resolved against `work_dir`.
pub fn check_served(runner: &Runner, work_dir: &Path) -> Result<(), UnservedShare> {
    let unserved = runner.virtiofs_shares().into_iter().find(|share| !work_dir.join(&share.socket).exists());
    unserved.map_or(Ok(()), |share| Err(UnservedShare { source_dir: share.source }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn the_error_names_the_unserved_share() {
        let dir = tempfile::tempdir().unwrap();
        let runner = TestRunner::with(&[]);
        let work_dir = dir.path().join("web-0");
        assert!(check_served(&runner, &work_dir).is_ok(), "the runner has no shares");
        let socket = dir.path().join("web-0-data.sock");
        for (share, socket) in [("store", "store.sock".as_ref()), ("data", socket.as_path())] {
            runner.write(&format!("share/microvm/virtiofs/{share}/socket"), &format!("{}\n", socket.display()));
            runner.write(&format!("share/microvm/virtiofs/{share}/source"), "/persist/git data\n");
        }
        fs::create_dir(&work_dir).unwrap();
        fs::write(work_dir.join("store.sock"), "").unwrap();
        let error = check_served(&runner, &work_dir).unwrap_err().to_string();
        assert!(error.contains("does not share /persist/git data with the VM"), "{error}");
        fs::write(socket, "").unwrap();
        assert!(check_served(&runner, &work_dir).is_ok());
    }
}
