//! Finds the secrets and disks that other VMs have outside the data directory, to hide them from a view that shows more than
//! its runner names.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io, thread};

use blixard_model::types::Need;

use crate::account::AccountIds;
use crate::confinement::{Confinement, Gap, is_of_system, is_top_level};
use crate::run_dir::{self, FileError, RunDir};
use crate::runner::Runner;
use crate::shared_storage;
use crate::volumes::VolumeDir;

/// Another VM's files may be on a file system that hangs, which must not keep this one from starting.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// sops-nix and agenix put a new directory with all secrets in these at every switch.
const SECRET_GENERATIONS: [&str; 2] = ["/run/agenix.d", "/run/secrets.d"];
/// The most files beside a secret that are mounted one by one.
const MAX_SIBLINGS: usize = 500;

/// Tells launchers what the VMs of the cluster need, also those that are not on this host yet.
///
/// # Errors
/// [`FileError::Write`].
pub fn publish_needs(run_dir: &RunDir, needs: &BTreeSet<Need>) -> Result<(), FileError> {
    run_dir::write(&run_dir.needs(), needs)
}

/// A host's VMs, as seen by one that runs as `account`.
#[derive(Clone)]
pub struct Neighbours {
    pub run_dir: RunDir,
    pub volumes: VolumeDir,
    pub account: AccountIds,
}

/// The secrets of other VMs. Their directories are hidden, because a secret is renewed by replacing its file.
#[derive(Default)]
struct Secrets {
    files: BTreeSet<PathBuf>,
    directories: BTreeSet<PathBuf>,
    /// The other entries of those directories.
    siblings: Vec<PathBuf>,
}

/// Where to look for the files of other VMs.
#[derive(Clone)]
struct Search {
    neighbours: Neighbours,
    /// The directories that the view shows without the runner naming them.
    open: Vec<PathBuf>,
    /// What the runner names, such as a share, stays whole.
    own: Vec<PathBuf>,
}

impl Search {
    fn covers(&self, path: &Path) -> bool {
        self.open.iter().any(|open| path.starts_with(open)) && !self.own.iter().any(|own| path.starts_with(own))
    }

    /// Returns `None` if `find` hangs. Its thread then ends when the process executes the runner.
    fn within_timeout<T: Send + 'static>(&self, find: fn(&Neighbours, &Self) -> T) -> Option<T> {
        let (sender, receiver) = mpsc::channel();
        let search = self.clone();
        thread::Builder::new().spawn(move || _ = sender.send(find(&search.neighbours, &search))).ok()?;
        receiver.recv_timeout(SEARCH_TIMEOUT).ok()
    }
}

impl Neighbours {
    /// Hides what belongs to other VMs than that of `runner`. Requires root.
    pub fn hide_from(&self, view: &mut Confinement, runner: &Runner) {
        let open = self.account.run_as(|| view.open_directories()).unwrap_or_default();
        if open.is_empty() {
            return;
        }

        let named = [secrets_of(runner), absolute_paths_of(runner)].concat();
        let own = named.iter().filter_map(|path| self.locate(path)).collect();
        let search = Search { neighbours: self.clone(), open, own };
        let secrets = search.within_timeout(Self::secrets);
        let disks = search.within_timeout(Self::disks);
        if secrets.is_none() || disks.is_none() {
            view.add_gap(Gap::Unresponsive);
        }

        let Secrets { files, directories, siblings } = secrets.unwrap_or_default();
        for file in files {
            view.forbid(file);
        }
        for path in directories.into_iter().chain(disks.unwrap_or_default()) {
            view.hide(path);
        }
        for sibling in siblings {
            view.show(sibling);
        }
    }

