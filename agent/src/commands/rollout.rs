//! `blixard rollout`: rolling reboots of hosts.

use std::collections::BTreeSet;
use std::process::ExitCode;

use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use clap::{Args, Subcommand};

use crate::client::connect;
use crate::client::lookup::read_status;
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{LiveOptions, WriteOptions};

#[derive(Subcommand, Debug)]
pub enum RolloutCommand {
    /// Reboot all hosts, or the specified hosts, one at a time
    ///
    /// Each host is drained first, and VMs that cannot leave it are down while it reboots. The next host waits until
    /// the previous host is back, and up to ten minutes for the VMs to become ready. The command returns immediately,
    /// and the rolling reboot continues even when the leader reboots. `blixard status` shows the progress. The command
    /// prints its plan first, and asks on a terminal.
    #[command(after_long_help = "\
Examples:
  blixard rollout reboot
  blixard rollout reboot beta gamma
  blixard rollout end")]
    Reboot {
        /// Hosts to reboot [default: all, or the remaining hosts of an unfinished rolling reboot]
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        options: RebootOptions,
    },
    /// Cancel a rolling reboot
    ///
    /// A host that is still draining does not reboot. It is uncordoned, unless it was already cordoned or drained.
    #[command(after_long_help = "\
Examples:
  blixard rollout end")]
    #[command(visible_alias = "cancel")]
    End {
        #[command(flatten)]
        options: WriteOptions,
    },
}

#[derive(Args, Debug)]
pub struct RebootOptions {
    /// Copy unreplicated volumes to other hosts, so that their VMs move too
    #[arg(long)]
    with_volumes: bool,
    #[command(flatten)]
    live: LiveOptions,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(command: RolloutCommand) -> CliResult {
    match command {
        RolloutCommand::Reboot { hosts, options } => reboot(hosts, &options).await,
        RolloutCommand::End { options } => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.end_reboots(proto::EndRebootsRequest {}).await.map_err(CliError::Rpc)?;
            options.output.print_message("rolling reboot cancelled; no further hosts will reboot")
        }
    }
}

/// Starts a rolling reboot of `hosts`, or of all hosts if `hosts` is empty.
pub async fn reboot(hosts: Vec<String>, args: &RebootOptions) -> CliResult {
    let RebootOptions { with_volumes, live, confirm, ref options } = *args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let what = if hosts.is_empty() { "reboot the hosts".to_owned() } else { format!("reboot {}", hosts.join(", ")) };
    let mut request =
        proto::BeginRebootsRequest { nodes: hosts, accepted_downtime: None, with_volumes, live: live.mode() };
    let operation = Operation::BeginReboots(request.clone());
    let Some(plan) = confirm.confirm(&mut client, &what, operation, options.output).await? else {
        return Ok(ExitCode::SUCCESS);
    };
    request.accepted_downtime = Some(plan.accepted_downtime());
    let outcome = outcome(&request.nodes, read_status(&mut client, proto::Freshness::Linearizable).await?.reboots);
    client.begin_reboots(request).await.map_err(CliError::Rpc)?;
    options.output.print_message(&format!("{outcome}; run `blixard status` to see its progress"))
}

/// Describes what a request for `hosts` does, given the rolling reboot that is unfinished.
fn outcome(hosts: &[String], unfinished: Option<proto::Reboots>) -> String {
    let Some(proto::Reboots { now, left, halted, .. }) = unfinished else {
        let which = if hosts.is_empty() { "all hosts".to_owned() } else { hosts.join(", ") };
        return format!("rolling reboot of {which} started");
    };
    let all = left.iter().chain(hosts).chain([&now]).map(String::as_str).filter(|host| !host.is_empty());
    let which = Vec::from_iter(all.collect::<BTreeSet<_>>()).join(", ");
    format!("rolling reboot of {which} {}", if halted { "resumed" } else { "continues" })
}
