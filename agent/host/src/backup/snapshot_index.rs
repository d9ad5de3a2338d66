//! The snapshots of an instance on all hosts, in one order.
//!
//! A snapshot stays on the host that took it, where it may share its blocks. Each host lists its own. The note of the
//! volumes, which moves with them, has an index of all, and so knows those of a host that cannot be reached.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;

use blixard_model::types::{InstanceId, NodeName, Timestamp};
use serde::{Deserialize, Serialize};

use super::catalog::{BackupMetadata, CatalogEntry};
use super::error::OperationError;
use super::targets::BackupStore as _;
use super::targets::directory::{DirectoryStore, is_snapshot_name};
use crate::volumes::VolumeDir;
use crate::volumes::note::{IndexEntry, Note};
use crate::volumes::progress::VolumeProgress;

/// What one host knows of an instance's snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostListing {
    own: Vec<OwnSnapshot>,
    index: Vec<IndexEntry>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct OwnSnapshot {
    name: String,
    sequence: u64,
    /// The text of `backup.json`, or why the snapshot is damaged. The receiver parses it like a file.
    metadata: Result<String, String>,
    /// Damage that shows without reading the images.
    damage: Option<String>,
}

/// The listings of the hosts that have responded.
pub type Listings = BTreeMap<NodeName, HostListing>;

/// A snapshot on any host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Located {
    pub stored: IndexEntry,
    /// Its name and its sequence number are unique among all hosts.
    pub entry: CatalogEntry,
    pub damage: Option<String>,
    pub is_reachable: bool,
}

impl HostListing {
    /// Lists this host's snapshots of an instance.
    ///
    /// # Errors
    /// Their directory cannot be read.
    pub fn read(volumes: &VolumeDir, instance: &InstanceId) -> Result<Self, OperationError> {
        let store = DirectoryStore::snapshots(volumes, instance);
        let describe = |entry: &CatalogEntry| OwnSnapshot {
            name: entry.name.clone(),
            sequence: entry.sequence,
            metadata: entry.metadata.clone().map(|known| serde_json::to_string(&known).expect("its keys are strings")),
            // Listing the pieces of 100 large snapshots would take a minute. A rollback checks those of its own.
            damage: match entry.readable() {
                Ok(snapshot) if snapshot.metadata.incremental.is_none() => store.evident_damage(snapshot),
                _ => None,
            },
        };
        let own = store.catalog(&VolumeProgress::default())?.entries().iter().map(describe).collect();
        let note = volumes.read_note(&instance.to_string()).or_else(|| note_of_copy(volumes, instance));
        Ok(Self { own, index: note.unwrap_or_default().snapshots })
    }

    /// Returns the hosts on which the index places snapshots.
    pub fn indexed_hosts(&self) -> impl Iterator<Item = &NodeName> {
        self.index.iter().map(|stored| &stored.host)
    }

    /// Drops an index that may be outdated.
    pub fn forget_index(&mut self) {
        self.index.clear();
    }

    fn located(&self, host: &NodeName) -> Vec<Located> {
        let locate = |own: &OwnSnapshot| {
            let metadata = own.metadata.clone().and_then(|text| BackupMetadata::parse(text.as_bytes()));
            let stored = IndexEntry {
                host: host.clone(),
                name: own.name.clone(),
                sequence: own.sequence,
                generation: metadata.as_ref().ok().and_then(|metadata| metadata.generation),
                created_at: metadata.as_ref().map_or_default(|metadata| metadata.created_at),
                updated_from: metadata
                    .iter()
                    .filter(|known| known.before_update)
                    .find_map(|known| known.runner.clone()),
                is_implicit: metadata.as_ref().is_ok_and(BackupMetadata::is_implicit),
            };
            let entry = CatalogEntry { name: own.name.clone(), sequence: own.sequence, metadata };
            Located { stored, entry, damage: own.damage.clone(), is_reachable: true }
        };
        self.own.iter().filter(|own| is_snapshot_name(&own.name)).map(locate).collect()
    }
}

