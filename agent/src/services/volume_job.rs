//! `blixard volume-job`, which the units of volume jobs run.

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_daemon::config::Config;
use blixard_daemon::volume_jobs::JobId;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_volume_job::{AgentSocket, LocalOptions, PreparedJob, UpdateSnapshot};
use clap::{Args, Subcommand};

use crate::client::HEADERS;
use crate::commands::volume::meter::run_job;
use crate::commands::volume::request::print_outcome;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;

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
    };
    let Some(job) = job else { return Ok(ExitCode::SUCCESS) };
    let has_succeeded = print_outcome(&run_job(job).await?, OutputFormat::TEXT)?;
    Ok(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
