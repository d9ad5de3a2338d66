//! `blixard node`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use blixard_core::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::state::{Availability, InstanceState};
use clap::{Args, Subcommand};

use super::rollout;
use crate::client::lookup::get_status;
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::confirm::{ConfirmOptions, Confirmed};
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, ReadOptions, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::{json, text};
use crate::values::duration;

/// Timeout for seeing a quorum. It leaves ample time for a leader election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

const NO_QUORUM: &str = "cannot move VMs: the cluster has no quorum";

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
        name: String,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Mark a host as unschedulable; its VMs keep running
    #[command(after_long_help = "\
Examples:
  blixard node cordon alpha
  blixard node uncordon alpha")]
    Cordon {
        /// Name of the host
        name: NodeName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Mark a cordoned or drained host as schedulable
    ///
    /// VMs with volumes on the host restart there. Other VMs are not moved back.
    #[command(after_long_help = "\
Examples:
  blixard node uncordon alpha")]
    Uncordon {
        /// Name of the host
        name: NodeName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Drain a host: evacuate its VMs and wait until it is empty
    ///
    /// VMs are stopped one at a time. Each then starts on another host, or waits for capacity. At least `minAvailable`
    /// replicas of a VM keep running (by default all but one). VMs with volumes on the host remain stopped. Tasks run
    /// to completion. The host remains drained until `blixard node uncordon`.
    ///
    /// The command prints its plan first. On a terminal, it asks if a VM would stay down or lose its volumes.
    #[command(after_long_help = "\
Examples:
  blixard node drain alpha --dry-run
  blixard node drain alpha
  blixard node drain alpha --until-boot --timeout 10m
  blixard node uncordon alpha")]
    Drain(DrainArgs),
    /// Drain and reboot the specified hosts, one at a time
    ///
    /// Starts a rolling reboot, like `blixard rollout reboot`, and returns immediately. `blixard status` shows the
    /// progress, and `blixard rollout end` cancels the rolling reboot. To restart a VM, use `blixard vm restart`.
    #[command(after_long_help = "\
Examples:
  blixard node reboot alpha
  blixard node reboot beta gamma")]
    Reboot {
        /// Hosts to reboot
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<NodeName>,
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Confirm that an unreachable host is down, so that its VMs fail over
    ///
    /// Only VMs with manual failover require confirmation. Make sure that the host is powered off: if it is still
    /// running its VMs, they will run twice. The command is refused while the host is reachable or may hold a lease.
    /// The host remains a cluster member and becomes schedulable when it returns.
    #[command(after_long_help = "\
Examples:
  blixard node confirm-dead gamma")]
    ConfirmDead(ConfirmDeadArgs),
    /// Remove a host from the cluster and wait for completion
    ///
    /// The host is drained first, as with `blixard node drain`. It then loses its vote, and its agent exits. Another
    /// host can then join with the same name.
    #[command(after_long_help = "\
Examples:
  blixard node remove delta
  blixard node remove delta --dead    # delta is permanently powered off")]
    #[command(visible_aliases = ["rm", "delete"])]
    Remove(RemoveArgs),
    /// Replace a lost host with a newly installed host of the same name
    ///
    /// The old host is removed as with `blixard node remove --dead`. Make sure that it is powered off, or its VMs will
    /// run twice. The command then waits for the new host to join.
    #[command(after_long_help = "\
Examples:
  blixard node replace gamma")]
    Replace(ReplaceArgs),
}

#[derive(Args, Debug)]
pub struct DrainArgs {
    /// Name of the host
    name: NodeName,
    /// Also start VMs with volumes on other hosts, without their data
    #[arg(long)]
    abandon_volumes: bool,
    /// Uncordon the host after its next boot, unless it was already cordoned or drained
    #[arg(long)]
    until_boot: bool,
    /// Maximum time to wait, such as 90s or 10m; the drain continues after a timeout
    #[arg(long, value_name = "TIME", value_parser = duration, allow_hyphen_values = true)]
    timeout: Option<Duration>,
    /// Return immediately; the drain continues in the background
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct ConfirmDeadArgs {
    /// Name of the host
    name: NodeName,
    /// Also start VMs with volumes on other hosts, without their data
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
    name: NodeName,
    /// Remove an unreachable host that is permanently down, and fail over its VMs immediately
    ///
    /// Make sure that the host is powered off: if it is still running its VMs, they will run twice.
    #[arg(long)]
    dead: bool,
    /// Abandon the volumes on the host: their VMs start on other hosts without their data
    #[arg(long)]
    abandon_volumes: bool,
    /// Return immediately; the removal continues in the background
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct ReplaceArgs {
    /// Name of the host to replace
    name: NodeName,
    /// Abandon the volumes on the old host: their VMs start without their data
    #[arg(long)]
    abandon_volumes: bool,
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
            set_availability(&name, options.path(), proto::Availability::Cordoned).await?;
            options
                .output
                .print_message(&format!("{name} is cordoned: it accepts no new VMs or tasks, and its VMs keep running"))
        }
        NodeCommand::Uncordon { name, options } => {
            set_availability(&name, options.path(), proto::Availability::Active).await?;
            options.output.print_message(&format!("{name} is uncordoned"))
        }
        NodeCommand::Drain(args) => drain(&args).await,
        NodeCommand::Reboot { hosts, confirm, options } => {
            rollout::reboot(hosts.iter().map(ToString::to_string).collect(), confirm, &options).await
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
) -> Result<Client, CliError> {
    let mut client = connect(socket).await.map_err(CliError::Connect)?;
    let (name, availability) = (name.to_string(), availability.into());
    let request = proto::SetAvailabilityRequest { name, availability, ..proto::SetAvailabilityRequest::default() };
    client.set_availability(request).await.map_err(CliError::Rpc)?;
    Ok(client)
}

async fn drain(args: &DrainArgs) -> CliResult {
    let DrainArgs { name, abandon_volumes, until_boot, timeout, no_wait, confirm, options } = args;
    let wanted = if *until_boot { proto::Availability::Rebooting } else { proto::Availability::Draining };
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let mut request = proto::SetAvailabilityRequest {
        name: name.to_string(),
        availability: wanted.into(),
        abandon_volumes: *abandon_volumes,
        accepted_downtime: None,
    };
    let (what, operation) = (format!("drain {name}"), Operation::SetAvailability(request.clone()));
    let Some(plan) = confirm.confirm(&mut client, &what, operation, options.output).await? else {
        return Ok(ExitCode::SUCCESS);
    };
    request.accepted_downtime = plan.accepted_downtime();
    client.set_availability(request).await.map_err(CliError::Rpc)?;
    if *no_wait {
        return options.output.print_message(&format!("{name} is being drained"));
    }
    let watched = watch(
        |status| drain_progress(name, status),
        client,
        options.path(),
        options.output,
        |status| drain_summary(name, Some(&plan), status),
    );
    let Some(limit) = timeout else { return watched.await };
    let too_long = |_| CliError::NotDrained { name: name.to_string(), seconds: limit.as_secs() };
    tokio::time::timeout(*limit, watched).await.map_err(too_long)?
}

/// Drains a node until its next boot, provided that there is a quorum. The inner error means that the wait was
/// interrupted and can be retried.
pub async fn drain_until_boot(name: &NodeName, socket: &Path) -> Result<CliResult, CliError> {
    // Without a quorum, a proposal would block for longer and delay the shutdown.
    let without_quorum = |_| Err(CliError::Aborted(NO_QUORUM.to_owned()));
    tokio::time::timeout(QUORUM_TIMEOUT, wait_for_quorum(socket)).await.unwrap_or_else(without_quorum)?;
    let client = set_availability(name, socket, proto::Availability::Rebooting).await?;
    let progress = |status: &proto::StatusReply| match &status.cluster {
        Some(cluster) if cluster.quorum => drain_progress(name, status),
        _ => WaitState::Failed(NO_QUORUM.to_owned()),
    };
    Ok(watch(progress, client, socket, OutputFormat::TEXT, |status| drain_summary(name, None, status)).await)
}

/// Waits until the local agent reports a quorum.
async fn wait_for_quorum(socket: &Path) -> Result<(), CliError> {
    let request = proto::StatusRequest { freshness: proto::Freshness::Stale.into() };
    let mut client = connect(socket).await.map_err(CliError::Connect)?;
    let mut replies = client.watch_status(request).await.map_err(CliError::Rpc)?.into_inner();
    while let Some(reply) = replies.message().await.map_err(CliError::Rpc)? {
        if reply.cluster.is_some_and(|cluster| cluster.quorum) {
            return Ok(());
        }
    }
    Err(CliError::AgentStopped { path: socket.to_owned() })
}

/// Returns the final message of a drain. It names all VMs with a pending instance, whichever host that was on.
/// `plan` is `None` for the drain of a host that is shutting down.
fn drain_summary(name: &NodeName, plan: Option<&Confirmed>, status: &proto::StatusReply) -> String {
    // Several instances can be about to be placed although only some of them fit.
    let is_down = |instance: &&proto::Instance| {
        instance.state() == Some(InstanceState::Pending)
            && (!instance.is_about_to_be_placed() || plan.is_some_and(|plan| plan.leaves_down(&instance.name)))
    };
    let down = status.instances.iter().filter(is_down);
    let vms = Vec::from_iter(down.clone().map(|instance| instance.vm.as_str()).collect::<BTreeSet<_>>()).join(", ");
    let but = if vms.is_empty() || plan.is_none() {
        String::new()
    } else {
        format!(", but these VMs have instances that are down: {vms}")
    };
    let lines = down.map(|instance| format!("{} is pending: {}\n", instance.name, instance.reason));
    lines.chain([format!("{name} is empty{but}")]).collect()
}

/// Returns the progress of a drain.
fn drain_progress(name: &NodeName, status: &proto::StatusReply) -> WaitState {
    let Some(member) = status.nodes.iter().find(|member| member.name == name.as_str()) else {
        return WaitState::Failed(format!("{name} is no longer a cluster member"));
    };
    if !member.availability().is_some_and(Availability::is_draining) {
        return WaitState::Failed(format!(
            "the drain of {name} was cancelled: the host is now {}",
            member.availability
        ));
    }
    remaining_workloads(member, status).map_or(WaitState::Done, WaitState::Pending)
}

/// Describes the instances and tasks that remain on a draining node and why, or returns `None` if it is empty.
fn remaining_workloads(member: &proto::Node, status: &proto::StatusReply) -> Option<String> {
    let there: Vec<_> = status.instances.iter().filter(|instance| instance.node == member.name).collect();
    let tasks = (member.held as usize).saturating_sub(there.len());
    let held = format!("{} and {}", text::count(there.len(), "instance"), text::count(tasks, "task"));
    let mut text = format!("{} still has {held}", member.name);
    for instance in there.iter().filter(|instance| !instance.reason.is_empty()) {
        let _ = write!(text, "; {} is {}: {}", instance.name, instance.state, instance.reason);
    }
    (member.held > 0).then_some(text)
}

async fn confirm_dead(args: &ConfirmDeadArgs) -> CliResult {
    let ConfirmDeadArgs { name, abandon_volumes, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ConfirmDeadRequest { name: name.to_string(), abandon_volumes: *abandon_volumes };
    let (what, operation) = (format!("confirm that {name} is dead"), Operation::ConfirmDead(request.clone()));
    if confirm.confirm(&mut client, &what, operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    client.confirm_dead(request).await.map_err(CliError::Rpc)?;
    let but = if *abandon_volumes { "" } else { ", except those that have volumes on it or are pinned to it" };
    options.output.print_message(&format!("{name} is confirmed dead: its VMs fail over to other hosts{but}"))
}

/// Starts removing a host once that is confirmed. Returns its node id, or `None` after a dry run.
async fn begin_removal(
    client: &mut Client,
    name: &NodeName,
    dead: bool,
    abandon_volumes: bool,
    confirm: ConfirmOptions,
    output: OutputFormat,
) -> Result<Option<u64>, CliError> {
    let mut request =
        proto::RemoveNodeRequest { name: name.to_string(), dead, abandon_volumes, accepted_downtime: None };
    let (what, operation) = (format!("remove the host {name}"), Operation::RemoveNode(request.clone()));
    let Some(plan) = confirm.confirm(client, &what, operation, output).await? else { return Ok(None) };
    request.accepted_downtime = plan.accepted_downtime();
    Ok(Some(client.remove_node(request).await.map_err(CliError::Rpc)?.into_inner().node))
}

async fn remove(args: &RemoveArgs) -> CliResult {
    let RemoveArgs { name, dead, abandon_volumes, no_wait, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let removal = begin_removal(&mut client, name, *dead, *abandon_volumes, *confirm, options.output);
    let Some(node) = removal.await? else { return Ok(ExitCode::SUCCESS) };
    if *no_wait {
        return options.output.print_message(&format!("{name} is being removed"));
    }
    let progress = |status: &proto::StatusReply| {
        let Some(member) = status.nodes.iter().find(|member| member.id == node) else { return WaitState::Done };
        WaitState::Pending(
            remaining_workloads(member, status)
                .unwrap_or_else(|| format!("{name} is empty and is leaving the cluster")),
        )
    };
    watch(progress, client, options.path(), options.output, |_| format!("{name} is removed")).await
}

async fn replace(args: &ReplaceArgs) -> CliResult {
    let ReplaceArgs { name, abandon_volumes, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let removal = begin_removal(&mut client, name, true, *abandon_volumes, *confirm, options.output);
    let Some(old) = removal.await? else { return Ok(ExitCode::SUCCESS) };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_reports_the_remaining_workloads_and_their_reasons() {
        let member = |held| proto::Node { name: "alpha".to_owned(), held, ..proto::Node::default() };
        let instance = |name: &str, node: &str, reason: &str| {
            let [name, node, reason] = [name, node, reason].map(str::to_owned);
            proto::Instance { name, node, reason, state: "running".to_owned(), ..proto::Instance::default() }
        };
        let instances = vec![instance("web-0", "alpha", "it stays"), instance("web-1", "beta", "")];
        let status = proto::StatusReply { instances, ..proto::StatusReply::default() };
        let text = "alpha still has 1 instance and 1 task; web-0 is running: it stays";
        assert_eq!(remaining_workloads(&member(2), &status).as_deref(), Some(text));
        let nothing = proto::StatusReply::default();
        assert_eq!(
            remaining_workloads(&member(1), &nothing).as_deref(),
            Some("alpha still has 0 instances and 1 task")
        );
        assert_eq!(remaining_workloads(&member(0), &nothing), None);
    }
}
