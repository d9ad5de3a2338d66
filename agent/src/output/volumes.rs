//! Renders backups, snapshots, volume jobs and standbys as text and JSON.

use std::fmt::Write as _;

use blixard_proto::api as proto;
use blixard_proto::state::{JobState, StandbyPurpose, SyncState, copy_date};
use blixard_sys::amounts::size;
use blixard_sys::duration::age;
use serde_json::{Value, json};

use super::json::{positive, some};
use super::table::{Cell, Colour, render};
use super::text::Style;

/// The number of characters of a volume or cluster id that a table shows.
const SHORT_ID_CHARS: usize = 8;

/// Replaces the control characters in text from a backup's metadata or another program.
pub fn plain(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// Describes progress, such as `copying 1.2 GiB of 4.0 GiB, 310.0 MiB/s, 9s left`.
pub fn progress(progress: &proto::VolumeJobProgress) -> String {
    let proto::VolumeJobProgress { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail } = progress;
    let mut text = plain(step);
    let _ = match (*done_bytes, *total_bytes) {
        (0, 0) => Ok(()),
        (done, 0) => write!(text, " {}", size(done)),
        (done, total) => write!(text, " {} of {}", size(done), size(total)),
    };
    if *bytes_per_second > 0 {
        let _ = write!(text, ", {}/s", size(*bytes_per_second));
    }
    if *seconds_left > 0 {
        let _ = write!(text, ", {} left", age(seconds_left.saturating_mul(1000)));
    }
    if !detail.is_empty() {
        let _ = write!(text, " ({})", plain(detail));
    }
    text
}

/// Describes a job that has not finished, such as `backup of db-0 on alpha: copying …`.
pub fn active_job(job: &proto::VolumeJob) -> String {
    let state = job.progress.as_ref().map_or_else(|| job.state.clone(), progress);
    plain(&format!("{} on {}: {state}", job.title(), job.host))
}

/// Describes the copy of an instance's volumes, such as `replica on beta: in sync`.
pub fn standby(standby: &proto::Standby) -> String {
    let purpose = if standby.purpose() == Some(StandbyPurpose::Move) { "moving to" } else { "replica on" };
    let state = match standby.state() {
        Some(SyncState::InSync) => "in sync",
        Some(SyncState::OutOfSync) => "out of sync",
        Some(SyncState::Syncing) | None => &standby.state,
    };
    let mut text = format!("{purpose} {}: {state}", standby.host);
    if let Some(proto::CopyProgress { remaining_bytes, total_bytes }) = standby.progress {
        let done = size(total_bytes.saturating_sub(remaining_bytes));
        let sent = size(standby.sent_bytes);
        let _ = write!(text, ", {done} of {}, {sent} sent", size(total_bytes));
    }
    if standby.complete_at > 0 {
        let kind = if standby.unclean { "unclean" } else { "complete" };
        let _ = write!(text, "; {kind} copy of {}", copy_date(standby.complete_at));
    }
    plain(&(text + if standby.writes_wait { "; writes wait" } else { "" }))
}

/// Describes a set-aside copy, such as `former-standby, 2026-12-21T02:00:05Z, unclean`.
pub fn set_aside(copy: &proto::SetAsideCopy) -> String {
    let unclean = if copy.unclean { ", unclean" } else { "" };
    plain(&format!("{}, {}{unclean}", copy.reason, copy_date(copy.at)))
}

/// Describes the progress of the copy of an instance's volumes, if one is being made.
pub fn copy_progress(instance: &proto::Instance) -> Option<String> {
    let copy = instance.standby.as_ref().filter(|standby| standby.progress.is_some())?;
    Some(format!("{} {}", instance.name, standby(copy)))
}

pub fn standby_json(standby: &proto::Standby) -> Value {
    json!({
        "host": standby.host,
        "purpose": standby.purpose,
        "state": standby.state,
        "completeAt": positive(standby.complete_at),
        "unclean": standby.unclean,
        "remainingBytes": standby.progress.map(|progress| progress.remaining_bytes),
        "totalBytes": standby.progress.map(|progress| progress.total_bytes),
        "sentBytes": standby.sent_bytes,
        "writesWait": standby.writes_wait,
    })
}

pub fn jobs(jobs: &[proto::VolumeJob], style: Style) -> String {
    let row = |job: &proto::VolumeJob| -> Vec<Cell> {
        let spec = job.spec.clone().unwrap_or_default();
        let colour = match job.state() {
            Some(JobState::Succeeded) => Colour::Good,
            Some(JobState::Failed) => Colour::Bad,
            Some(JobState::Queued | JobState::Running) => Colour::Waiting,
            Some(JobState::Cancelled) | None => Colour::Faint,
        };
        let source = some(spec.instance.as_str()).unwrap_or("-");
        let instance =
            if spec.restore_as.is_empty() { source.to_owned() } else { format!("{source} as {}", spec.recipient()) };
        let mut row: Vec<Cell> = [&job.id, &spec.operation, &instance, &job.host].map(|text| plain(text).into()).into();
        let detail = job.progress.as_ref().map_or_else(|| plain(&job.message), progress);
        row.extend([Cell::new(plain(&job.state), colour), style.since(job.started_at).into(), detail.into()]);
        row
    };
    let rows: Vec<_> = jobs.iter().map(row).collect();
    render(&["JOB", "OPERATION", "INSTANCE", "HOST", "STATE", "AGE", "DETAIL"], &rows, style.coloured)
}

pub fn backups(backups: &[proto::VolumeBackup], style: Style) -> String {
    let mut headings = vec!["INSTANCE", "NAME", "SEQUENCE", "HOST", "AGE", "VOLUMES"];
    let mut rows: Vec<_> = backups.iter().map(|backup| backup_row(backup, style)).collect();

    if backups.iter().any(|backup| backup.boot_test.is_some()) {
        headings.push("BOOT TEST");
        for (row, backup) in rows.iter_mut().zip(backups) {
            row.push(boot_test(backup.boot_test.as_ref(), style));
        }
    }
    render(&headings, &rows, style.coloured)
}

/// Returns the cells of a backup, without its boot test.
fn backup_row(backup: &proto::VolumeBackup, style: Style) -> Vec<Cell> {
    let sequence = if backup.sequence == 0 { "-".to_owned() } else { backup.sequence.to_string() };
    let host = match some(&backup.other_cluster) {
        Some(cluster) => format!("{} of cluster {cluster:.SHORT_ID_CHARS$}", backup.host),
        None => backup.host.clone(),
    };

    let volumes = plain(&backup.volumes.iter().map(backup_volume).collect::<Vec<_>>().join(", "));
    let contents = match backup.damage.as_str() {
        "" if backup.unreachable => Cell::new("unknown: its host is unreachable".to_owned(), Colour::Waiting),
        "" if backup.unverified => Cell::new(format!("unverified: {volumes}"), Colour::Waiting),
        "" => volumes.into(),
        damage => Cell::new(format!("damaged: {}", plain(damage)), Colour::Bad),
    };

    vec![
        plain(&backup.instance).into(),
        plain(&backup.name).into(),
        sequence.into(),
        plain(&host).into(),
        style.since(backup.created_at).into(),
        contents,
    ]
}

/// Describes a volume in a backup by its image name, its size and its shortened id.
fn backup_volume(volume: &proto::BackupVolume) -> String {
    let is_legacy = volume.id.is_empty() || volume.id.starts_with("legacy:");
    // A volume that was restored from another cluster has the id `ORIGIN@CLUSTER`, so each part is shortened.
    let parts: Vec<_> = volume.id.split('@').map(|part| format!("{part:.SHORT_ID_CHARS$}")).collect();
    let id = if is_legacy { "no id".to_owned() } else { parts.join("@") };
    format!("{} ({}, {id})", volume.image, size(volume.bytes))
}

fn boot_test(test: Option<&proto::BootTest>, style: Style) -> Cell {
    match test {
        None => "-".into(),
        Some(test) if test.failure.is_empty() => {
            Cell::new(format!("passed {} ago", style.since(test.at)), Colour::Good)
        }
        Some(test) => Cell::new(format!("failed {} ago", style.since(test.at)), Colour::Bad),
    }
}

pub fn job_json(job: &proto::VolumeJob) -> Value {
    let spec = job.spec.clone().unwrap_or_default();
    let progress = job.progress.as_ref().map(|progress| {
        json!({
            "step": progress.step,
            "doneBytes": progress.done_bytes,
            "totalBytes": positive(progress.total_bytes),
            "bytesPerSecond": positive(progress.bytes_per_second),
            "secondsLeft": positive(progress.seconds_left),
            "detail": some(&progress.detail),
        })
    });
    json!({
        "id": job.id,
        "node": job.host,
        "instance": spec.instance,
        "operation": spec.operation,
        "target": some(&spec.target),
        "state": job.state,
        "startedAt": job.started_at,
        "progress": progress,
        "message": some(&job.message),
        "hint": some(&job.hint),
        "warnings": job.warnings,
    })
}

pub fn backup_json(backup: &proto::VolumeBackup) -> Value {
    let volume =
        |volume: &proto::BackupVolume| json!({ "image": volume.image, "id": some(&volume.id), "bytes": volume.bytes });
    json!({
        "instance": backup.instance,
        "name": backup.name,
        "location": backup.location,
        "sequence": positive(backup.sequence),
        "node": some(&backup.host),
        "createdAt": positive(backup.created_at),
        "volumes": backup.volumes.iter().map(volume).collect::<Vec<_>>(),
        "damage": some(&backup.damage),
        "unverified": backup.unverified,
        "unreachable": backup.unreachable,
        "trigger": some(&backup.trigger),
        "restorePoint": backup.is_restore_point,
        "otherCluster": some(&backup.other_cluster),
        "bootTest": backup.boot_test.as_ref().map(|test| json!({ "at": test.at, "failure": some(&test.failure) })),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_what_is_known() {
        let shown = |done_bytes, total_bytes, bytes_per_second, seconds_left| {
            progress(&proto::VolumeJobProgress {
                step: "copying".to_owned(),
                done_bytes,
                total_bytes,
                bytes_per_second,
                seconds_left,
                detail: String::new(),
            })
        };
        assert_eq!(shown(3 << 29, 4 << 30, 310 << 20, 69), "copying 1.5 GiB of 4.0 GiB, 310.0 MiB/s, 1m 9s left");
        assert_eq!([shown(0, 0, 0, 0), shown(1 << 19, 0, 0, 0)], ["copying", "copying 0.5 MiB"]);
    }

    #[test]
    fn metadata_cannot_control_the_terminal() {
        let volumes =
            vec![proto::BackupVolume { image: "\u{1b}[2J".to_owned(), id: "\n\u{7}".to_owned(), bytes: u64::MAX }];
        let text = backups(&[proto::VolumeBackup { volumes, ..<_>::default() }], Style { now: 0, coloured: false });
        assert_eq!(text.chars().filter(|shown| shown.is_control()).collect::<String>(), "\n\n");
    }

    #[test]
    fn the_row_of_a_copy_names_its_recipient() {
        let spec = proto::VolumeJobSpec { instance: "db-0".into(), restore_as: "staging".into(), ..<_>::default() };
        let job = proto::VolumeJob { spec: Some(spec), ..<_>::default() };
        assert!(jobs(&[job], Style { now: 0, coloured: false }).contains("db-0 as staging-0"));
    }
}
