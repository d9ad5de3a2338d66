//! `blixard fence`, which `blixard-fence.service` runs.

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_core::fence::FenceRequest;
use blixard_daemon::config::Config;
use blixard_host::fence::{self, FenceSettings};
use blixard_host::inventory;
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
}

/// Runs or stops the fence. Returns when the fence has exited.
pub fn run(command: &FenceCommand) -> Result<ExitCode, CliError> {
    match command {
        FenceCommand::Run { config } => {
            let config = Config::load(config).map_err(CliError::Config)?;
            let is_allowed = config.fence.allow_virtual_hosts;
            fence::run(FenceSettings {
                socket: fence::socket_path(&config.node.run_dir),
                control_groups: fence::cgroup_root(),
                watchdog: config.fence.watchdog,
                hypervisor: inventory::hypervisor().filter(|_| !is_allowed),
            })
            .map_err(CliError::Fence)?;
        }
        FenceCommand::End { config } => {
            let config = Config::load(config).map_err(CliError::Config)?;
            fence::send_request(&fence::socket_path(&config.node.run_dir), &FenceRequest::End)
                .map_err(CliError::EndFence)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
