//! The name and the files of a trial. `modules/host/trials.nix` has the same paths.
//!
//! ```text
//!   RUN_DIR/volume-jobs/NAME.trial/       the sockets of the job and the sandbox, and the private login key
//!   DATA_DIR/vms/.trials/NAME/disks.sock  the disk server's socket
//!   DATA_DIR/vms/.trials/NAME/vm/         the runner's working directory
//! ```

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use blixard_model::types::InstanceId;
use blixard_sys::ignore_missing;

use crate::account::AccountIds;
use crate::files::{FileIdentity, names_in};
use crate::run_dir::{CONTROL_DIR, RunDir};
use crate::volumes::VolumeDir;

const TRIALS: &str = ".trials";
const DISK_SOCKET: &str = "disks.sock";
/// The path of that socket in the working directory.
pub const DISK_SOCKET_OF_RUNNER: &str = "../disks.sock";

/// The instance and the job of a trial, written as `db-0.0123456789`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrialName {
    pub instance: InstanceId,
    pub job: String,
}

impl fmt::Display for TrialName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.instance, self.job)
    }
}

impl FromStr for TrialName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some((instance, job)) = text.split_once('.')
            && let Ok(instance) = instance.parse()
            && !job.is_empty()
            && job.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return Ok(Self { instance, job: job.to_owned() });
        }
        Err("expected INSTANCE.JOB")
    }
}

impl TrialName {
    /// Returns the trials that have files next to the volumes.
    pub fn all_in(volumes: &VolumeDir) -> Vec<Self> {
        let names = names_in(&volumes.path(TRIALS)).unwrap_or_default();
        names.iter().filter_map(|name| name.parse().ok()).collect()
    }

    pub(super) fn run_path(&self, run_dir: &RunDir) -> PathBuf {
        run_dir.volume_jobs().join(format!("{self}.trial"))
    }
}

#[derive(Debug)]
pub struct TrialDir {
    name: TrialName,
    run_path: PathBuf,
    data_path: PathBuf,
}

impl TrialDir {
    pub fn new(run_dir: &RunDir, volumes: &VolumeDir, name: TrialName) -> Self {
        Self { run_path: name.run_path(run_dir), data_path: volumes.path(TRIALS).join(name.to_string()), name }
    }

    pub fn unit(&self) -> String {
        format!("blixard-trial@{}.service", self.name)
    }

    pub(super) fn run_path(&self) -> &Path {
        &self.run_path
    }

    pub(super) fn work_dir(&self) -> PathBuf {
        self.data_path.join("vm")
    }

    pub(super) fn exists(&self) -> bool {
        self.run_path.exists() || self.data_path.exists()
    }

    pub(super) fn create(&self, owner: &AccountIds) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.run_path)?;
        owner.make_dir(&self.work_dir())
    }

    /// Creates a sparse file in place of an image, which the runner would otherwise create and format.
    pub(super) fn create_stand_in(&self, image: &str, bytes: u64, owner: &AccountIds) -> io::Result<FileIdentity> {
        let file = File::create_new(self.work_dir().join(image))?;
        file.set_len(bytes)?;
        std::os::unix::fs::fchown(&file, Some(owner.uid), Some(owner.gid))?;
        Ok(FileIdentity::from(&file.metadata()?))
    }

    pub(super) fn listen_for_disks(&self, owner: &AccountIds) -> io::Result<UnixListener> {
        let listener = listen(&self.data_path, DISK_SOCKET)?;
        let path = self.data_path.join(DISK_SOCKET);
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        owner.chown(&path).map(|()| listener)
    }

    /// Deletes the files. The unit must have stopped.
    pub(super) fn remove(&self) -> io::Result<()> {
        // `systemctl revert` would make systemd ask for a reload. Limits that stay only take some space.
        _ = fs::remove_dir_all(Path::new(CONTROL_DIR).join(format!("{}.d", self.unit())));
        [&self.data_path, &self.run_path].into_iter().try_for_each(|path| ignore_missing(fs::remove_dir_all(path)))
    }
}

/// Returns the directory of a trial that has this working directory, and the data directory.
pub(super) fn around(work_dir: &Path) -> (&Path, &Path) {
    let ancestor = |levels| work_dir.ancestors().nth(levels).expect("it is in a data directory");
    (ancestor(1), ancestor(4))
}

/// Listens in `directory`, whose path may exceed the length limit of a socket address.
pub fn listen(directory: &Path, name: &str) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    UnixListener::bind(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_lead_to_another_directory() {
        assert_eq!("db-0.0a1b".parse::<TrialName>().unwrap().to_string(), "db-0.0a1b");
        for text in ["db-0", "db-0.", "db.0a1b", "db-0../x", "../db-0.0a1b", "db-0.0a/1b"] {
            text.parse::<TrialName>().unwrap_err();
        }
    }
}
