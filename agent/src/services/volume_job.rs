//! `blixard volume-job`, which the units of volume jobs run.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_daemon::config::Config;
use blixard_daemon::volume_jobs::JobId;
use blixard_host::backup::restore_points::PointOccasion;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_volume_job::{AgentSocket, LocalOptions, PreparedJob, UpdateSnapshot};
use clap::{Args, Subcommand};

use crate::client::HEADERS;
use crate::commands::volume::meter::{interrupted, run_job};
use crate::commands::volume::request::print_outcome;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;

/// A scheduled point that has given way is tried again at this interval, until shortly before the next one is due.
const POINT_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const MAX_POINT_DELAY: Duration = Duration::from_mins(50);

#[derive(Args, Debug)]
pub struct VolumeJobArgs {
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Subcommand, Debug)]
enum JobCommand {
    /// Run a queued job, or clean up after a killed one
    Run {
        /// Id of the job
        id: JobId,
    },
    /// Take the snapshot of a running guest on which the one before its update builds
    BeforeStop {
        /// Name of the instance
        instance: InstanceId,
    },
    /// Take the snapshot that precedes an instance's update
    BeforeUpdate {
        /// Name of the instance
        instance: InstanceId,
    },
    /// Like before-stop, for a VM that has not asked for that snapshot
    PointBeforeStop {
        /// Name of the instance
        instance: InstanceId,
    },
    /// Like before-update, for a VM that has not asked for that snapshot
    PointBeforeUpdate {
        /// Name of the instance
        instance: InstanceId,
    },
    /// Take the hourly restore points of all instances on this host, and remove those that have expired
    RestorePoints,
}

pub async fn run(args: VolumeJobArgs) -> CliResult {
    let config = Config::load(&args.config).map_err(CliError::Config)?;
    let socket = AgentSocket { path: config.node.run_dir.join("api.sock"), interceptor: HEADERS };
    let snapshot = |instance: &InstanceId, role: UpdateSnapshot| {
        let spec = proto::VolumeJobSpec::new(VolumeOperation::Snapshot, instance);
        PreparedJob::new(&config, &socket, spec, LocalOptions { update: Some(role), ..LocalOptions::default() })
    };
    let job = match args.command {
        // The agent learns the outcome from the job's record, and needs only to know that the job runs.
        JobCommand::Run { id } => {
            PreparedJob::recorded(&config, &socket, id, || drop(sd_notify::notify(&[sd_notify::NotifyState::Ready])))?
        }
        JobCommand::BeforeStop { instance } => Some(snapshot(&instance, UpdateSnapshot::Base)?),
        JobCommand::BeforeUpdate { instance } => Some(snapshot(&instance, UpdateSnapshot::Final)?),
        JobCommand::PointBeforeStop { instance } => {
            Some(point(&config, &socket, &instance, PointOccasion::BeforeStop)?)
        }
        JobCommand::PointBeforeUpdate { instance } => {
            Some(point(&config, &socket, &instance, PointOccasion::BeforeUpdate)?)
        }
        JobCommand::RestorePoints => return take_scheduled_points(&config, &socket).await,
    };
    let Some(job) = job else { return Ok(ExitCode::SUCCESS) };
    let has_succeeded = print_outcome(&run_job(job).await?, OutputFormat::TEXT)?;
    Ok(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn point(
    config: &Config,
    socket: &AgentSocket,
    instance: &InstanceId,
    occasion: PointOccasion,
) -> Result<PreparedJob, CliError> {
    let scheduled = occasion == PointOccasion::Schedule;
    let spec = proto::VolumeJobSpec { scheduled, ..proto::VolumeJobSpec::new(VolumeOperation::Snapshot, instance) };
    Ok(PreparedJob::new(config, socket, spec, LocalOptions { point: Some(occasion), ..LocalOptions::default() })?)
}

/// Runs the job of each instance in turn, and later again those that have given way to another operation.
async fn take_scheduled_points(config: &Config, socket: &AgentSocket) -> CliResult {
    let volumes = VolumeDir::new(&config.node.data_dir);
    // A directory that cannot be read is a problem in the status already.
    let with_volumes =
        volumes.generations().unwrap_or_default().into_iter().filter_map(|found| found.name.parse().ok());
    let mut due: BTreeSet<InstanceId> = with_volumes.collect();
    due.extend(DirectoryStore::instances_with_snapshots(&volumes).unwrap_or_default());

    let began = Instant::now();
    loop {
        for instance in std::mem::take(&mut due) {
            let job = point(config, socket, &instance, PointOccasion::Schedule)?;
            let progress = Arc::clone(&job.recorder.progress);
            let job = run_job(job).await?;
            if progress.check().is_err() {
                return Ok(ExitCode::SUCCESS);
            }
            if job.state() == Some(JobState::Cancelled) {
                due.insert(instance);
            } else {
                // The status reports a failure, so it does not fail this unit too.
                print_outcome(&job, OutputFormat::TEXT)?;
            }
        }

        if due.is_empty() || began.elapsed() > MAX_POINT_DELAY {
            return Ok(ExitCode::SUCCESS);
        }
        tokio::select! {
            () = tokio::time::sleep(POINT_RETRY_INTERVAL) => {}
            () = interrupted() => return Ok(ExitCode::SUCCESS),
        }
    }
}