/// Returns the primary's note, as this host's standby copy has it.
fn note_of_copy(volumes: &VolumeDir, instance: &InstanceId) -> Option<Note> {
    #[derive(Deserialize)]
    struct CopyFile {
        note: Note,
    }
    let bytes = fs::read(volumes.standby_path(instance).join("copy.json")).ok()?;
    serde_json::from_slice::<CopyFile>(&bytes).ok().map(|file| file.note)
}

impl VolumeDir {
    /// Brings the index up to date with the snapshots of this host, which is `own`, and with the listings of others.
    pub fn index_snapshots(&self, instance: &InstanceId, own: &NodeName, listings: &Listings) {
        self.change_index(instance, |index| {
            // Another job may have taken a snapshot while the other hosts were asked.
            let Ok(current) = HostListing::read(self, instance) else { return };
            let listings = listings.iter().filter(|(host, _)| *host != own).chain([(own, &current)]);
            for (host, listing) in listings {
                index.retain(|stored| stored.host != *host);
                index.extend(listing.located(host).into_iter().map(|found| found.stored));
            }
            index.sort_by(|one, other| (&one.host, one.sequence).cmp(&(&other.host, other.sequence)));
        });
    }

    /// Removes a snapshot whose host has left the cluster from the index.
    pub fn forget_snapshot(&self, instance: &InstanceId, snapshot: &IndexEntry) {
        self.change_index(instance, |index| index.retain(|stored| stored != snapshot));
    }

    /// Returns whether this host has the volumes, and so the current index.
    pub fn has_index(&self, instance: &InstanceId) -> bool {
        let name = instance.to_string();
        self.read_note(&name).is_some() && self.path(&name).exists()
    }

    fn change_index(&self, instance: &InstanceId, change: impl FnOnce(&mut Vec<IndexEntry>)) {
        if self.has_index(instance) {
            // A full disk must not fail the operation. A plan warns of unreachable hosts without the index too.
            _ = self.update_note(&instance.to_string(), |note| change(&mut note.snapshots));
        }
    }
}

/// Returns the snapshots in the `listings`, and those that they place on the `unreachable` hosts, oldest first.
///
/// Release 0.1.0 has let hosts use one name twice. The older snapshot is then called `NAME@HOST`.
pub fn merge(listings: &Listings, unreachable: &BTreeSet<NodeName>) -> Vec<Located> {
    let mut queues: Vec<VecDeque<_>> = listings.iter().map(|(host, listing)| listing.located(host).into()).collect();
    queues.extend(unreachable.iter().map(|host| indexed_on(listings, host)));
    let mut merged = Vec::new();
    while let Some(queue) = queues.iter_mut().filter(|queue| !queue.is_empty()).min_by(|a, b| compare(a, b)) {
        merged.extend(queue.pop_front());
    }
    let mut sequence = 0;
    for found in &mut merged {
        sequence = found.entry.sequence.max(sequence + 1);
        found.entry.sequence = sequence;
        found.entry.metadata.iter_mut().for_each(|metadata| metadata.sequence = sequence);
    }
    let mut names = BTreeSet::new();
    for found in merged.iter_mut().rev().filter(|found| !names.insert(found.stored.name.clone())) {
        found.entry.name = format!("{}@{}", found.stored.name, found.stored.host);
    }
    merged
}

fn indexed_on(listings: &Listings, host: &NodeName) -> VecDeque<Located> {
    let known = listings.values().flat_map(|listing| &listing.index);
    let known = known.filter(|stored| stored.host == *host && is_snapshot_name(&stored.name));
    let by_position: BTreeMap<_, _> = known.map(|stored| ((stored.sequence, &stored.name), stored)).collect();
    let locate = |stored: &IndexEntry| Located {
        entry: CatalogEntry {
            name: stored.name.clone(),
            sequence: stored.sequence,
            metadata: Err(format!("{host} is unreachable")),
        },
        stored: stored.clone(),
        damage: None,
        is_reachable: false,
    };
    by_position.into_values().map(locate).collect()
}

