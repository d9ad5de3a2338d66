//! Finds an instance's snapshots, and groups them into backups.
//!
//! The tags of a snapshot are `blixard`, `instance=NAME`, `cluster=ID`, `backup=NAME` and `metadata=BASE64`. A backup is
//! complete once each of its images has a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::{ClusterId, InstanceId};
use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;

use super::client::{NO_LOCK, ResticClient};
use crate::backup::catalog::{BackupMetadata, CatalogEntry, is_timestamp};
use crate::backup::error::OperationError;
use crate::volumes::progress::VolumeProgress;

/// The number of snapshot ids on one command line.
const MAX_IDS: usize = 1024;

#[derive(Deserialize)]
pub struct ResticSnapshot {
    pub id: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    /// From restic 0.17 on.
    summary: Option<Summary>,
}

#[derive(Deserialize)]
struct Summary {
    total_files_processed: u64,
}

impl ResticSnapshot {
    pub fn tag(&self, key: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
    }

    /// restic saves such a snapshot, with all its tags, if its input fails.
    fn is_empty(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| summary.total_files_processed == 0)
    }
}

#[derive(Default)]
pub struct Listing {
    pub snapshots: Vec<ResticSnapshot>,
    /// The snapshots that restic cannot load. Any of them may be the latest backup of any instance.
    pub unreadable: Vec<String>,
}

/// The snapshots of one backup.
pub struct Group {
    pub name: String,
    pub metadata: BackupMetadata,
    /// The snapshot of each image.
    pub images: BTreeMap<String, String>,
    /// Those, and any empty ones.
    pub ids: Vec<String>,
}

impl Group {
    pub fn is_complete(&self) -> bool {
        self.metadata.images.keys().all(|image| self.images.contains_key(image))
    }
}

/// Returns the argument that selects an instance's snapshots.
pub fn instance_tags(instance: &InstanceId) -> String {
    format!("--tag=blixard,instance={instance}")
}

/// Returns the argument that tags the snapshots of a new backup.
pub fn all_tags(name: &str, metadata: &BackupMetadata) -> String {
    let cluster = metadata.cluster.map_or_default(|cluster| format!(",cluster={cluster}"));
    let encoded = BASE64URL_NOPAD.encode(&serde_json::to_vec(metadata).expect("metadata has only string keys"));
    format!("{}{cluster},backup={name},metadata={encoded}", instance_tags(&metadata.instance))
}

/// Lists an instance's snapshots with these `options`.
pub fn list(
    client: &ResticClient<'_>,
    instance: &InstanceId,
    options: &[&str],
    progress: &VolumeProgress,
) -> Result<Listing, OperationError> {
    // Depending on its version, restic skips a snapshot that it cannot load, or fails.
    match client.query("snapshots", &[options, &[&instance_tags(instance)]].concat(), progress) {
        Ok(response) if !response.has_warnings => return Ok(Listing { snapshots: response.items, unreadable: vec![] }),
        Ok(_) => {}
        Err(OperationError::Restic(error)) if error.suggests_damage() => {}
        Err(error) => return Err(error),
    }
    let ids = client.ids("snapshots", progress)?;
    let mut listing = Listing::default();
    for ids in ids.iter().map(String::as_str).collect::<Vec<_>>().chunks(MAX_IDS) {
        load(client, ids, &mut listing, progress)?;
    }
    if !listing.unreadable.is_empty() {
        // Another host may have removed a snapshot in the meantime.
        let remaining = client.ids("snapshots", progress)?;
        listing.unreadable.retain(|id| remaining.contains(id));
    }
    let name = instance.to_string();
    listing.snapshots.retain(|snapshot| snapshot.tag("instance") == Some(&name));
    Ok(listing)
}

/// Adds the snapshots with these `ids` to the listing, and bisects them if restic fails on one.
fn load(
    client: &ResticClient<'_>,
    ids: &[&str],
    listing: &mut Listing,
    progress: &VolumeProgress,
) -> Result<(), OperationError> {
    let loaded = match client.query::<ResticSnapshot>("snapshots", &[&[NO_LOCK], ids].concat(), progress) {
        Ok(response) => response.items,
        Err(OperationError::Restic(error)) if error.suggests_damage() && ids.len() > 1 => {
            return ids.chunks(ids.len().div_ceil(2)).try_for_each(|half| load(client, half, listing, progress));
        }
        Err(OperationError::Restic(error)) if error.suggests_damage() => Vec::new(),
        Err(error) => return Err(error),
    };
    let found: BTreeSet<_> = loaded.iter().map(|snapshot| snapshot.id.as_str()).collect();
    listing.unreadable.extend(ids.iter().filter(|id| !found.contains(*id)).map(|id| (*id).to_owned()));
    listing.snapshots.extend(loaded);
    Ok(())
}

/// Groups snapshots into backups. A snapshot without valid tags is not ours, and is ignored.
pub fn group(snapshots: Vec<ResticSnapshot>) -> Vec<Group> {
    let mut groups = BTreeMap::new();
    for snapshot in snapshots {
        let Some(name) = snapshot.tag("backup").filter(|name| is_timestamp(name)) else { continue };
        let Some(encoded) = snapshot.tag("metadata") else { continue };
        let [path] = &snapshot.paths[..] else { continue };
        let decoded = BASE64URL_NOPAD.decode(encoded.as_bytes()).unwrap_or_default();
        let Ok(metadata) = BackupMetadata::parse(&decoded) else { continue };

        // All snapshots of one backup have the same metadata.
        let group = groups.entry(encoded.to_owned()).or_insert_with(|| Group {
            name: name.to_owned(),
            metadata,
            images: BTreeMap::new(),
            ids: Vec::new(),
        });
        if !snapshot.is_empty() {
            group.images.insert(path.trim_start_matches('/').to_owned(), snapshot.id.clone());
        }
        group.ids.push(snapshot.id);
    }
    groups.into_values().collect()
}

/// Returns the complete backups. Clusters on one schedule may choose the same name, which only the `own` one keeps.
pub fn entries(groups: &[Group], own: ClusterId) -> Vec<CatalogEntry> {
    let complete = || groups.iter().filter(|group| group.is_complete());
    let entry = |group: &Group| {
        let is_namesake = |other: &Group| other.name == group.name && other.metadata.cluster != group.metadata.cluster;
        let name = match group.metadata.cluster {
            Some(cluster) if cluster != own && complete().any(is_namesake) => format!("{}-{cluster:.8}", group.name),
            None if complete().any(|other| is_namesake(other) && other.metadata.cluster == Some(own)) => {
                format!("{}-other", group.name)
            }
            _ => group.name.clone(),
        };
        CatalogEntry::new(name, group.metadata.clone())
    };
    complete().map(entry).collect()
}
