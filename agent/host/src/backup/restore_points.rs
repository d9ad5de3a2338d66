//! Restore points: the snapshots that a host takes by itself, each hour and before an update.
//!
//! The invariants are:
//!
//! 1. A point uses only space that nothing else needs; see [`room`].
//! 2. A default point pauses its guest only to clone the images, and never freezes it.
//! 3. The default points of an instance on a host take at most twice its data, once the latest is complete.
//! 4. Only [`retention`] and [`room`] remove a point, and neither removes a snapshot that a user has taken.

pub mod retention;
pub mod room;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;

use blixard_model::manifest::{RestorePointPolicy, RestorePoints};
use serde::{Deserialize, Serialize};

use super::capture::CapturePurpose;
use super::catalog::{Backup, Catalog, RestorePointRecord};
use super::error::OperationError;
use super::guest::RunState;
use super::operation::{Made, Operation, allocated_bytes};
use super::snapshots::{BEFORE_STOP_PREFIX, BEFORE_UPDATE_PREFIX};
use super::targets::BackupStore as _;
use super::targets::directory::DirectoryStore;
use crate::files::space::ensure_free;
use crate::volumes::checksum::Checksum;

/// The most data that get points by default if their images cannot be cloned. The first point reads and stores all of it.
const MAX_DEFAULT_GIB: u64 = 32;
const SCHEDULED_PREFIX: &str = "hourly-";

/// Why a point is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PointOccasion {
    Schedule,
    /// The guest is about to stop for an update. This point is the base of the next, which replaces it.
    BeforeStop,
    BeforeUpdate,
}

#[derive(Clone, Copy, Debug)]
pub struct PointRequest {
    pub occasion: PointOccasion,
    pub policy: RestorePointPolicy,
    /// The space that must stay free; see [`room::floor_bytes`].
    pub floor_bytes: u64,
}

/// Why an instance lacks a point that it should have.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum MissingPoint {
    #[error(
        "it has more than {MAX_DEFAULT_GIB} GiB of data, on a file system without reflinks\n\
         hint: set the VM's restorePoints to true or to false"
    )]
    TooLarge,
    #[error(
        "the guest would be paused while its data are read, because it has no control socket or no raw images\n\
         hint: set the VM's restorePoints to true or to false"
    )]
    WouldPause,
    #[error(
        "cloning its images has paused the guest for more than a second, so it gets only one point a day\n\
         hint: set the VM's restorePoints to true or to false"
    )]
    LongPause,
    #[error(
        "the disk has no space left that is not reserved\nhint: free some space, or set the VM's restorePoints to false"
    )]
    NoRoom,
    #[error(
        "its points would take more than twice its data, because most of those have changed within a day\n\
         hint: set the VM's restorePoints to true, which lifts that limit"
    )]
    TooMuchChange,
    #[error(
        "the point before its update would have delayed that update\n\
         hint: set the VM's snapshotBeforeUpdate to make updates wait"
    )]
    TooSlow,
    #[error("{0}")]
    Failed(String),
}

