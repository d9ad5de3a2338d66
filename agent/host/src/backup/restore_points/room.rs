//! Drops restore points, oldest first, when something else needs their space.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use blixard_model::types::{InstanceId, Timestamp};
use blixard_sys::error_chain;

use super::retention::expendable;
use crate::backup::catalog::Backup;
use crate::backup::error::OperationError;
use crate::backup::targets::BackupStore as _;
use crate::backup::targets::directory::DirectoryStore;
use crate::files::space::{HOST_RESERVE_BYTES, Space};
use crate::volumes::VolumeDir;
use crate::volumes::progress::VolumeProgress;

/// The part of the disk and of its inodes that points leave free. They thus never cause or prolong `disk-space-low`.
const FREE_PERCENT: u64 = 15;

/// A point, and the space that its removal frees once the older points of its instance are gone.
struct Candidate {
    instance: InstanceId,
    name: String,
    /// Never later than that of the instance's next point, whatever the clock has done.
    created_at: Timestamp,
    bytes: u64,
}

/// Returns the space that points must leave free, given the part of the reservations that guests have yet to write.
pub fn floor_bytes(space: &Space, unwritten_bytes: u64) -> u64 {
    (space.bytes / 100 * FREE_PERCENT).max(unwritten_bytes.saturating_add(HOST_RESERVE_BYTES))
}

/// Drops points until `floor_bytes` are free, or none is left. Returns the instances that have lost any.
pub fn restore_floor(volumes: &VolumeDir, floor_bytes: u64) -> BTreeSet<InstanceId> {
    let Ok(space) = Space::of(volumes.root()) else { return BTreeSet::new() };
    let lacks_inodes = u128::from(space.free_inodes) * 100 < u128::from(space.inodes) * u128::from(FREE_PERCENT);
    // Without inodes, one point goes in each call.
    let lacking = floor_bytes.saturating_sub(space.free_bytes).max(lacks_inodes.into());
    if lacking == 0 || space.bytes == 0 {
        return BTreeSet::new();
    }
    drop_oldest(volumes, candidates(volumes, |_| false), lacking)
}

/// Drops points until `needed_bytes` are free, unless even all of them would not do. Returns whether it has dropped any.
pub(crate) fn make_room(volumes: &VolumeDir, needed_bytes: u64, is_spared: impl Fn(Backup<'_>) -> bool) -> bool {
    let lacking = Space::of(volumes.root()).map_or(0, |space| needed_bytes.saturating_sub(space.free_bytes));
    if lacking == 0 {
        return false;
    }
    let candidates = candidates(volumes, is_spared);
    let would_do = candidates.iter().map(|point| point.bytes).sum::<u64>() >= lacking;
    would_do && !drop_oldest(volumes, candidates, lacking).is_empty()
}

/// Like [`make_room`] for space that is needed in `directory`, which may be on another file system than the points.
pub(crate) fn make_room_in(
    directory: &Path,
    volumes: &VolumeDir,
    needed_bytes: u64,
    is_spared: impl Fn(Backup<'_>) -> bool,
) {
    let [needed_on, points_on] = [directory, volumes.root()].map(|path| Space::of(path).ok().map(|space| space.device));
    if needed_on == points_on {
        make_room(volumes, needed_bytes, is_spared);
    }
}

/// Returns the points of all instances on this host, oldest first.
fn candidates(volumes: &VolumeDir, is_spared: impl Fn(Backup<'_>) -> bool) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for instance in DirectoryStore::instances_with_snapshots(volumes).unwrap_or_default() {
        let store = DirectoryStore::snapshots(volumes, &instance);
        let Ok(catalog) = store.catalog(&VolumeProgress::default()) else { continue };
        let newest_first: Vec<_> = expendable(&catalog).into_iter().rev().filter(|point| !is_spared(*point)).collect();

        let mut created_at = Timestamp(u64::MAX);
        for (point, bytes) in newest_first.iter().zip(store.exclusive_bytes(&catalog, &newest_first)) {
            created_at = created_at.min(point.metadata.created_at);
            candidates.push(Candidate { instance: instance.clone(), name: point.name.to_owned(), created_at, bytes });
        }
    }

    candidates.sort_by_key(|point| Reverse(point.created_at));
    candidates.reverse();
    candidates
}

/// Removes the first `candidates` that free `lacking` bytes, and returns their instances.
///
/// The freed space is computed and not measured, because Btrfs and ZFS report it only some seconds later.
fn drop_oldest(volumes: &VolumeDir, candidates: Vec<Candidate>, mut lacking: u64) -> BTreeSet<InstanceId> {
    let mut losers = BTreeSet::new();
    for Candidate { instance, name, bytes, .. } in candidates {
        match remove(volumes, &instance, &name) {
            Ok(()) => tracing::info!(%instance, name, "dropped a restore point, because its space is needed"),
            Err(OperationError::TargetBusy(_) | OperationError::BeingRestored(_)) => continue,
            Err(error) => {
                tracing::warn!(%instance, name, error = error_chain(&error), "cannot drop a restore point");
                continue;
            }
        }
        losers.insert(instance);
        lacking = lacking.saturating_sub(bytes);
        if lacking == 0 {
            break;
        }
    }

    if !losers.is_empty() {
        // This makes Btrfs release the space. After a failure, that only takes longer.
        _ = File::open(volumes.root()).map(rustix::fs::syncfs);
    }
    losers
}

fn remove(volumes: &VolumeDir, instance: &InstanceId, name: &str) -> Result<(), OperationError> {
    let progress = VolumeProgress::default();
    let mut store = DirectoryStore::snapshots(volumes, instance);
    let catalog = store.open_for_writing(&progress)?;
    store.remove(catalog.get(name).as_slice(), &progress)
}
