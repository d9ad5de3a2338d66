//! `blixard node`.

use std::cell::Cell;
use std::path::Path;
use std::process::ExitCode;

use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use clap::{Args, Subcommand};

use super::rollout;
use crate::client::lookup::get_status;
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, ReadOptions, WaitByDefault, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::{json, text};

mod drain;
mod volume_work;

pub use drain::drain_until_boot;
use drain::{DrainArgs, drain, remaining_workloads};

#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List hosts and their free capacity
    #[command(after_long_help = "\
Examples:
  blixard node ls
  blixard node ls --json | jq -r '.nodes[].address'")]
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Show a host, its labels and its VMs
    #[command(after_long_help = "\
Examples:
  blixard node show alpha")]
    #[command(visible_alias = "info")]
    Show {
        /// Name of the host
        #[arg(value_name = "HOST")]
        name: String,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Mark a host as unschedulable; its VMs keep running
    ///
    /// Until the host is uncordoned, `blixard vm restart` is refused for its VMs, and a stopped VM cannot start there.
    #[command(after_long_help = "\
Examples:
  blixard node cordon alpha
  blixard node uncordon alpha")]
    Cordon {
        /// Name of the host
        #[arg(value_name = "HOST")]
        name: NodeName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Mark a cordoned or drained host as schedulable
    ///
    /// Any drain is cancelled, and VMs that were waiting for the host start there. VMs that have left are not moved
    /// back, unless `placement.failback` or `scheduling.rebalance` is set.
    #[command(after_long_help = "\
Examples:
  blixard node uncordon alpha")]
    Uncordon {
        /// Name of the host
        #[arg(value_name = "HOST")]
        name: NodeName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Drain a host: evacuate its VMs and wait until it is empty
    ///
    /// Guests migrate live if they can. The others are stopped, by default four at a time, and each then starts on
    /// another host, or waits for capacity. A VM with replicated volumes moves to its standby. Pinned VMs stay down. So
    /// do VMs with unreplicated volumes on the host, unless they have `volumes.moveOnDrain` or --with-volumes is given.
    /// At least `minAvailable` replicas of a VM keep running (by default all but one), but the drain does not wait for
    /// replicas that can run only on this host. Tasks run to completion. The host remains drained until
    /// `blixard node uncordon`.
    ///
    /// The command prints its plan first. On a terminal, it asks if a VM would stay down or lose its volumes.
    #[command(after_long_help = "\
Examples:
  blixard node drain alpha --dry-run
  blixard node drain alpha
  blixard node drain alpha --with-volumes
  blixard node drain alpha --until-boot --timeout 10m
  blixard node uncordon alpha")]
    Drain(DrainArgs),
    /// Drain and reboot the specified hosts, one at a time
    ///
    /// Starts a rolling reboot, like `blixard rollout reboot`, and returns immediately. VMs that cannot leave a host
    /// are down while it reboots. `blixard status` shows the progress, and `blixard rollout end` cancels the rolling
    /// reboot. To restart a VM, use `blixard vm restart`.
    #[command(after_long_help = "\
Examples:
  blixard node reboot alpha
  blixard node reboot beta gamma")]
    Reboot {
        /// Hosts to reboot
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<NodeName>,
        #[command(flatten)]
        options: rollout::RebootOptions,
    },
    /// Confirm that an unreachable host is down, so that its VMs fail over
    ///
    /// Only VMs with manual failover require confirmation. Pinned VMs, and VMs without an in-sync copy of their
    /// volumes, keep waiting for the host. Its tasks fail. Make sure that the host is powered off: if it is still
    /// running its VMs, they will run twice. The command is refused while the host is reachable or may hold a lease.
    /// The host remains a cluster member and becomes schedulable when it returns.
    #[command(after_long_help = "\
Examples:
  blixard node confirm-dead gamma")]
    ConfirmDead(ConfirmDeadArgs),
    /// Remove a host from the cluster and wait for completion
    ///
    /// The host is drained first, as with `blixard node drain`, and its standby copies move to other hosts that have room.
    /// It then loses its vote, and its agent exits. Another host can then join with the same name. The command is refused
    /// while the host has the volumes of a VM, even replicated ones: move those VMs first, or abandon unreplicated volumes.
    /// Snapshots on the host can no longer be used.
    #[command(after_long_help = "\
Examples:
  blixard node remove delta
  blixard node remove delta --dead    # delta is permanently powered off")]
    #[command(visible_aliases = ["rm", "delete"])]
    Remove(RemoveArgs),
    /// Replace a lost host with a newly installed host of the same name
    ///
    /// The old host is removed as with `blixard node remove --dead`. Make sure that it is powered off, or its VMs will
    /// run twice. The command then waits for the new host to join. It is refused until VMs with an in-sync standby have
    /// failed over, which `blixard node confirm-dead` allows for those with manual failover.
    #[command(after_long_help = "\
Examples:
  blixard node replace gamma")]
    Replace(ReplaceArgs),
}

#[derive(Args, Debug)]
pub struct ConfirmDeadArgs {
    /// Name of the host
    #[arg(value_name = "HOST")]
    name: NodeName,
    /// Abandon the host's volumes that have no in-sync copy: their VMs, including stopped ones, lose their data and
    /// next start with empty volumes
    #[arg(long)]
    abandon_volumes: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Name of the host
    #[arg(value_name = "HOST")]
    name: NodeName,
    /// Remove an unreachable host that is permanently down, and fail over its VMs immediately
    ///
    /// Make sure that the host is powered off: if it is still running its VMs, they will run twice.
    #[arg(long)]
    dead: bool,
    /// Abandon the volumes on the host: their VMs start on other hosts without their data
    #[arg(long)]
    abandon_volumes: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct ReplaceArgs {
    /// Name of the host to replace
    #[arg(value_name = "HOST")]
    name: NodeName,
    /// Abandon the volumes on the old host: their VMs start without their data
    #[arg(long)]
    abandon_volumes: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(command: NodeCommand) -> CliResult {
    match command {
        NodeCommand::Ls { options } => {
            let nodes = get_status(&options).await?.nodes;
            print(&if options.output.json { json::nodes(nodes) } else { text::nodes(&nodes, current_style()) })
        }
        NodeCommand::Show { name, options } => show_one(&options, &name).await,
        NodeCommand::Cordon { name, options } => {
            set_availability(&name, options.path(), proto::Availability::Cordoned, proto::Live::Auto).await?;
            options
                .output
                .print_message(&format!("{name} is cordoned: it accepts no new VMs or tasks, and its VMs keep running"))
        }
        NodeCommand::Uncordon { name, options } => {
            set_availability(&name, options.path(), proto::Availability::Active, proto::Live::Auto).await?;
            options.output.print_message(&format!("{name} is uncordoned"))
        }
        NodeCommand::Drain(args) => drain(&args).await,
        NodeCommand::Reboot { hosts, options } => {
            rollout::reboot(hosts.iter().map(ToString::to_string).collect(), &options).await
        }
        NodeCommand::ConfirmDead(args) => confirm_dead(&args).await,
        NodeCommand::Remove(args) => remove(&args).await,
        NodeCommand::Replace(args) => replace(&args).await,
    }
}

async fn show_one(options: &ReadOptions, name: &str) -> CliResult {
    let reply = get_status(options).await?;
    let node = reply.nodes.iter().find(|node| node.name == name);
    let node = node.ok_or_else(|| CliError::Unknown { kind: "node", name: name.to_owned() })?;
    if options.output.json {
        let here = reply.instances.iter().filter(|instance| instance.node == name).cloned().collect();
        return print(&json::node(node.clone(), here));
    }
    print(&text::node(node, &reply.instances, current_style()))
}

async fn set_availability(
    name: &NodeName,
    socket: &Path,
    availability: proto::Availability,
    live: proto::Live,
) -> Result<Client, CliError> {
    let mut client = connect(socket).await.map_err(CliError::Connect)?;
    let name = name.to_string();
    let availability = availability.into();
    let live = live.into();
    let request =
        proto::SetAvailabilityRequest { name, availability, live, ..proto::SetAvailabilityRequest::default() };
    client.set_availability(request).await.map_err(CliError::Rpc)?;
    Ok(client)
}

async fn confirm_dead(args: &ConfirmDeadArgs) -> CliResult {
    let ConfirmDeadArgs { name, abandon_volumes, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ConfirmDeadRequest { name: name.to_string(), abandon_volumes: *abandon_volumes };
    let what = format!("confirm that {name} is dead");
    let operation = Operation::ConfirmDead(request.clone());
    if confirm.confirm(&mut client, &what, operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    client.confirm_dead(request).await.map_err(CliError::Rpc)?;
    let but = if *abandon_volumes {
        ""
    } else {
        ", except those that are pinned to it or have no in-sync copy of their volumes"
    };
    options.output.print_message(&format!("{name} is confirmed dead: its VMs fail over to other hosts{but}"))
}

/// Starts removing a host once that is confirmed. Returns its node id, or `None` after a dry run.
async fn begin_removal(
    client: &mut Client,
    mut request: proto::RemoveNodeRequest,
    confirm: ConfirmOptions,
    output: OutputFormat,
) -> Result<Option<u64>, CliError> {
    let what = format!("remove the host {}", request.name);
    let operation = Operation::RemoveNode(request.clone());
    let Some(plan) = confirm.confirm(client, &what, operation, output).await? else { return Ok(None) };
    request.accepted_downtime = Some(plan.accepted_downtime());
    Ok(Some(client.remove_node(request).await.map_err(CliError::Rpc)?.into_inner().node))
}

async fn remove(args: &RemoveArgs) -> CliResult {
    let RemoveArgs { name, dead, abandon_volumes, wait, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::RemoveNodeRequest {
        name: name.to_string(),
        dead: *dead,
        abandon_volumes: *abandon_volumes,
        accepted_downtime: None,
    };
    let removal = begin_removal(&mut client, request, *confirm, options.output);
    let Some(node) = removal.await? else { return Ok(ExitCode::SUCCESS) };
    if !wait.waits() {
        return options.output.print_message(&format!("{name} is being removed"));
    }

    // The first status may precede the removal, so a cancellation counts only once the host was seen leaving.
    let was_leaving = Cell::new(false);
    let progress = |status: &proto::StatusReply| {
        let Some(member) = status.nodes.iter().find(|member| member.id == node) else { return WaitState::Done };
        if was_leaving.replace(member.leaving) && !member.leaving {
            return WaitState::Failed(format!(
                "the removal of {name} was cancelled: it has the only reachable copy of a VM's volumes\n\
                 hint: see `blixard status`, and remove it again once that VM is protected"
            ));
        }

        if let Some(error) = drain::failed_route(name, status, "the removal will continue") {
            return WaitState::Failed(error);
        }

        let copies: Vec<_> = drain::copies_on(name, status).map(|instance| instance.name.as_str()).collect();
        WaitState::Pending(match remaining_workloads(member, status) {
            Some(remaining) => remaining,
            None if copies.is_empty() => format!("{name} is empty and is leaving the cluster"),
            None => format!("{name} is still the standby of {}", copies.join(", ")),
        })
    };
    watch(progress, client, options.path(), options.output, |_| format!("{name} is removed")).await
}

async fn replace(args: &ReplaceArgs) -> CliResult {
    let ReplaceArgs { name, abandon_volumes, wait, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::RemoveNodeRequest {
        name: name.to_string(),
        dead: true,
        abandon_volumes: *abandon_volumes,
        accepted_downtime: None,
    };
    let removal = begin_removal(&mut client, request, *confirm, options.output);
    let Some(old) = removal.await? else { return Ok(ExitCode::SUCCESS) };
    if !wait.waits() {
        return options.output.print_message(&format!("the old {name} is being removed; the new host can then join"));
    }
    let progress = |status: &proto::StatusReply| {
        let new = status.nodes.iter().find(|member| member.name == name.as_str() && member.id != old);
        match new.map(|member| &member.worker) {
            None => WaitState::Pending(format!("the old {name} is removed; waiting for the new host to join")),
            Some(None) => WaitState::Pending(format!("the new {name} has joined; waiting for its inventory")),
            Some(Some(_)) => WaitState::Done,
        }
    };
    watch(progress, client, options.path(), options.output, |_| format!("{name} is replaced")).await
}
