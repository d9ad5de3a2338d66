//! Backups in a restic repository, which deduplicates and encrypts them.
//!
//! Each image is one restic snapshot with a single file, so plain `restic restore` and `restic dump` work too. Its tags
//! are `blixard`, `instance=NAME`, `backup=NAME` and `metadata=BASE64`. A backup is listed once all of its images have a
//! snapshot. restic verifies everything that it reads, so the metadata has no checksums.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_core::limits;
use blixard_core::types::{InstanceId, NodeName};
use blixard_sys::input;
use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

pub mod process;
pub mod settings;

use process::{Process, ResticError, Stream};
use settings::ResticSettings;

use super::capture::Capture;
use super::catalog::{Backup, BackupMetadata, Catalog, Entry, is_timestamp};
use super::checksum::{CHUNK_BYTES, Checksum};
use super::copy::{CopyError, Disk, copy_stream};
use super::error::OperationError;
use super::progress::{Progress, Step};
use super::store::Store;

/// How long a command waits for another host's exclusive lock, from restic 0.16 on.
const LOCK_TIMEOUT: &str = "30m";
/// Reading must work in a repository that is full or read-only, or that a dead host has locked.
const NO_LOCK: &str = "--no-lock";

pub struct Repository<'a> {
    settings: &'a ResticSettings,
    instance: InstanceId,
    node: NodeName,
    local_path: Option<PathBuf>,
    can_wait_for_locks: bool,
    /// The backups as of the last listing.
    groups: RefCell<Vec<Group>>,
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
}

/// A part of the output of `restic forget`.
#[derive(Deserialize)]
struct Policy {
    keep: Option<Vec<Snapshot>>,
}

/// The snapshots of one backup.
struct Group {
    name: String,
    metadata: BackupMetadata,
    /// The id of each image's snapshot.
    snapshots: BTreeMap<String, String>,
}

impl Group {
    fn is_complete(&self) -> bool {
        self.metadata.images.keys().all(|image| self.snapshots.contains_key(image))
    }
}

impl<'a> Repository<'a> {
    pub fn new(settings: &'a ResticSettings, instance: &InstanceId, node: &NodeName) -> Self {
        let in_file = || input::read_text(settings.repository_file.as_ref()?, limits::KEY_FILE).ok();
        let address = settings.repository.clone().or_else(in_file).or_else(|| std::env::var("RESTIC_REPOSITORY").ok());
        let local_path = address.map(|address| PathBuf::from(address.trim().trim_start_matches("local:")));
        let version = Command::new("restic").arg("version").output().map(|output| output.stdout).unwrap_or_default();
        Self {
            settings,
            instance: instance.clone(),
            node: node.clone(),
            local_path: local_path.filter(|path| path.is_absolute()),
            can_wait_for_locks: parse_version(&String::from_utf8_lossy(&version)) >= Some((0, 16)),
            groups: RefCell::default(),
        }
    }

    fn spawn<'p>(
        &self,
        command: &'static str,
        arguments: &[String],
        stream: Stream,
        progress: &'p Progress,
    ) -> Result<Process<'p>, ResticError> {
        let mut restic = Command::new("restic");
        // The environment keeps a password in the address out of the process list.
        restic.envs(self.settings.repository.iter().map(|address| ("RESTIC_REPOSITORY", address)));
        restic.envs(self.settings.repository_file.iter().map(|path| ("RESTIC_REPOSITORY_FILE", path)));
        restic.envs(self.settings.password_file.iter().map(|path| ("RESTIC_PASSWORD_FILE", path)));
        restic.envs(self.settings.cache_dir.iter().map(|path| ("RESTIC_CACHE_DIR", path)));
        restic.args(self.settings.extra_options.iter().map(|option| format!("--option={option}")));
        restic.args(self.can_wait_for_locks.then(|| format!("--retry-lock={LOCK_TIMEOUT}")));
        restic.arg(command).args(arguments);
        Process::spawn(command, restic, stream, progress)
    }

    fn run(&self, command: &'static str, arguments: &[String], progress: &Progress) -> Result<Vec<u8>, OperationError> {
        self.spawn(command, arguments, Stream::Output, progress)?.output()
    }

    /// Runs a command that prints a JSON list. Also returns whether it printed a warning.
    fn query<T: DeserializeOwned>(
        &self,
        command: &'static str,
        arguments: &[String],
        progress: &Progress,
    ) -> Result<(Vec<T>, bool), OperationError> {
        let mut restic =
            self.spawn(command, &[&["--json".to_owned()], arguments].concat(), Stream::Output, progress)?;
        let parsed = serde_json::from_slice::<Option<_>>(&restic.output()?);
        Ok((
            parsed.map_err(|source| ResticError::Output { command, source })?.unwrap_or_default(),
            restic.has_complained(),
        ))
    }

    /// Returns the argument that selects this instance's snapshots.
    fn own_tags(&self) -> String {
        format!("--tag=blixard,instance={}", self.instance)
    }

    /// Returns an entry for each snapshot that restic skips because it cannot load it. Any of them may be the latest
    /// backup of any instance.
    fn unreadable(&self, progress: &Progress) -> Result<Vec<Entry>, OperationError> {
        let ids = self.run("list", &["snapshots", NO_LOCK].map(str::to_owned), progress)?;
        let (loaded, _) = self.query::<Snapshot>("snapshots", &[NO_LOCK.to_owned()], progress)?;
        let loaded: BTreeSet<_> = loaded.into_iter().map(|snapshot| snapshot.id).collect();
        let entry = |id| Entry {
            name: format!("snapshot-{id:.8}"),
            sequence: 0,
            metadata: Err("restic cannot load it".to_owned()),
        };
        Ok(String::from_utf8_lossy(&ids).lines().filter(|id| !loaded.contains(*id)).map(entry).collect())
    }

    /// Returns the ids of the snapshots that the user's own policy keeps.
    fn kept_by_policy(&self, progress: &Progress) -> Result<BTreeSet<String>, OperationError> {
        if self.settings.prune_opts.is_empty() {
            return Ok(BTreeSet::new());
        }
        let arguments = [&self.settings.prune_opts[..], &["--dry-run".to_owned(), self.own_tags()]].concat();
        let (policies, _) = self.query::<Policy>("forget", &arguments, progress)?;
        Ok(policies.into_iter().flat_map(|policy| policy.keep.unwrap_or_default()).map(|kept| kept.id).collect())
    }
}