impl Operation<'_> {
    /// Takes a restore point. Returns `None` if none is needed.
    ///
    /// # Errors
    /// `MissingPoint` if the point is not worth its cost, or any error of a snapshot.
    pub fn take_restore_point(&self, request: PointRequest) -> Result<Option<Made>, OperationError> {
        let Some(kept) = request.policy.kept() else { return Ok(None) };
        let images = self.open_volumes()?;
        let data_bytes = allocated_bytes(&images);
        if images.is_empty() || !self.is_worth_taking(request, data_bytes)? {
            return Ok(None);
        }

        // The stamp is read before the capture, so that a write in between counts as a change the next time.
        let record = RestorePointRecord { kept, images_stamp: stamp_of(&images) };
        if request.occasion == PointOccasion::Schedule
            && !self.is_due(&self.snapshots().catalog(self.progress)?, &record)
        {
            return Ok(None);
        }

        // The size of a point shows only while it is written, so the older ones give way in two steps.
        let is_spared = |point: Backup<'_>| retention::is_recent_update(point, self.now);
        let mut steps = [data_bytes / 8, data_bytes].into_iter();
        loop {
            match self.add_restore_point(request, &record) {
                Err(error) if error.lacks_room() => {}
                made => return made.map(Some),
            }
            let frees = |bytes| room::make_room(self.volumes, request.floor_bytes.saturating_add(bytes), is_spared);
            if !steps.any(frees) {
                return Err(MissingPoint::NoRoom.into());
            }
        }
    }

    /// Returns false if the point would be of no use, and an error if it would cost more than its policy allows.
    fn is_worth_taking(&self, request: PointRequest, data_bytes: u64) -> Result<bool, OperationError> {
        let is_copy = self.restore_point_store(request).is_incremental(self.encoding);
        let state = self.guest.state();
        let would_pause = is_copy && state != RunState::Stopped && !self.is_captured_without_pause()?;

        let is_useful = match request.occasion {
            PointOccasion::BeforeStop => is_copy && state != RunState::Stopped && !would_pause,
            // Whoever has paused the guest could not resume it during the copy.
            PointOccasion::Schedule => state != RunState::Paused,
            PointOccasion::BeforeUpdate => true,
        };
        if is_useful && request.policy == RestorePointPolicy::Default {
            if is_copy && data_bytes > MAX_DEFAULT_GIB << 30 {
                return Err(MissingPoint::TooLarge.into());
            }
            if would_pause {
                return Err(MissingPoint::WouldPause.into());
            }
            if request.occasion == PointOccasion::Schedule
                && state != RunState::Stopped
                && retention::has_paused_too_long(&self.snapshots().catalog(self.progress)?, self.now)
            {
                return Err(MissingPoint::LongPause.into());
            }
        }
        Ok(is_useful)
    }

    /// Returns whether the schedule needs a point with this `record`.
    fn is_due(&self, catalog: &Catalog, record: &RestorePointRecord) -> bool {
        let Some(latest) = catalog.backups().rfind(|point| point.metadata.is_scheduled_point()) else { return true };
        let is_same_day = retention::day_of(latest.metadata.created_at) == retention::day_of(self.now);
        let is_daily_only = matches!(record.kept, RestorePoints { hourly: 0, .. });
        latest.metadata.restore_point.as_ref() != Some(record) && !(is_daily_only && is_same_day)
    }

    fn restore_point_store(&self, request: PointRequest) -> DirectoryStore {
        DirectoryStore::restore_points(self.volumes, self.instance, request.floor_bytes)
    }

    /// Adds the point, and removes those that it replaces or displaces.
    fn add_restore_point(&self, request: PointRequest, record: &RestorePointRecord) -> Result<Made, OperationError> {
        let mut store = self.restore_point_store(request);
        let before = store.open_for_writing(self.progress)?;
        ensure_free(self.volumes.root(), request.floor_bytes)?;

        let prefix = match request.occasion {
            PointOccasion::Schedule => SCHEDULED_PREFIX,
            PointOccasion::BeforeStop => BEFORE_STOP_PREFIX,
            PointOccasion::BeforeUpdate => BEFORE_UPDATE_PREFIX,
        };
        let name = before.free_name(self.now, prefix);
        let made = self.add_snapshot(&mut store, &before, &name, CapturePurpose::RestorePoint, |metadata| {
            metadata.restore_point = Some(record.clone());
            metadata.before_stop = request.occasion == PointOccasion::BeforeStop;
            metadata.before_update = request.occasion == PointOccasion::BeforeUpdate;
        })?;

        let thinned = self.thin_out(&mut store, &made, request.policy);
        self.index_own_snapshots();
        if thinned?.contains(&name) { Err(MissingPoint::TooMuchChange.into()) } else { Ok(made) }
    }

    /// Removes the points that are surplus after `made`. Returns those that only the limit on their space has removed.
    fn thin_out(
        &self,
        store: &mut DirectoryStore,
        made: &Made,
        policy: RestorePointPolicy,
    ) -> Result<Vec<String>, OperationError> {
        self.remove_replaced_bases(store, made)?;
        let catalog = store.catalog(self.progress)?;
        store.remove_unless_in_use(&catalog, &retention::beyond_count(&catalog))?;
        if policy != RestorePointPolicy::Default {
            return Ok(Vec::new());
        }

        let catalog = store.catalog(self.progress)?;
        let ranked = retention::by_value(&catalog, self.now);
        let excess = retention::beyond_size(&ranked, &store.exclusive_bytes(&catalog, &ranked));
        let oversized = retention::to_remove_for_size(&catalog, excess, self.now);
        store.remove_unless_in_use(&catalog, &oversized)?;
        Ok(oversized.iter().map(|point| point.name.to_owned()).collect())
    }

    /// Removes the oldest point if it has expired. `is_continued` says whether this host still takes new ones.
    ///
    /// # Errors
    /// Another job is writing a snapshot, or the point cannot be removed.
    pub fn expire_restore_point(&self, is_continued: bool) -> Result<(), OperationError> {
        let mut store = self.snapshots();
        let catalog = store.open_for_writing(self.progress)?;
        if let Some(expired) = retention::beyond_age(&catalog, self.now, is_continued) {
            store.remove_unless_in_use(&catalog, &[expired])?;
            self.index_own_snapshots();
        }
        Ok(())
    }
}

/// Returns a text that changes whenever one of the images does.
fn stamp_of(images: &BTreeMap<String, File>) -> String {
    let mut facts = String::new();
    for (image, file) in images {
        let change = file.metadata().ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
        _ = write!(facts, "{image}{change:?}");
    }
    Checksum::of(facts.as_bytes()).to_string()
}
