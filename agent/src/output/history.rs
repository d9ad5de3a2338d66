//! The text and the JSON of `blixard vm history`.
//!
//! The release in each row is the one that a rollback to that row brings back. A point from before an update thus shows
//! the old release, in a row of its own.

use blixard_daemon::history::{DeployedRelease, deployed_at};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_proto::api as proto;
use blixard_proto::state::{BackupTrigger, Label as _};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::table::{Cell, Colour, render};
use super::text::Style;
use super::volumes::{backup_json, plain};

/// The number of a release's changes that the table names.
const MAX_SHOWN_CHANGES: usize = 2;

pub enum TimelineEntry {
    Release(DeployedRelease),
    Snapshot(proto::VolumeBackup),
    Backup(TargetKind, proto::VolumeBackup),
}

impl TimelineEntry {
    /// Returns the Unix time in milliseconds, or 0 if it is unknown.
    pub fn at(&self) -> u64 {
        match self {
            Self::Release(deployed) => deployed_at(&deployed.release),
            Self::Snapshot(point) | Self::Backup(_, point) => point.created_at,
        }
    }

    const fn point(&self) -> Option<&proto::VolumeBackup> {
        match self {
            Self::Release(_) => None,
            Self::Snapshot(point) | Self::Backup(_, point) => Some(point),
        }
    }

    fn origin(&self) -> Option<&proto::Release> {
        match self {
            Self::Release(deployed) => deployed.release.origin.as_ref(),
            Self::Snapshot(point) | Self::Backup(_, point) => point.release.as_ref()?.origin.as_ref(),
        }
    }
}

pub fn table(timeline: &[TimelineEntry], style: Style) -> String {
    table_in(timeline, &TimeZone::system(), style)
}

fn table_in(timeline: &[TimelineEntry], zone: &TimeZone, style: Style) -> String {
    let mut instances = timeline.iter().filter_map(TimelineEntry::point).map(|point| &point.instance);
    let has_replicas = instances.next().is_some_and(|first| instances.any(|other| other != first));

    let mut rows = Vec::new();
    for entry in timeline {
        let mut row =
            vec![when(entry.at(), style.now, zone).into(), release(entry).into(), change(entry).into(), data(entry)];
        row.push(entry.point().map_or_default(|point| plain(&point.name)).into());
        if has_replicas {
            row.push(entry.point().map_or_default(|point| plain(&point.instance)).into());
        }
        rows.push(row);
    }
    let headings = ["WHEN", "RELEASE", "CHANGE", "DATA", "NAME", "INSTANCE"];
    render(&headings[..headings.len() - usize::from(!has_replicas)], &rows, style.coloured)
}

/// Formats a time in a form that `--to` accepts.
fn when(at: u64, now: u64, zone: &TimeZone) -> String {
    let local =
        |at: u64| Some(Timestamp::from_millisecond(i64::try_from(at).ok()?).ok()?.to_zoned_datetime(zone.clone()));
    let Some((time, now)) = local(at).filter(|_| at > 0).zip(local(now)) else { return "-".to_owned() };
    let format = match time.date() {
        date if date == now.date() => "today %H:%M",
        date if now.date().yesterday().is_ok_and(|yesterday| yesterday == date) => "yesterday %H:%M",
        _ => "%Y-%m-%d %H:%M",
    };
    time.strftime(format).to_string()
}

fn release(entry: &TimelineEntry) -> String {
    let origin = entry.origin();
    let revision = origin.map(|origin| origin.short_revision.as_str()).filter(|revision| !revision.is_empty());
    let revision = plain(revision.unwrap_or("-"));
    match origin {
        Some(origin) if entry.point().is_none() && !origin.person.is_empty() => {
            format!("{revision} by {}", plain(&origin.person))
        }
        _ => revision,
    }
}

