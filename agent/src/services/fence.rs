//! `blixard fence`, which `blixard-fence.service` runs.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blixard_daemon::config::Config;
use blixard_host::fence::{self, FenceSettings};
use blixard_host::inventory;
use blixard_model::fence::FenceRequest;
use clap::Subcommand;

use crate::error::CliError;

#[derive(Subcommand, Debug)]
pub enum FenceCommand {
    /// Run this host's fence (`ExecStart=`)
    Run {
        /// Configuration file of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Stop all VMs and tasks on this host, then stop the fence (`ExecStop=`)
    End {
        /// Configuration file of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Stop the VMs and then the watchdog device of a fence that has died (`ExecStopPost=`)
    Clear {
        /// Configuration file of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

/// Runs or stops the fence. Returns when the fence has exited.
pub fn run(command: &FenceCommand) -> Result<ExitCode, CliError> {
    match command {
        FenceCommand::Run { config } => fence::run(settings(config)?).map_err(CliError::Fence)?,
        FenceCommand::Clear { config } => fence::clear(settings(config)?),
        FenceCommand::End { config } => {
            let config = Config::load(config).map_err(CliError::Config)?;
            fence::send_request(&fence::socket_path(&config.node.run_dir), &FenceRequest::End)
                .map_err(CliError::EndFence)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn settings(config: &Path) -> Result<FenceSettings, CliError> {
    let config = Config::load(config).map_err(CliError::Config)?;
    Ok(FenceSettings {
        socket: fence::socket_path(&config.node.run_dir),
        control_groups: fence::cgroup_root(),
        watchdog: config.fence.watchdog,
        hypervisor: if config.fence.allow_virtual_hosts { None } else { inventory::hypervisor() },
    })
}
