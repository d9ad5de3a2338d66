//! The backups of one instance in one target, their order, and which of them to restore.
//!
//! Both depend only on volume ids and sequence numbers. Names and times are for people. A backup whose metadata is
//! unreadable is never removed, and matters to a restore only if it may be the latest.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::author::Release;
use blixard_model::manifest::RestorePoints;
use blixard_model::types::{ClusterId, Generation, InstanceId, NodeName, StorePath, Timestamp};
use serde::{Deserialize, Serialize};

use crate::volumes::checksum::Checksum;
use crate::volumes::note::VolumeId;

/// Maximum number of names that an error lists.
const MAX_LISTED: usize = 20;
/// An extra image in the stored metadata of an incremental backup. Releases that know only full copies quote it as an
/// invalid name, and so neither restore nor remove the backup.
const INCREMENTAL_GUARD: &str = "./an incremental backup: keep it, and upgrade Blixard to read it";
/// The same for a compressed backup, and the releases that know only raw pieces.
const COMPRESSED_GUARD: &str = "./a compressed backup: keep it, and upgrade Blixard to read it";

/// The description of a backup or snapshot. Releases up to feature level 6 wrote only the first three fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupMetadata {
    pub instance: InstanceId,
    pub node: NodeName,
    /// The size in bytes of each image, by name.
    pub images: BTreeMap<String, u64>,
    #[serde(default)]
    pub sequence: u64,
    #[serde(default)]
    pub created_at: Timestamp,
    #[serde(default)]
    pub ids: BTreeMap<String, VolumeId>,
    /// Absent for an image in restic, which has its own checksums, and for a reflink.
    #[serde(default)]
    pub checksums: BTreeMap<String, Checksum>,
    /// The disk space that the volumes used on their host.
    #[serde(default)]
    pub allocated_bytes: Option<u64>,
    /// The runner that last used the volumes.
    #[serde(default)]
    pub runner: Option<StorePath>,
    /// Whether this is a snapshot that was taken automatically before an update.
    #[serde(default)]
    pub before_update: bool,
    /// Whether this is a snapshot of a running guest that only serves as the base for the one before its update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_stop: bool,
    /// The cluster that made a backup; see [`super::lineage`]. Absent for a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// For a snapshot, the generation of the volumes. It grows with each move, and so orders the snapshots of all hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// Present if each image is a directory of pieces, which other backups may share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incremental: Option<Incremental>,
    /// Why each volume that was not excluded is not among `images`. A backup with any has failed, and is partial.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lacking: BTreeMap<String, String>,
    /// For a backup, whether a schedule has made it. Release 0.5.0 has not recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled: Option<bool>,
    /// Present for a snapshot that nobody has asked for; see [`super::restore_points`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_point: Option<RestorePointRecord>,
    /// For a snapshot of plain files, how long it has paused its guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_ms: Option<u64>,
    /// For a snapshot of `snapshotBeforeUpdate`, the runner that a rollback of that update returns to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback_runner: Option<StorePath>,
    /// The release of `runner`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<RecordedRelease>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestorePointRecord {
    /// The VM's setting at that time.
    pub kept: RestorePoints,
    /// Stays the same as long as nothing writes to the images.
    pub images_stamp: String,
}

/// The release that has written the data, as far as the cluster knew it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecordedRelease {
    pub origin: Option<Release>,
    /// The VM as a manifest declares it, which only a snapshot has. It is not parsed here, so that a field of a later
    /// release leaves the rest of the metadata readable.
    pub spec: Option<serde_json::Value>,
}

/// How an incremental backup was made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incremental {
    /// The id of the bitmap that records later changes; see [`super::capture::bitmaps`].
    pub bitmap: String,
    /// What was read from the volumes.
    pub read_bytes: u64,
    /// The size of the new files.
    pub stored_bytes: u64,
    /// Whether the shared pieces were read back too.
    pub verified: bool,
    /// Whether pieces may be compressed, or consist of a base and a patch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compressed: bool,
}

impl BackupMetadata {
    /// Returns the id of an image. Backups without ids count as one volume for each host and image name.
    pub fn id_of(&self, image: &str) -> VolumeId {
        self.ids.get(image).cloned().unwrap_or_else(|| VolumeId::legacy(&self.node, image))
    }

