//! Runs restic for one host of one cluster, and does what concerns the whole repository.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::process::Command;

use blixard_model::types::{ClusterId, NodeName};
use serde::de::DeserializeOwned;

use super::error::ResticError;
use super::listing::ResticSnapshot;
use super::lock::Lock;
use super::process::{DataStream, Process};
use super::settings::ResticSettings;
use crate::backup::error::OperationError;
use crate::volumes::progress::VolumeProgress;

/// Reading must work in a repository that is full or read-only, or that a dead host has locked.
pub(super) const NO_LOCK: &str = "--no-lock";
/// Makes a backup wait for a lock that was taken after the repository was opened.
pub(super) const WAIT_FOR_LOCK: &str = "--retry-lock=30m";

#[derive(Clone, Copy)]
pub struct ResticClient<'a> {
    pub settings: &'a ResticSettings,
    pub node: &'a NodeName,
    pub cluster: ClusterId,
}

/// The JSON list that a command has printed.
pub(super) struct ResticResponse<T> {
    pub items: Vec<T>,
    pub has_warnings: bool,
}

impl ResticClient<'_> {
    /// Creates the repository unless it exists. Two hosts must never do that at once, because each would add its own key.
    /// A file lock ensures that for a directory, and the caller must for a server.
    ///
    /// # Errors
    /// The repository can be neither opened nor created.
    pub fn initialize(&self, progress: &VolumeProgress) -> Result<(), OperationError> {
        let _lock = match self.settings.local_path() {
            Some(path) if self.settings.initialize => {
                Some(lock_directory(&path).map_err(OperationError::writing(path))?)
            }
            _ => None,
        };

        match self.run("cat", &["config", NO_LOCK], progress) {
            Err(OperationError::Restic(ResticError::Missing { .. })) if self.settings.initialize => {
                self.run("init", &[], progress).map(drop)
            }
            opened => opened.map(drop),
        }
    }

    /// Deletes the data that no snapshot uses.
    ///
    /// # Errors
    /// restic has failed, or the repository is locked or damaged.
    pub fn prune(&self, progress: &VolumeProgress) -> Result<(), OperationError> {
        // The prune itself would retry an unreachable server for a long time.
        self.run("cat", &["config", NO_LOCK], progress)?;
        let prune = || self.spawn("prune", &["--quiet"], DataStream::Output, progress)?.output();
        match self.without_stale_locks(progress, prune) {
            // A prune has the repository to itself, so nothing can have moved the data.
            Err(OperationError::Restic(error)) if error.suggests_damage() => {
                Err(ResticError::Damaged { location: self.settings.location(), message: error.to_string() }.into())
            }
            pruned => pruned.map(drop),
        }
    }

    /// Removes snapshots, and leaves their data to a prune.
    pub(super) fn forget(&self, ids: &BTreeSet<String>, progress: &VolumeProgress) -> Result<(), OperationError> {
        if ids.is_empty() {
            return Ok(());
        }
        let arguments: Vec<_> = ["--quiet"].into_iter().chain(ids.iter().map(String::as_str)).collect();
        let forget = || {
            let mut restic = self.start("forget", &arguments, progress)?;
            restic.output().map(|_| restic.complaint())
        };
        match self.without_stale_locks(progress, forget) {
            Ok(None) => Ok(()),
            // Before 0.19, restic succeeds although it has removed nothing.
            Ok(Some(_)) if self.ids("snapshots", progress)?.is_disjoint(ids) => Ok(()),
            Ok(Some(message)) | Err(OperationError::Restic(ResticError::Failed { message, .. })) => {
                Err(ResticError::NotRemoved(message).into())
            }
            Err(error) => Err(error),
        }
    }

    /// Runs `attempt`. If a lock is in its way, removes those of processes that have died, and runs it once more.
    pub(super) fn without_stale_locks<T>(
        &self,
        progress: &VolumeProgress,
        attempt: impl Fn() -> Result<T, OperationError>,
    ) -> Result<T, OperationError> {
        match attempt() {
            Err(OperationError::Restic(ResticError::Locked { is_expired, ref holder }))
                if (!self.has_namesake(progress)? || is_expired && !self.has_other_local_lock(holder, progress)?)
                    && !self.has_lock_with_reused_pid(progress)? =>
            {
                self.run("unlock", &[], progress)?;
                attempt()
            }
            attempted => attempted,
        }
    }

    /// Returns whether a host of another cluster uses the repository under this host's name. `restic unlock` would take
    /// that host's locks for those of local processes that have died.
    fn has_namesake(&self, progress: &VolumeProgress) -> Result<bool, OperationError> {
        Ok(self.clusters_with_this_host(progress)?.iter().any(|cluster| *cluster != self.cluster.to_string()))
    }

    /// Lets [`Self::has_namesake`] find this host on any namesake, before this host's first backup holds a lock for long.
    pub(super) fn introduce_to_namesakes(&self, progress: &VolumeProgress) -> Result<(), OperationError> {
        let clusters = self.clusters_with_this_host(progress)?;
        if clusters.is_empty() || clusters.contains(&self.cluster.to_string()) {
            return Ok(());
        }
        let host = format!("--host={}", self.node);
        let tags = format!("--tag=blixard,cluster={}", self.cluster);
        let arguments = ["--stdin", "--stdin-filename=namesake", "--quiet", "--force", WAIT_FOR_LOCK, &host, &tags];
        let mut restic = self.spawn("backup", &arguments, DataStream::Input, progress)?;
        match writeln!(restic, "{} of cluster {} uses this repository.", self.node, self.cluster) {
            Ok(()) => restic.wait(),
            Err(error) => Err(restic.abort(&error).into()),
        }
    }

    /// Returns the clusters in which a host of this name has made a snapshot.
    fn clusters_with_this_host(&self, progress: &VolumeProgress) -> Result<BTreeSet<String>, OperationError> {
        let arguments = [NO_LOCK, "--tag=blixard", &format!("--host={}", self.node)];
        let snapshots = self.query::<ResticSnapshot>("snapshots", &arguments, progress)?.items;
        Ok(snapshots.iter().filter_map(|snapshot| snapshot.tag("cluster")).map(str::to_owned).collect())
    }

    /// Returns whether a lock other than that of `holder` has this host's name.
    fn has_other_local_lock(&self, holder: &str, progress: &VolumeProgress) -> Result<bool, OperationError> {
        let mut local = 0;
        for id in self.ids("locks", progress)? {
            // A lock that cannot be read may just have been replaced by a fresh one.
            let Some(lock) = self.read_lock(&id, progress) else { return Ok(true) };
            local += usize::from(lock.hostname == self.node.as_str());
        }
        Ok(local > usize::from(holder.contains(&format!(" on {} ", self.node))))
    }

    /// Returns whether `restic unlock` must wait until a lock has expired. It skips the locks that cannot be read.
    fn has_lock_with_reused_pid(&self, progress: &VolumeProgress) -> Result<bool, OperationError> {
        let mut locks = self.ids("locks", progress)?.into_iter().filter_map(|id| self.read_lock(&id, progress));
        Ok(locks.any(|lock| lock.endangers_process(jiff::Timestamp::now())))
    }

    fn read_lock(&self, id: &str, progress: &VolumeProgress) -> Option<Lock> {
        let printed = self.run("cat", &["lock", id, NO_LOCK], progress).ok()?;
        Some(serde_json::from_slice(&printed).unwrap_or_default())
    }

    /// Returns the names of the repository's files of one kind.
    pub(super) fn ids(&self, kind: &str, progress: &VolumeProgress) -> Result<BTreeSet<String>, OperationError> {
        let listed = self.run("list", &[kind, NO_LOCK], progress)?;
        Ok(String::from_utf8_lossy(&listed).lines().map(str::to_owned).collect())
    }

    pub(super) fn query<T: DeserializeOwned>(
        &self,
        command: &'static str,
        arguments: &[&str],
        progress: &VolumeProgress,
    ) -> Result<ResticResponse<T>, OperationError> {
        let mut restic = self.start(command, &[&["--json"], arguments].concat(), progress)?;
        let parsed = serde_json::from_slice::<Option<_>>(&restic.output()?);
        let items = parsed.map_err(|source| ResticError::Output { command, source })?.unwrap_or_default();
        Ok(ResticResponse { items, has_warnings: restic.complaint().is_some() })
    }

    fn run(
        &self,
        command: &'static str,
        arguments: &[&str],
        progress: &VolumeProgress,
    ) -> Result<Vec<u8>, OperationError> {
        self.start(command, arguments, progress)?.output()
    }

    /// Starts a command that transfers no volume, and so loses little by giving up on a server that keeps failing.
    fn start<'p>(
        &self,
        command: &'static str,
        arguments: &[&str],
        progress: &'p VolumeProgress,
    ) -> Result<Process<'p>, ResticError> {
        // By default, restic waits silently for five minutes if a server accepts a request and never responds.
        let arguments = [&["--stuck-request-timeout=30s"], arguments].concat();
        self.spawn(command, &arguments, DataStream::Output, progress).map(Process::limit_retries)
    }

    pub(super) fn spawn<'p>(
        &self,
        command: &'static str,
        arguments: &[&str],
        stream: DataStream,
        progress: &'p VolumeProgress,
    ) -> Result<Process<'p>, ResticError> {
        let mut restic = self.command();
        restic.arg(command).args(arguments);
        Process::spawn(command, restic, stream, progress)
    }

    fn command(&self) -> Command {
        let mut restic = Command::new("restic");
        // The environment keeps a password in the address out of the process list.
        restic.envs(self.settings.repository.iter().map(|address| ("RESTIC_REPOSITORY", address)));
        restic.envs(self.settings.repository_file.iter().map(|path| ("RESTIC_REPOSITORY_FILE", path)));
        restic.envs(self.settings.password_file.iter().map(|path| ("RESTIC_PASSWORD_FILE", path)));
        restic.envs(self.settings.cache_dir.iter().map(|path| ("RESTIC_CACHE_DIR", path)));
        restic.args(self.settings.extra_options.iter().map(|option| format!("--option={option}")));
        restic
    }
}

/// Creates a directory, and waits until no other host is creating a repository in it.
fn lock_directory(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let file = File::options().append(true).create(true).open(path.join(".blixard-init.lock"))?;
    // Some network file systems have no locks.
    _ = file.lock();
    Ok(file)
}
