//! `blixard fence`, which `blixard-fence.service` runs.

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_core::fence::FenceRequest;
use blixard_daemon::config::Config;
use blixard_host::fence::{self, FenceSettings};
use blixard_host::inventory;
use clap::Subcommand;

use crate::error::AskError;

#[derive(Subcommand, Debug)]
pub enum FenceVerb {
    /// Be this host's fence (`ExecStart=`)
    Run {
        /// Configuration of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Have this host's fence stop everything, and end (`ExecStop=`)
    End {
        /// Configuration of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

/// Runs or stops the fence. Returns when the fence has exited.
pub fn run(verb: &FenceVerb) -> Result<ExitCode, AskError> {
    match verb {
        FenceVerb::Run { config } => {
            let config = Config::load(config).map_err(AskError::Config)?;
            let is_allowed = config.fence.allow_virtual_hosts;
            fence::run(FenceSettings {
                socket: fence::socket_path(&config.node.run_dir),
                control_groups: fence::cgroup_root(),
                watchdog: config.fence.watchdog,
                hypervisor: inventory::hypervisor().filter(|_| !is_allowed),
            })
            .map_err(AskError::Fence)?;
        }
        FenceVerb::End { config } => {
            let config = Config::load(config).map_err(AskError::Config)?;
            fence::send_request(&fence::socket_path(&config.node.run_dir), &FenceRequest::End)
                .map_err(AskError::EndFence)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