    pub fn volume_ids(&self) -> BTreeSet<VolumeId> {
        self.images.keys().map(|image| self.id_of(image)).filter(|id| !id.is_small_disk()).collect()
    }

    /// Returns whether this is a snapshot that no user or option has asked for. A command uses it only by its name or time.
    pub fn is_implicit(&self) -> bool {
        self.restore_point.is_some() || self.before_stop
    }

    pub fn is_scheduled_point(&self) -> bool {
        self.restore_point.is_some() && !self.before_update && !self.before_stop
    }

    /// Returns whether this is a snapshot that a host has taken by itself, with or without an option.
    pub fn is_automatic(&self) -> bool {
        self.is_implicit() || self.before_update
    }

    /// Returns the runners that a return to this snapshot's release may need.
    pub fn runners(&self) -> impl Iterator<Item = StorePath> {
        let spec = self.release.as_ref().and_then(|release| release.spec.as_ref());
        let declared = spec.and_then(|spec| spec["runners"][usize::from(self.instance.replica)].as_str()?.parse().ok());
        self.runner.clone().into_iter().chain(declared)
    }

    pub fn is_partial(&self) -> bool {
        !self.lacking.is_empty()
    }

    pub fn is_compressed(&self) -> bool {
        self.incremental.as_ref().is_some_and(|incremental| incremental.compressed)
    }

    /// Returns the image name that keeps earlier releases from using a backup which they cannot read.
    fn guard(&self) -> Option<&'static str> {
        Some(if self.incremental.as_ref()?.compressed { COMPRESSED_GUARD } else { INCREMENTAL_GUARD })
    }

    /// Lists the volumes that a partial backup lacks, each with the reason.
    pub fn describe_lacking(&self) -> String {
        let each =
            self.lacking.iter().map(|(image, reason)| format!("{image:?} ({})", reason.replace(char::is_control, " ")));
        each.take(MAX_LISTED).collect::<Vec<_>>().join(", ")
    }

    pub fn total_bytes(&self) -> u64 {
        self.images.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// Returns the contents of `backup.json`.
    pub fn to_json(&self) -> Vec<u8> {
        let mut stored = self.clone();
        if let Some(guard) = self.guard() {
            stored.images.insert(guard.to_owned(), 0);
        }
        serde_json::to_vec_pretty(&stored).expect("metadata has only string keys")
    }

    /// Parses metadata, which may come from a damaged or foreign disk.
    ///
    /// # Errors
    /// Returns what is wrong with it.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut metadata: Self = serde_json::from_slice(bytes).map_err(|_| "its metadata is unreadable".to_owned())?;
        if let Some(guard) = metadata.guard() {
            metadata.images.remove(guard);
        }
        let is_invalid = |image: &&String| image.is_empty() || image.starts_with('.') || image.contains(['/', '\0']);
        match metadata.images.keys().find(is_invalid) {
            Some(image) => Err(format!("it lists {image:?}, which is not a valid volume name")),
            None if metadata.images.is_empty() => Err("it lists no volumes".to_owned()),
            None => Ok(metadata),
        }
    }

    /// Returns whether restoring this backup instead of `other` would yield a different volume, not an older state.
    fn competes_with(&self, other: &Self) -> bool {
        let theirs = other.volume_ids();
        let is_replaced = |image: &String| {
            let id = self.id_of(image);
            other.images.contains_key(image) && !id.is_small_disk() && !theirs.contains(&id)
        };
        let is_other_cluster = self.cluster.zip(other.cluster).is_some_and(|(own, other)| own != other);
        is_other_cluster || self.volume_ids().is_disjoint(&theirs) || self.images.keys().any(is_replaced)
    }
}

/// A backup in a catalog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogEntry {
    pub name: String,
    /// 0 if the backup has none, or it is lost.
    pub sequence: u64,
    /// The error says why the metadata is unusable.
    pub metadata: Result<BackupMetadata, String>,
}

/// A backup whose metadata is readable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backup<'a> {
    pub name: &'a str,
    pub metadata: &'a BackupMetadata,
}