    fn secrets(&self, search: &Search) -> Secrets {
        let mut declared: Vec<_> = self.runners().iter().flat_map(secrets_of).collect();
        for need in self.needs() {
            if let Need::File(path) = need {
                declared.push(path.into());
            }
        }

        let located = declared.iter().filter_map(|path| self.locate(path));
        let files: BTreeSet<_> = located.filter(|path| search.covers(path) && !is_of_system(path)).collect();

        let mut secrets = Secrets::default();
        for directory in files.iter().filter_map(|file| directory_of(file)).collect::<BTreeSet<_>>() {
            if let Ok(siblings) = self.siblings(directory, &files) {
                secrets.directories.insert(directory.to_owned());
                secrets.siblings.extend(siblings);
            }
        }
        Secrets { files, ..secrets }
    }

    /// Returns what is below `directory` apart from the `secrets`.
    fn siblings(&self, directory: &Path, secrets: &BTreeSet<PathBuf>) -> io::Result<Vec<PathBuf>> {
        let mut siblings = Vec::new();
        for entry in self.as_root_or_user(|| fs::read_dir(directory))? {
            let path = entry?.path();
            if !secrets.iter().any(|secret| secret.starts_with(&path)) {
                siblings.push(path);
            } else if !secrets.contains(&path) {
                siblings.extend(self.siblings(&path, secrets)?);
            }
            if siblings.len() > MAX_SIBLINGS {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
        }
        Ok(siblings)
    }

    /// Returns the images and directories that VMs use and the VM user owns.
    fn disks(&self, search: &Search) -> Vec<PathBuf> {
        let mut named: Vec<_> = self.runners().iter().flat_map(absolute_paths_of).collect();
        named.extend(self.volumes.paths_elsewhere());
        // Other file systems are not touched, because they may hang.
        named.retain(|path| search.covers(path));
        let mut disks: Vec<_> = named.iter().filter_map(|path| self.locate(path)).collect();
        disks.retain(|path| {
            self.as_root_or_user(|| fs::metadata(path)).is_ok_and(|file| file.uid() == self.account.uid)
        });

        for need in self.needs() {
            if let Need::Mount(mount_point) = need {
                let instances = Path::new(&mount_point).join(shared_storage::ROOT);
                disks.extend(search.covers(&instances).then(|| self.locate(&instances)).flatten());
            }
        }
        disks.retain(|path| search.covers(path));
        disks
    }

    fn runners(&self) -> Vec<Runner> {
        let instances = self.run_dir.instances_with(RunDir::vm);
        let installed = instances.iter().filter_map(|instance| self.run_dir.vm(instance).read().ok().flatten());
        installed.map(|installed| Runner::of(&installed.unit.runner)).collect()
    }

    fn needs(&self) -> BTreeSet<Need> {
        run_dir::read(&self.run_dir.needs()).ok().flatten().unwrap_or_default()
    }

    /// Returns the canonical path of a file that exists, or that will be in a directory that exists.
    fn locate(&self, path: &Path) -> Option<PathBuf> {
        let canonical = |path: &Path| self.as_root_or_user(|| path.canonicalize()).ok();
        canonical(path).or_else(|| Some(canonical(path.parent()?)?.join(path.file_name()?)))
    }

    /// NFS may squash root, so a directory may be open to only one of the two.
    fn as_root_or_user<T>(&self, access: impl Fn() -> io::Result<T>) -> io::Result<T> {
        access().or_else(|_| self.account.with_user(&access).map_err(io::Error::other)?)
    }
}

fn secrets_of(runner: &Runner) -> Vec<PathBuf> {
    let credentials = runner.credentials().unwrap_or_default().into_iter().map(|(_, path)| path.into());
    let cloud_init = runner.cloud_init_files().unwrap_or_default().into_iter().map(|(_, path)| path);
    credentials.chain(cloud_init).filter(|path| !path.starts_with("/nix/store")).collect()
}

fn absolute_paths_of(runner: &Runner) -> Vec<PathBuf> {
    runner.host_paths().named.into_iter().filter(|path| path.is_absolute()).collect()
}

/// Returns the directory to hide for a secret, unless that is one such as `/etc`, whose files must stay current.
fn directory_of(secret: &Path) -> Option<&Path> {
    let generations = SECRET_GENERATIONS.map(Path::new).into_iter().find(|directory| secret.starts_with(directory));
    generations.or(secret.parent()).filter(|directory| !is_top_level(directory))
}
