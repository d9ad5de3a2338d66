//! Decides which restore points of an instance stay: by their number, their age and their size.
//!
//! Only the age depends on the present time, and it removes one point in each run of the schedule. A jump of the clock
//! therefore costs one point an hour, and never all of them.

use blixard_model::manifest::RestorePoints;
use blixard_model::types::Timestamp;

use crate::backup::catalog::{Backup, Catalog};
use crate::backup::snapshots::snapshot_for;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The number of points from before updates that an instance keeps. Each may keep a runner of some hundred MB.
const MAX_UPDATE_POINTS: usize = 50;
/// The longest pause of a guest that the default schedule repeats each hour.
const MAX_PAUSE_MS: u64 = 1000;
/// Smaller volumes count as this large, because a point also needs space for its metadata.
const MIN_DATA_BYTES: u64 = 8 << 20;

/// Returns the snapshots that the host may remove, oldest first.
///
/// Those of `snapshotBeforeUpdate` are among them, except for the latest and the one that a rollback then needed.
pub fn expendable(catalog: &Catalog) -> Vec<Backup<'_>> {
    let is_requested = |snapshot: &Backup<'_>| snapshot.metadata.before_update && !snapshot.metadata.is_implicit();
    let latest = catalog.backups().rfind(is_requested);
    let rollback_runner = latest.and_then(|latest| latest.metadata.rollback_runner.as_ref());
    let pinned = [latest, rollback_runner.and_then(|runner| snapshot_for(catalog, runner))];

    // Without that runner, a rollback may need any of them.
    let is_candidate =
        |snapshot: &Backup<'_>| snapshot.metadata.is_implicit() || is_requested(snapshot) && rollback_runner.is_some();
    catalog.backups().filter(is_candidate).filter(|snapshot| !pinned.contains(&Some(*snapshot))).collect()
}

/// Returns the numbers of points to keep. They are those of the latest point, so that they outlast the VM.
fn kept(points: &[Backup<'_>]) -> RestorePoints {
    points.iter().rev().find_map(|point| point.metadata.restore_point.as_ref()).map_or_default(|record| record.kept)
}

/// Returns the number of the day in UTC.
pub(in crate::backup) const fn day_of(at: Timestamp) -> u64 {
    at.0 / DAY_MS
}

/// Returns the first of `backups` on each of the last `days` days that have any. Both lists are oldest first.
pub(in crate::backup) fn daily<'c>(backups: &[Backup<'c>], days: usize) -> Vec<Backup<'c>> {
    let mut firsts = backups.to_vec();
    firsts.dedup_by_key(|backup| day_of(backup.metadata.created_at));
    firsts.split_off(firsts.len().saturating_sub(days))
}

/// Returns the points for which enough later ones of their kind exist.
pub(in crate::backup) fn beyond_count(catalog: &Catalog) -> Vec<Backup<'_>> {
    let points = expendable(catalog);
    let kept = kept(&points);
    let (mut scheduled, mut of_updates): (Vec<_>, Vec<_>) =
        points.into_iter().partition(|point| point.metadata.is_scheduled_point());

    let daily = daily(&scheduled, kept.daily.into());
    scheduled.truncate(scheduled.len().saturating_sub(kept.hourly.into()));
    scheduled.retain(|point| !daily.contains(point));
    of_updates.truncate(of_updates.len().saturating_sub(MAX_UPDATE_POINTS));
    [scheduled, of_updates].concat()
}

/// Returns the oldest point, if it is older than the schedule reaches back.
///
/// An unchanged VM gets no further point, so a point stands for the data until the next one, and ages only from then on.
/// The latest has no successor, and ages only unless the schedule `is_continued` on this host.
pub(super) fn beyond_age(catalog: &Catalog, now: Timestamp, is_continued: bool) -> Option<Backup<'_>> {
    let points = expendable(catalog);
    let kept = kept(&points);
    let max_age_ms = (u64::from(kept.hourly) * HOUR_MS).max(u64::from(kept.daily.max(1)) * DAY_MS);

    let aging_since = match points[..] {
        [] => return None,
        [_] if is_continued => return None,
        [only] => only.metadata.created_at,
        [_, next, ..] => next.metadata.created_at,
    };
    // A point from a clock that was far ahead must expire too.
    (now.0.abs_diff(aging_since.0) > max_age_ms).then_some(points[0])
}

/// Returns whether a point has the data from before an update that may yet turn out to be harmful.
pub(super) fn is_recent_update(point: Backup<'_>, now: Timestamp) -> bool {
    !point.metadata.is_scheduled_point() && is_recent(point, now)
}

fn is_recent(point: Backup<'_>, now: Timestamp) -> bool {
    now.0.abs_diff(point.metadata.created_at.0) < DAY_MS
}

/// Returns whether the last scheduled point has paused its guest for longer than an hourly one may, within the last day.
pub(super) fn has_paused_too_long(catalog: &Catalog, now: Timestamp) -> bool {
    let latest = catalog.backups().rfind(|point| point.metadata.is_scheduled_point());
    latest.is_some_and(|point| is_recent(point, now) && point.metadata.paused_ms > Some(MAX_PAUSE_MS))
}

/// Returns the points that the limit on their size applies to, with the most valuable first.
///
/// Among recent updates, the earliest comes first: the later ones may be attempts to repair it.
pub(super) fn by_value(catalog: &Catalog, now: Timestamp) -> Vec<Backup<'_>> {
    let points = expendable(catalog).into_iter().filter(|point| point.metadata.restore_point.is_some());
    let (mut ranked, others): (Vec<_>, Vec<_>) = points.partition(|point| is_recent_update(*point, now));
    ranked.extend(others.into_iter().rev());
    ranked
}

/// Returns the end of `ranked` that exceeds twice the data. `bytes` has what each point adds to those before it.
pub(super) fn beyond_size<'r, 'c>(ranked: &'r [Backup<'c>], bytes: &[u64]) -> &'r [Backup<'c>] {
    // The largest size counts, so that a guest which discards its data does not discard its points too.
    let sizes = ranked.iter().filter_map(|point| point.metadata.allocated_bytes);
    let limit = sizes.fold(MIN_DATA_BYTES, u64::max).saturating_mul(2);

    let mut total = 0;
    for (index, added) in bytes.iter().enumerate() {
        total += added;
        if total > limit {
            return &ranked[index..];
        }
    }
    &[]
}

/// Returns the points to remove, given the `excess` of [`beyond_size`] after a new point.
///
/// If the new point and its predecessor do not both fit, nearly all data have changed, which may well be the mistake
/// that a user will want to undo. The new point then goes instead, until its predecessor is a day old.
pub(super) fn to_remove_for_size<'c>(catalog: &'c Catalog, excess: &[Backup<'c>], now: Timestamp) -> Vec<Backup<'c>> {
    let mut newest_first = catalog.backups().rev().filter(|point| point.metadata.restore_point.is_some());
    let Some(new) = newest_first.next() else { return Vec::new() };
    let displaces_previous =
        newest_first.next().is_some_and(|previous| excess.contains(&previous) && is_recent(previous, now));
    if displaces_previous || excess.contains(&new) { vec![new] } else { excess.to_vec() }
}

#[cfg(test)]
mod tests;