impl Backup<'_> {
    /// Returns whether the backup with this `sequence` number and `name` may be newer than this one.
    fn may_be_older_than(self, sequence: u64, name: &str) -> bool {
        // Without a sequence number, as after a downgrade, only the name suggests that a backup is newer.
        if sequence == 0 { name > self.name } else { sequence > self.metadata.sequence }
    }

    /// Returns this backup, followed by the `candidates` that a user could mean instead: the latest of each set of
    /// other volumes, or one that may be newer. The candidates are ordered oldest first.
    fn with_rivals(self, candidates: &[Self]) -> Vec<Self> {
        let mut rivals = vec![self];
        for backup in candidates.iter().rev() {
            let has_other_volumes = rivals.iter().all(|rival| backup.metadata.competes_with(rival.metadata));
            let may_be_newer = self.may_be_older_than(backup.metadata.sequence, backup.name);
            if has_other_volumes || (may_be_newer && rivals.len() == 1) {
                rivals.push(*backup);
            }
        }
        rivals
    }

    /// Returns the backup's name and host, and its cluster unless that is `own_cluster`.
    fn describe(self, own_cluster: Option<ClusterId>) -> String {
        let Self { name, metadata } = self;
        match metadata.other_cluster(own_cluster) {
            Some(other) => format!("{name} ({} of cluster {other:.8})", metadata.node),
            None => format!("{name} ({})", metadata.node),
        }
    }
}

impl CatalogEntry {
    /// Returns the metadata of a backup that lacks a volume.
    pub fn partial(&self) -> Option<&BackupMetadata> {
        self.metadata.as_ref().ok().filter(|metadata| metadata.is_partial())
    }

    pub fn new(name: String, metadata: BackupMetadata) -> Self {
        Self { name, sequence: metadata.sequence, metadata: Ok(metadata) }
    }

    /// # Errors
    /// Returns why the metadata is unusable.
    pub fn readable(&self) -> Result<Backup<'_>, &str> {
        Ok(Backup { name: &self.name, metadata: self.metadata.as_ref().map_err(String::as_str)? })
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    #[error("{location} has no {what}{}", available(.known))]
    NotFound { location: String, what: String, known: Vec<String> },
    #[error("{name} is damaged: {reason}\nhint: select an older one with --at{}", available(.others))]
    Damaged { name: String, reason: String, others: Vec<String> },
    #[error(
        "{location} has copies of different volumes, for example because the VM once started empty or runs in \
         several clusters; the latest of each: {}\nhint: select one with --at",
        .latest.join(", ")
    )]
    Ambiguous { location: String, latest: Vec<String> },
    #[error(
        "the latest backup, {name}, lacks {image:?}\nhint: select one with --at; {earlier} is the last with that volume, \
         and a restore of {name} after it brings the other volumes up to date"
    )]
    Partial { name: String, image: String, earlier: String },
}

fn available(names: &[String]) -> String {
    let newest = &names[names.len().saturating_sub(MAX_LISTED)..];
    if names.is_empty() { String::new() } else { format!("; available: {}", newest.join(", ")) }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// The target, as shown to users.
    pub location: String,
    /// What the entries are, such as "backup of db-0".
    what: String,
    /// Oldest first.
    entries: Vec<CatalogEntry>,
}

impl Catalog {
    pub fn new(location: String, what: String, mut entries: Vec<CatalogEntry>) -> Self {
        entries.sort_by(|one, other| (one.sequence, &one.name).cmp(&(other.sequence, &other.name)));
        Self { location, what, entries }
    }

    /// Returns all entries, oldest first.
    pub fn entries(&self) -> &[CatalogEntry] {
        &self.entries
    }

    pub fn get(&self, name: &str) -> Option<&CatalogEntry> {
        self.entries.iter().find(|entry| entry.name == name)
    }

