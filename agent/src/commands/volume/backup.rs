//! `blixard volume backup`, `backups`, `verify` and `prune`.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use blixard_daemon::history::choice::When;
use blixard_daemon::volume_jobs::JobId;
use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use clap::Args;
use serde_json::json;

use super::request::{Access, Place, TargetArgs, VolumeJobRequest, Wait, failure, print_outcome, stale_status};
use crate::commands::trial::test;
use crate::commands::when;
use crate::error::CliResult;
use crate::options::{WaitByDefault, WriteOptions};
use crate::output::text::current_style;
use crate::output::volumes::{self, backup_json, job_json};
use crate::values::duration;

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("directory")))]
pub struct VolumeBackupArgs {
    /// VMs or instances to back up [default: all with volumes; with --to or --on, those on that host]
    names: Vec<String>,
    /// Back up to this directory, in this process, on the host that has the volumes
    #[arg(long = "to", value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Number of backups to keep for each instance [default: the host's setting; with --to, all]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroU32>,
    /// Count the backup as a scheduled one, which manual backups never displace
    #[arg(long)]
    scheduled: bool,
    /// Report a problem in `blixard status` whenever the last backup is older than this; 0 turns it off
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "directory")]
    next_within: Option<Duration>,
    /// Use the target although the file system that held it is not mounted
    #[arg(long)]
    allow_unmounted: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct BackupsArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// List the backups in this directory, in this process
    #[arg(long = "from", value_name = "DIR")]
    pub directory: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("directory")))]
pub struct VerifyArgs {
    /// VMs or instances whose backups to verify [default: all with volumes; with --from or --on, those on that host]
    names: Vec<String>,
    /// Verify the backups in this directory, in this process
    #[arg(long = "from", value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Verify only the backup with this name, or the latest one until this time
    #[arg(long, value_name = "WHEN", value_parser = when::parse)]
    at: Option<When>,
    /// Verify only the latest backup
    #[arg(long, conflicts_with = "at")]
    latest: bool,
    /// Compare the volumes with their standby's copy instead, while the VM keeps running
    #[arg(long, requires = "names", conflicts_with_all = ["directory", "at", "latest", "target", "on"])]
    standby: bool,
    /// Boot the latest backup as an isolated test copy instead, and check that it becomes ready
    #[arg(long, conflicts_with_all = ["directory", "standby", "no_wait"])]
    boot: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Host whose repository to prune [default: the host that receives the command]
    #[arg(long, value_name = "HOST")]
    on: Option<NodeName>,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn prune(args: &PruneArgs) -> CliResult {
    let host = match &args.on {
        Some(host) => host.to_string(),
        None => stale_status(&args.options).await?.cluster.unwrap_or_default().answered_by,
    };
    let request =
        VolumeJobRequest { host, id: JobId::random(), spec: proto::VolumeJobSpec::new(VolumeOperation::Prune, &"") };
    Place::Units(None, String::new()).run_all(vec![request], args.wait.into(), &args.options).await
}

pub async fn back_up(args: &VolumeBackupArgs) -> CliResult {
    let place = args.target.place(args.directory.as_deref(), args.next_within)?;
    let output = args.options.output;
    let mut requests = place.requests(VolumeOperation::Backup, &args.names, &args.options).await?;
    for VolumeJobRequest { spec, .. } in &mut requests {
        spec.keep = args.keep.map_or(0, NonZeroU32::get);
        spec.allow_unmounted = args.allow_unmounted;
        spec.scheduled = args.scheduled;
    }

    let count = requests.len();
    let jobs = place.run(requests, args.wait.into(), &args.options, |job| print_outcome(job, output).map(drop)).await?;

    let made: Vec<_> = jobs.iter().flat_map(|job| &job.backups).map(|backup| &backup.location).collect();
    let mut failed = BTreeMap::new();
    for job in &jobs {
        if job.is_finished() && job.state() != Some(JobState::Succeeded) {
            let instance = job.spec.clone().unwrap_or_default().instance;
            failed.insert(instance, failure(job).to_string());
        }
    }

    let sentence = if args.wait.waits() {
        format!("{} of {count} instances were backed up", made.len())
    } else {
        "`blixard volume jobs` shows the progress".to_owned()
    };
    let _ = output.print_result(
        &sentence,
        || json!({ "backups": made, "failed": failed, "jobs": jobs.iter().map(job_json).collect::<Vec<_>>() }),
    )?;
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub async fn list_backups(args: &BackupsArgs) -> CliResult {
    let place = args.target.place(args.directory.as_deref(), None)?;
    let requests =
        place.requests_for_backups(VolumeOperation::ListBackups, &args.name, Access::Original, &args.options).await?;
    print_listing(&place, requests, "backups", &args.options).await
}

/// Runs jobs that list backups or snapshots, and prints those as one table, or as the JSON field `field`.
pub async fn print_listing(
    place: &Place,
    requests: Vec<VolumeJobRequest>,
    field: &str,
    options: &WriteOptions,
) -> CliResult {
    let mut is_complete = true;
    let report =
        |job: &proto::VolumeJob| print_outcome(job, options.output).map(|is_success| is_complete &= is_success);
    let jobs = place.run(requests, Wait::UntilFinished, options, report).await?;
    let listed: Vec<_> = jobs.into_iter().flat_map(|job| job.backups).collect();
    if is_complete || !listed.is_empty() {
        let table = volumes::backups(&listed, current_style());
        let _ = options
            .output
            .print_result(table.trim_end(), || json!({ field: listed.iter().map(backup_json).collect::<Vec<_>>() }))?;
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub async fn verify(args: &VerifyArgs) -> CliResult {
    let place = args.target.place(args.directory.as_deref(), None)?;
    let options = &args.options;
    if args.standby {
        let requests = place.requests(VolumeOperation::VerifyStandby, &args.names, options).await?;
        return place.run_all(requests, args.wait.into(), options).await;
    }

    let mut requests = Vec::new();
    if args.names.is_empty() {
        requests = place.requests(VolumeOperation::Verify, &[], options).await?;
    }
    for name in &args.names {
        requests.extend(place.requests_for_backups(VolumeOperation::Verify, name, Access::Original, options).await?);
    }
    for VolumeJobRequest { spec, .. } in &mut requests {
        when::select(spec, args.at.as_ref());
        spec.latest_only = args.latest;
    }

    if args.boot {
        return test::boot_backups(requests, options).await;
    }
    place.run_all(requests, args.wait.into(), options).await
}