impl Store for Repository<'_> {
    fn local_path(&self) -> Option<&Path> {
        self.local_path.as_deref()
    }

    fn location_of(&self, _: &str) -> String {
        // Any other address may contain a password.
        self.local_path.as_ref().map_or("the restic repository".to_owned(), |path| path.display().to_string())
    }

    fn catalog(&self, progress: &Progress) -> Result<Catalog, OperationError> {
        let (snapshots, has_complained) = self.query("snapshots", &[NO_LOCK.to_owned(), self.own_tags()], progress)?;
        let (mut groups, mut entries) =
            (group(snapshots), if has_complained { self.unreadable(progress)? } else { Vec::new() });
        // The missing part of an incomplete backup may be unreadable, so it must not be taken for a leftover.
        groups.retain(|group| group.is_complete() || entries.is_empty());
        let complete = groups.iter().filter(|group| group.is_complete());
        entries.extend(complete.map(|group| Entry::new(group.name.clone(), group.metadata.clone())));
        self.groups.replace(groups);
        Ok(Catalog::new(self.location_of(""), format!("backup of {}", self.instance), entries))
    }

    fn open_for_writing(&mut self, progress: &Progress) -> Result<Catalog, OperationError> {
        // This removes only the locks of processes that have died. Both commands mostly derive the key, so they overlap.
        let mut unlock = self.spawn("unlock", &[], Stream::Output, progress)?;
        match self.catalog(progress) {
            Ok(catalog) => unlock.output().map(|_| catalog),
            // Older versions of restic have no exit status for a missing repository, but none initialises one twice.
            Err(OperationError::Restic(listing)) if self.settings.initialize => match self.run("init", &[], progress) {
                Err(OperationError::Restic(init)) => {
                    Err(ResticError::Unusable { listing: listing.to_string(), init: init.to_string() }.into())
                }
                initialized => initialized.and_then(|_| self.catalog(progress)),
            },
            Err(error) => Err(error),
        }
    }

    /// The size of a deduplicated copy is not known in advance.
    fn ensure_space(&self, _: &[&File]) -> Result<(), OperationError> {
        Ok(())
    }

    fn write(
        &mut self,
        name: &str,
        metadata: BackupMetadata,
        capture: &mut Capture<'_>,
        progress: &Progress,
    ) -> Result<BackupMetadata, OperationError> {
        let encoded = BASE64URL_NOPAD.encode(&serde_json::to_vec(&metadata).expect("metadata has only string keys"));
        let tags = format!("{},backup={name},metadata={encoded}", self.own_tags());
        progress.begin(Step::Copying, metadata.total_bytes());
        for (image, left) in metadata.images.keys().zip((0..metadata.images.len()).rev()) {
            // `--force` skips the search for a parent snapshot, which is of no use for a stream.
            let own = [
                "--stdin",
                "--quiet",
                "--force",
                &format!("--stdin-filename={image}"),
                &format!("--host={}", self.node),
                &tags,
            ];
            let arguments = [&self.settings.extra_backup_args[..], &own.map(str::to_owned)].concat();
            let mut restic = self.spawn("backup", &arguments, Stream::Input, progress)?;
            let sent = send(&mut *capture.disk(image)?, &mut restic, progress);
            progress.check()?;
            match sent {
                Err(CopyError::Write(error)) => return Err(restic.abort(&error).into()),
                sent => sent.map_err(OperationError::copying(image))?,
            }
            // The end of the last input completes the backup.
            if left == 0 {
                capture.finish()?;
            }
            restic.wait()?;
        }
        Ok(metadata)
    }

    fn verifies_writes(&self) -> bool {
        false
    }

    fn space_needed(&self, backup: Backup<'_>, _: &Path) -> u64 {
        backup.metadata.allocated_bytes.unwrap_or_else(|| backup.metadata.total_bytes())
    }

    fn read(
        &self,
        backup: Backup<'_>,
        image: &str,
        target: Option<&File>,
        progress: &Progress,
    ) -> Result<Option<Checksum>, OperationError> {
        let damaged = |reason: String| OperationError::Damaged {
            name: backup.name.to_owned(),
            reason: format!("{} {reason}", image.escape_debug()),
        };
        let find = |group: &Group| group.snapshots.get(image).filter(|_| group.metadata == *backup.metadata).cloned();
        let id = self.groups.borrow().iter().find_map(find).ok_or_else(|| damaged("has no snapshot".to_owned()))?;
        // A verification must find what would stop a restore on another host, which has no cache.
        let arguments = [NO_LOCK.to_owned(), format!("--no-cache={}", target.is_none()), id, format!("/{image}")];
        let mut restic = self.spawn("dump", &arguments, Stream::Output, progress)?;
        let copied = copy_stream(&mut restic, target, progress);
        progress.check()?;
        let ((checksum, bytes), noted) =
            (copied.map_err(OperationError::copying(image))?, backup.metadata.images[image]);
        match restic.wait() {
            // An unreachable repository is not damaged.
            Err(OperationError::Restic(error)) => {
                self.catalog(progress).and(Err(damaged(format!("cannot be read: {error}"))))
            }
            Ok(()) if bytes != noted => Err(damaged(format!("has {bytes} bytes, expected {noted}"))),
            waited => waited.map(|()| Some(checksum)),
        }
    }

    fn remove(&mut self, names: &[String], progress: &Progress) -> Result<(), OperationError> {
        let kept = if names.is_empty() { BTreeSet::new() } else { self.kept_by_policy(progress)? };
        let is_surplus = |group: &&Group| {
            // An incomplete backup of this host was killed, because only one runs at a time.
            let is_leftover = !group.is_complete() && group.metadata.node == self.node;
            let is_named = group.is_complete() && names.contains(&group.name);
            is_leftover || is_named && !group.snapshots.values().any(|id| kept.contains(id))
        };
        let groups = self.groups.borrow();
        let ids: Vec<_> =
            groups.iter().filter(is_surplus).flat_map(|group| group.snapshots.values().cloned()).collect();
        if ids.is_empty() {
            return Ok(());
        }
        self.run("forget", &[&["--prune".to_owned(), "--quiet".to_owned()], &ids[..]].concat(), progress).map(drop)
    }
}