fn change(entry: &TimelineEntry) -> String {
    let TimelineEntry::Release(DeployedRelease { changes, .. }) = entry else { return String::new() };
    let (shown, rest) = changes.split_at(changes.len().min(MAX_SHOWN_CHANGES));
    match rest.len() {
        _ if shown.is_empty() => "deployed".to_owned(),
        0 => plain(&shown.join(", ")),
        more => format!("{} and {more} more", plain(&shown.join(", "))),
    }
}

fn data(entry: &TimelineEntry) -> Cell {
    let kind = match entry {
        TimelineEntry::Release(_) => String::new(),
        TimelineEntry::Backup(target, _) => format!("backup ({})", target.as_str()),
        TimelineEntry::Snapshot(point) => match BackupTrigger::from_label(&point.trigger) {
            Some(BackupTrigger::Schedule) => "hourly".to_owned(),
            Some(BackupTrigger::Update) => "before the update".to_owned(),
            Some(BackupTrigger::Manual) | None => "snapshot".to_owned(),
        },
    };
    match entry.point() {
        Some(point) if point.unreachable => {
            Cell::new(format!("{kind}, {} is unreachable", plain(&point.host)), Colour::Waiting)
        }
        Some(point) if !point.damage.is_empty() => Cell::new(format!("{kind}, damaged"), Colour::Bad),
        _ => kind.into(),
    }
}

pub fn json(timeline: &[TimelineEntry]) -> Value {
    let describe = |entry: &TimelineEntry| {
        let (kind, target, changes) = match entry {
            TimelineEntry::Release(deployed) => ("release", None, deployed.changes.as_slice()),
            TimelineEntry::Snapshot(_) => ("snapshot", None, [].as_slice()),
            TimelineEntry::Backup(target, _) => ("backup", Some(target.as_str()), [].as_slice()),
        };
        json!({
            "at": (entry.at() > 0).then(|| entry.at()),
            "kind": kind,
            "release": super::releases::json(entry.origin()),
            "changes": changes,
            "target": target,
            "data": entry.point().map(backup_json),
        })
    };
    json!({ "history": timeline.iter().map(describe).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW: u64 = 20_000 * 24 * HOUR_MS + 14 * HOUR_MS;

    fn release(revision: &str, at: u64) -> proto::KnownRelease {
        let origin =
            proto::Release { short_revision: revision.to_owned(), person: "ann".to_owned(), at, ..<_>::default() };
        proto::KnownRelease { origin: Some(origin), spec: String::new() }
    }

    fn point(name: &str, trigger: BackupTrigger, hours_ago: u64) -> proto::VolumeBackup {
        proto::VolumeBackup {
            name: name.to_owned(),
            trigger: trigger.to_string(),
            created_at: NOW - hours_ago * HOUR_MS,
            release: Some(release("9be03d7", 1)),
            ..<_>::default()
        }
    }

    #[test]
    fn each_row_has_a_local_time_and_the_release_that_a_rollback_to_it_brings_back() {
        let changes = ["postgresql 17.6 → 17.7", "jq added", "zlib 1 → 2"].map(str::to_owned).to_vec();
        let timeline = [
            TimelineEntry::Snapshot(point("b", BackupTrigger::Update, 1)),
            TimelineEntry::Release(DeployedRelease { release: release("4f2a91c", NOW - HOUR_MS), changes }),
            TimelineEntry::Snapshot(point("h", BackupTrigger::Schedule, 20)),
            TimelineEntry::Backup(TargetKind::Restic, point("\u{1b}n", BackupTrigger::Schedule, 48)),
        ];
        let text = table_in(&timeline, &TimeZone::fixed(jiff::tz::offset(2)), Style { now: NOW, coloured: false });
        let rows: Vec<_> = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            rows[1..4],
            [
                "today 15:00 9be03d7 before the update b",
                "today 15:00 4f2a91c by ann postgresql 17.6 → 17.7, jq added and 1 more",
                "yesterday 20:00 9be03d7 hourly h",
            ]
        );
        assert!(rows[4].starts_with("2024-10-02 16:00 9be03d7 backup (restic)") && !text.contains('\u{1b}'), "{text}");
    }
}