    /// Returns the backups with readable metadata, oldest first.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = Backup<'_>> {
        self.entries.iter().filter_map(|entry| entry.readable().ok())
    }

    /// Returns the catalog of the backups for whose metadata `is_kept` is true.
    #[must_use]
    pub fn filtered(&self, is_kept: impl Fn(&BackupMetadata) -> bool) -> Self {
        let entries = self.entries.iter().filter(|entry| entry.metadata.as_ref().is_ok_and(&is_kept));
        Self::new(self.location.clone(), self.what.clone(), entries.cloned().collect())
    }

    pub fn last_sequence(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.sequence)
    }

    /// Returns an unused name for a backup made at `at`.
    pub fn free_name(&self, at: Timestamp, prefix: &str) -> String {
        // Two backups may be made within one second.
        let mut names = (0..).map(|later| format!("{prefix}{}", name_of(Timestamp(at.0 + later * 1000))));
        names.find(|name| self.get(name).is_none()).expect("the sequence of names is infinite")
    }

    /// Returns the entry with this name.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn find(&self, name: &str) -> Result<&CatalogEntry, ChoiceError> {
        self.get(name).ok_or_else(|| self.not_found(format!("{} named {name:?}", self.what)))
    }

    /// Returns the error for a catalog without any entry.
    pub fn empty(&self) -> ChoiceError {
        self.not_found(self.what.clone())
    }

    fn not_found(&self, what: String) -> ChoiceError {
        ChoiceError::NotFound { location: self.location.clone(), what, known: self.names() }
    }

    fn names(&self) -> Vec<String> {
        self.backups().map(|backup| backup.name.to_owned()).collect()
    }

    fn readable<'a>(&self, entry: &'a CatalogEntry) -> Result<Backup<'a>, ChoiceError> {
        let damaged = |reason: &str| ChoiceError::Damaged {
            name: entry.name.clone(),
            reason: reason.to_owned(),
            others: self.names(),
        };
        entry.readable().map_err(damaged)
    }

    /// Returns the backup with this name, or without a name the latest, unless there is any doubt which is meant. Backups
    /// of volumes that an operator has `replaced` by a restore are not meant, nor are those of a copy outside `cluster`.
    ///
    /// # Errors
    /// `NotFound`, `Damaged`, `Ambiguous`, `Partial`.
    pub fn choose(
        &self,
        name: Option<&str>,
        replaced: &BTreeSet<VolumeId>,
        cluster: Option<ClusterId>,
    ) -> Result<Backup<'_>, ChoiceError> {
        if let Some(name) = name {
            return self.readable(self.find(name)?);
        }

        // Backups of replaced volumes are candidates only if there are no others.
        let mut candidates = self.without_other_lineages(cluster);
        let is_in_use = |backup: &Backup<'_>| backup.metadata.volume_ids().is_disjoint(replaced);
        if candidates.iter().any(is_in_use) {
            candidates.retain(is_in_use);
        }
        let Some(latest) = candidates.last().copied() else {
            return self.readable(self.entries.last().ok_or_else(|| self.empty())?);
        };

        // An unreadable entry that may be newer is an error, because a restore must not silently use older data.
        for entry in &self.entries {
            if latest.may_be_older_than(entry.sequence, &entry.name) {
                self.readable(entry)?;
            }
        }

        let rivals = latest.with_rivals(&candidates);
        if rivals.len() > 1 {
            let described = rivals.iter().take(MAX_LISTED).map(|rival| rival.describe(cluster)).collect();
            return Err(ChoiceError::Ambiguous { location: self.location.clone(), latest: described });
        }

        // The volume would start empty, or be out of step with the others, although the target has its data.
        for image in latest.metadata.lacking.keys() {
            if let Some(earlier) = candidates.iter().rfind(|backup| backup.metadata.images.contains_key(image)) {
                let name = latest.name.to_owned();
                return Err(ChoiceError::Partial { name, image: image.clone(), earlier: earlier.name.to_owned() });
            }
        }
        Ok(latest)
    }

    /// Returns the latest backup if [`Self::choose`] has passed over it for `chosen`, because its volumes were replaced.
    pub fn passed_over(&self, chosen: Backup<'_>, cluster: Option<ClusterId>) -> Option<Backup<'_>> {
        self.without_other_lineages(cluster).pop().filter(|latest| latest.name != chosen.name)
    }
}

/// Returns a timestamp that is a valid name on every file system.
fn name_of(at: Timestamp) -> String {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or_default();
    let Ok(time) = jiff::Timestamp::from_second(seconds) else { return name_of(Timestamp(at.0 % (1 << 40))) };
    time.strftime("%Y-%m-%dT%H-%M-%SZ").to_string()
}

/// Returns whether `name` has the format of a backup's name.
pub fn is_timestamp(name: &str) -> bool {
    let pattern = "0000-00-00T00-00-00Z";
    let fits = |(is, like): (char, char)| if like == '0' { is.is_ascii_digit() } else { is == like };
    name.len() == pattern.len() && name.chars().zip(pattern.chars()).all(fits)
}

#[cfg(test)]
mod tests;