/// Writes all of a disk to restic.
fn send(disk: &mut dyn Disk, restic: &mut Process<'_>, progress: &Progress) -> Result<(), CopyError> {
    let (bytes, mut buffer) = (disk.bytes(), vec![0; CHUNK_BYTES]);
    for at in (0..bytes).step_by(CHUNK_BYTES) {
        let chunk = &mut buffer[..usize::try_from(bytes - at).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES)];
        disk.read(at, chunk).map_err(CopyError::Read)?;
        restic.write_all(chunk).map_err(CopyError::Write)?;
        progress.advance(chunk.len() as u64)?;
    }
    Ok(())
}

/// Groups snapshots into backups. A snapshot without valid tags is not ours, and is ignored.
fn group(snapshots: Vec<Snapshot>) -> Vec<Group> {
    let mut groups = BTreeMap::new();
    for Snapshot { id, paths, tags } in snapshots {
        let tag = |prefix: &str| tags.iter().find_map(|tag| tag.strip_prefix(prefix));
        let (Some(name), Some(encoded), [path]) =
            (tag("backup=").filter(|name| is_timestamp(name)), tag("metadata="), &paths[..])
        else {
            continue;
        };
        let decoded = BASE64URL_NOPAD.decode(encoded.as_bytes()).unwrap_or_default();
        let Ok(metadata) = BackupMetadata::parse(&decoded) else { continue };
        let new = || Group { name: name.to_owned(), metadata, snapshots: BTreeMap::new() };
        groups
            .entry(encoded.to_owned())
            .or_insert_with(new)
            .snapshots
            .insert(path.trim_start_matches('/').to_owned(), id);
    }
    groups.into_values().collect()
}

/// Parses the major and minor version from the output of `restic version`.
fn parse_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.split(' ').nth(1)?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_found_in_restics_output() {
        assert_eq!(parse_version("restic 0.18.1 compiled with go1.25 on linux/amd64"), Some((0, 18)));
        assert_eq!(parse_version(""), None);
    }
}
