//! `blixard vm history`: the releases, snapshots and backups of a VM on one timeline.

use std::process::ExitCode;

use blixard_daemon::history::rollback::instances_with_volumes;
use blixard_daemon::history::{releases, with_changes};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::state::{JobState, VolumeOperation};
use clap::Args;
use futures_util::future::{join, join_all};

use crate::client::connect;
use crate::client::lookup::{named, status_at};
use crate::commands::volume::request::{Access, OWN_HOSTS, Place, Wait, failure, print_outcome};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::history::{self, TimelineEntry};
use crate::output::text::current_style;

#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Name of the VM, or of one of its instances
    name: String,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(HistoryArgs { name, options }: &HistoryArgs) -> CliResult {
    let status = status_at(options.path(), Freshness::Stale).await?;
    let instances = named(status.instances.clone(), name)?;
    let vm = instances[0].vm.as_str();
    let backups = join_all(TargetKind::ALL.map(|target| list_backups(&status, vm, target, options)));
    let (snapshots, backups) = join(list_snapshots(&status, vm, options), backups).await;

    let mut points = snapshots?;
    let mut timeline: Vec<_> = points.iter().cloned().map(TimelineEntry::Snapshot).collect();
    let mut is_complete = true;
    for (target, listed) in TargetKind::ALL.into_iter().zip(backups) {
        let (listed, has_all) = listed?;
        is_complete &= has_all;
        timeline.extend(listed.iter().map(|backup| TimelineEntry::Backup(target, backup.clone())));
        points.extend(listed);
    }

    let client = connect(options.path()).await.map_err(CliError::Connect)?;
    let mut hosts = instances.iter().flat_map(|instance| [&instance.volumes_host, &instance.node]);
    let host = hosts.find(|host| !host.is_empty()).cloned().unwrap_or_default();
    let releases = releases(&client, vm, &points).await;
    timeline.extend(with_changes(&client, &host, releases).await.into_iter().map(TimelineEntry::Release));

    timeline.sort_by_key(TimelineEntry::at);
    timeline.reverse();
    let table = history::table(&timeline, current_style());
    let _ = options.output.print_result(table.trim_end(), || history::json(&timeline))?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the snapshots of all instances of a VM, oldest first for each. Prints the warnings of their listings.
pub async fn list_snapshots(
    status: &proto::StatusReply,
    vm: &str,
    options: &WriteOptions,
) -> Result<Vec<proto::VolumeBackup>, CliError> {
    let mut snapshots = Vec::new();
    for job in list(status, vm, &OWN_HOSTS, VolumeOperation::ListSnapshots, options).await? {
        if job.state() != Some(JobState::Succeeded) {
            let message = format!("cannot list the snapshots of {vm}: {}", failure(&job));
            return Err(CliError::Rpc(tonic::Status::failed_precondition(message)));
        }
        print_outcome(&job, options.output)?;
        snapshots.extend(job.backups);
    }
    Ok(snapshots)
}

/// Returns the backups of a VM in a target, and whether those are all. Prints why they are not.
async fn list_backups(
    status: &proto::StatusReply,
    vm: &str,
    target: TargetKind,
    options: &WriteOptions,
) -> Result<(Vec<proto::VolumeBackup>, bool), CliError> {
    let place = Place::Units(None, target.as_str().to_owned());
    let jobs = match list(status, vm, &place, VolumeOperation::ListBackups, options).await {
        // No host has that target.
        Err(error) if error.is_unsupported_job() => Vec::new(),
        jobs => jobs?,
    };

    let mut backups = Vec::new();
    let mut is_complete = true;
    for job in jobs {
        is_complete &=
            print_outcome(&proto::VolumeJob { message: shown_message(&job), ..job.clone() }, options.output)?;
        backups.extend(job.backups);
    }
    Ok((backups, is_complete))
}

/// Returns the error of a listing. The remark of one that has succeeded does not belong before the timeline.
fn shown_message(job: &proto::VolumeJob) -> String {
    if job.state() == Some(JobState::Succeeded) { String::new() } else { job.message.clone() }
}

/// Runs a listing for each instance of a VM that has volumes.
async fn list(
    status: &proto::StatusReply,
    vm: &str,
    place: &Place,
    operation: VolumeOperation,
    options: &WriteOptions,
) -> Result<Vec<proto::VolumeJob>, CliError> {
    let mut jobs = Vec::new();
    for instance in instances_with_volumes(status, vm) {
        let requests = place.requests_for_backups(operation, &instance.to_string(), Access::Original, options).await?;
        jobs.extend(place.run(requests, Wait::UntilFinished, options, |_| Ok(())).await?);
    }
    Ok(jobs)
}