/// Orders the next snapshots of two hosts. Clocks decide only for those without a generation.
///
/// One with unreadable metadata counts as late as it can be, so that a rollback does not pass over it.
fn compare(one: &VecDeque<Located>, other: &VecDeque<Located>) -> Ordering {
    let next = |queue: &VecDeque<Located>| {
        let known = queue.iter().map(|found| &found.stored).find(|stored| stored.created_at.0 > 0);
        known.map_or((None, Timestamp(u64::MAX)), |stored| (stored.generation, stored.created_at))
    };
    let (one_generation, one_time) = next(one);
    let (other_generation, other_time) = next(other);
    let by_generation = one_generation.zip(other_generation).map_or(Ordering::Equal, |(one, other)| one.cmp(&other));
    by_generation.then(one_time.cmp(&other_time))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a host with snapshots, each given by its name, its generation and its time.
    fn host(name: &str, snapshots: &[(&str, Option<u64>, u64)]) -> (NodeName, HostListing) {
        let own = (1..).zip(snapshots).map(|(sequence, (snapshot, generation, at))| {
            let metadata = json!({
                "instance": "db-0", "node": name, "images": { "data.img": 1 },
                "sequence": sequence, "generation": generation, "created_at": at,
            });
            OwnSnapshot { name: (*snapshot).to_owned(), sequence, metadata: Ok(metadata.to_string()), damage: None }
        });
        (name.parse().unwrap(), HostListing { own: own.collect(), index: Vec::new() })
    }

    fn names(merged: &[Located]) -> Vec<(&str, u64)> {
        merged.iter().map(|found| (found.entry.name.as_str(), found.entry.sequence)).collect()
    }

    #[test]
    fn snapshots_are_in_the_order_of_the_moves_whatever_the_clocks_say() {
        let alpha = host("alpha", &[("a", Some(1), 900), ("b", Some(1), 800), ("d", Some(5), 700)]);
        let beta = host("beta", &[("c", Some(3), 100)]);
        assert_eq!(names(&merge(&[alpha, beta].into(), &[].into())), [("a", 1), ("b", 2), ("c", 3), ("d", 4)]);
    }

    #[test]
    fn released_snapshots_are_in_the_order_of_their_times_and_get_distinct_names() {
        let listings = [host("alpha", &[("safe", None, 20)]), host("beta", &[("safe", None, 10)])].into();
        assert_eq!(names(&merge(&listings, &[].into())), [("safe@beta", 1), ("safe", 2)]);
    }

    #[test]
    fn the_index_counts_only_for_a_host_that_is_unreachable() {
        let (alpha, on_alpha) = host("alpha", &[("later", Some(2), 1)]);
        let (beta, mut on_beta) = host("beta", &[("earlier", Some(1), 1)]);
        on_beta.index = on_alpha.located(&alpha).into_iter().map(|found| found.stored).collect();
        let mut listings = Listings::from([(beta, on_beta)]);
        let merged = merge(&listings, &[alpha.clone()].into());
        assert_eq!((names(&merged), merged[1].is_reachable), (vec![("earlier", 1), ("later", 2)], false));
        listings.insert(alpha, HostListing::default());
        assert_eq!(names(&merge(&listings, &[].into())), [("earlier", 1)]);
    }

    #[test]
    fn an_unreadable_snapshot_may_be_the_latest() {
        let (beta, mut on_beta) = host("beta", &[("damaged", Some(2), 20)]);
        on_beta.own[0].metadata = Err("its metadata is missing".to_owned());
        let listings = [host("alpha", &[("older", Some(1), 10)]), (beta, on_beta)].into();
        assert_eq!(names(&merge(&listings, &[].into())), [("older", 1), ("damaged", 2)]);
    }

    #[test]
    fn a_listing_cannot_name_a_file_outside_its_snapshot() {
        let (alpha, mut listing) = host("alpha", &[("../escape", None, 0), ("odd", None, 0)]);
        listing.own[1].metadata = listing.own[1].metadata.clone().map(|text| text.replace("data.img", "../data.img"));
        let merged = merge(&[(alpha, listing)].into(), &[].into());
        assert_eq!((names(&merged), merged[0].entry.metadata.is_err()), (vec![("odd", 2)], true));
    }
}
