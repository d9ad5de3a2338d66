//! `blixard rollout`: rolling reboots of hosts.

use blixard_proto::api as proto;
use clap::Subcommand;

use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

#[derive(Subcommand, Debug)]
pub enum RolloutCommand {
    /// Reboot all hosts, or those that are named, one after the other
    ///
    /// Each host is emptied first, and the next one waits until it is back and the VMs run again. The command returns at
    /// once: the cluster goes on by itself, also when the host that leads it reboots. `blixard status` shows how far it is.
    #[command(after_long_help = "\
Examples:
  blixard rollout reboot
  blixard rollout reboot beta gamma
  blixard rollout end")]
    Reboot {
        /// Names of hosts [default: all]
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Let no other host reboot
    ///
    /// A host that is still being emptied is opened again, and doesn't reboot.
    #[command(after_long_help = "\
Examples:
  blixard rollout end")]
    End {
        #[command(flatten)]
        options: WriteOptions,
    },
}

pub async fn run(command: RolloutCommand) -> CliResult {
    match command {
        RolloutCommand::Reboot { hosts, options } => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            let which = if hosts.is_empty() {
                "all hosts reboot".to_owned()
            } else {
                format!("to reboot: {}", hosts.join(", "))
            };
            client.begin_reboots(proto::BeginRebootsRequest { nodes: hosts }).await.map_err(CliError::Rpc)?;
            options
                .output
                .print_message(&format!("{which}, one after the other: `blixard status` shows how far they are"))
        }
        RolloutCommand::End { options } => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.end_reboots(proto::EndRebootsRequest {}).await.map_err(CliError::Rpc)?;
            options.output.print_message("no other host reboots")
        }
    }
}
