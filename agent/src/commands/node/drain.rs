//! `blixard node drain`, and the drain of a host that is shutting down.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::state::{Availability, InstanceState, StandbyPurpose, VolumeOperation};
use blixard_sys::amounts;
use clap::Args;

use super::set_availability;
use super::volume_work::VolumeWork;
use crate::client::wait::{WaitState, watch, watch_with_meter};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{LiveOptions, OutputFormat, WaitByDefault, WriteOptions};
use crate::output::migrations;
use crate::output::volumes::copy_progress;
use crate::values::duration;

/// Timeout for seeing a quorum. It leaves ample time for a leader election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

const NO_QUORUM: &str = "cannot move VMs: the cluster has no quorum";

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("timeout")))]
pub struct DrainArgs {
    /// Name of the host
    #[arg(value_name = "HOST")]
    name: NodeName,
    /// Abandon the host's volumes that have no in-sync copy: their VMs, including stopped ones, lose their data and
    /// next start with empty volumes
    #[arg(long)]
    abandon_volumes: bool,
    /// Copy unreplicated volumes to other hosts, so that their VMs move too
    #[arg(long, conflicts_with = "abandon_volumes")]
    with_volumes: bool,
    #[command(flatten)]
    live: LiveOptions,
    /// Uncordon the host after its next boot, unless it was already cordoned or drained
    #[arg(long)]
    until_boot: bool,
    /// Maximum time to wait, such as 90s or 10m, after the last progress of any copy; the drain continues after a timeout
    #[arg(long, value_name = "TIME", value_parser = duration, allow_hyphen_values = true)]
    timeout: Option<Duration>,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub(super) async fn drain(args: &DrainArgs) -> CliResult {
    let DrainArgs { name, abandon_volumes, with_volumes, live, until_boot, wait, confirm, options, .. } = args;
    let wanted = if *until_boot { proto::Availability::Rebooting } else { proto::Availability::Draining };
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let mut request = proto::SetAvailabilityRequest {
        name: name.to_string(),
        availability: wanted.into(),
        abandon_volumes: *abandon_volumes,
        accepted_downtime: None,
        with_volumes: *with_volumes,
        live: live.mode(),
    };

    let what = format!("drain {name}");
    let operation = Operation::SetAvailability(request.clone());
    let Some(plan) = confirm.confirm(&mut client, &what, operation, options.output).await? else {
        return Ok(ExitCode::SUCCESS);
    };

    request.accepted_downtime = Some(plan.accepted_downtime());
    client.set_availability(request).await.map_err(CliError::Rpc)?;

    if !wait.waits() {
        return options.output.print_message(&format!("{name} is being drained"));
    }
    wait_until_drained(client, args, &plan).await
}

/// Shows the progress of a drain until the host is empty. `--timeout` counts from the last progress of any copy.
async fn wait_until_drained(client: Client, args: &DrainArgs, plan: &proto::OperationPlan) -> CliResult {
    let DrainArgs { name, timeout, options, .. } = args;
    let work = RefCell::new(VolumeWork::default());
    let progressed_at = Cell::new(Instant::now());
    let measure = |status: &proto::StatusReply| {
        let has_advanced = work.borrow_mut().has_advanced(name.as_str(), status);
        let migrating = migrating_from(name, status);
        // A live migration has a timeout of its own, so it counts as progress for as long as it runs.
        if has_advanced || migrating.is_some() {
            progressed_at.set(Instant::now());
        }

        let mut with_volumes = status.instances.iter().filter(|instance| instance.volumes_host == name.as_str());
        migrating.and_then(migrations::line).or_else(|| with_volumes.find_map(copy_progress))
    };

    let watched = watch_with_meter(
        |status| match failed_route(name, status, "repeat the drain") {
            Some(error) => WaitState::Failed(error),
            None => drain_progress(name, status),
        },
        measure,
        client,
        options.path(),
        options.output,
        |status| drain_summary(name, Some(plan), status),
    );
    let Some(limit) = timeout else { return watched.await };

    let mut watched = std::pin::pin!(watched);
    loop {
        let remaining = limit.saturating_sub(progressed_at.get().elapsed());
        if let Ok(ended) = tokio::time::timeout(remaining, &mut watched).await {
            return ended;
        }
        if progressed_at.get().elapsed() >= *limit {
            return Err(CliError::NotDrained { name: name.to_string(), seconds: limit.as_secs() });
        }
    }
}

/// Returns an instance on `host` whose live migration reports progress.
fn migrating_from<'a>(host: &NodeName, status: &'a proto::StatusReply) -> Option<&'a proto::Instance> {
    let mut placed = status.instances.iter().filter(|instance| instance.node == host.as_str());
    placed.find(|instance| instance.migration.as_ref().is_some_and(|migration| migration.progress.is_some()))
}

/// Drains a node until its next boot, provided that there is a quorum. The inner error means that the wait was
/// interrupted and can be retried.
pub async fn drain_until_boot(name: &NodeName, socket: &Path, live: proto::Live) -> Result<CliResult, CliError> {
    // Without a quorum, a proposal would block for longer and delay the shutdown.
    let without_quorum = |_| Err(CliError::Aborted(NO_QUORUM.to_owned()));
    tokio::time::timeout(QUORUM_TIMEOUT, wait_for_quorum(socket)).await.unwrap_or_else(without_quorum)?;
    let client = set_availability(name, socket, proto::Availability::Rebooting, live).await?;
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
fn drain_summary(name: &NodeName, plan: Option<&proto::OperationPlan>, status: &proto::StatusReply) -> String {
    // Several instances can be about to be placed although only some of them fit.
    let is_down = |instance: &&proto::Instance| {
        instance.state() == Some(InstanceState::Pending)
            && (!instance.about_to_be_placed() || plan.is_some_and(|plan| plan.leaves_down(&instance.name)))
    };
    let down = status.instances.iter().filter(is_down);
    let vms = Vec::from_iter(down.clone().map(|instance| instance.vm.as_str()).collect::<BTreeSet<_>>()).join(", ");
    let but = if vms.is_empty() || plan.is_none() {
        String::new()
    } else {
        format!(", but these VMs have instances that are down: {vms}")
    };
    let lines = down.map(|instance| format!("{} is pending: {}\n", instance.name, instance.reason));
    let is_reachable = |host: &str| status.nodes.iter().any(|node| node.name == host && node.alive);
    let sole = copies_on(name, status).filter(|instance| !is_reachable(&instance.volumes_host));
    let sole: Vec<_> = sole.map(|instance| instance.name.as_str()).collect();
    let summary = if sole.is_empty() {
        format!("{name} is empty{but}")
    } else {
        format!("{name} runs no VMs, but has the only reachable copy of {}", sole.join(", "))
    };
    lines.chain([summary]).collect()
}

/// Returns the instances of which the host is a standby.
pub(super) fn copies_on<'a>(
    name: &NodeName,
    status: &'a proto::StatusReply,
) -> impl Iterator<Item = &'a proto::Instance> {
    status
        .instances
        .iter()
        .filter(|one| one.standby.iter().chain(&one.previous_standby).any(|copy| copy.host == name.as_str()))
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

/// Returns the error of a drain or removal that has only routes left to wait for, of which a provider has refused one.
///
/// The drain of a shutdown waits for a retry instead, because its failure would only end the traffic sooner.
pub(super) fn failed_route(name: &NodeName, status: &proto::StatusReply, next_step: &str) -> Option<String> {
    let member = status.nodes.iter().find(|member| member.name == name.as_str())?;
    let failed = member.awaited_routes.iter().find(|route| route.has_failed)?;
    let has_workloads = member.tasks > 0
        || status.instances.iter().any(|instance| instance.node == member.name)
        || !floating_on(&member.name, status).is_empty();
    (!has_workloads).then(|| {
        format!(
            "{name} may still receive the traffic of a floating address: {}\n\
             hint: keep {name} running; fix the cause, and {next_step}",
            failed.reason
        )
    })
}

/// Describes the instances and tasks that remain on a draining node and why, or returns `None` if it is empty.
pub(super) fn remaining_workloads(member: &proto::Node, status: &proto::StatusReply) -> Option<String> {
    let host = &member.name;
    let leaving: Vec<_> = status.instances.iter().filter(|instance| awaits_copy_from(host, instance)).collect();
    let backups = departing_backups(host, status);
    if member.held == 0 && leaving.is_empty() && backups.is_empty() {
        return None;
    }

    let placed: Vec<_> = status.instances.iter().filter(|instance| instance.node == *host).collect();
    let held =
        format!("{} and {}", amounts::count(placed.len(), "instance"), amounts::count(member.tasks as usize, "task"));

    let mut clauses = vec![format!("{host} still has {held}")];
    for address in floating_on(host, status) {
        clauses.push(format!("it has not released the floating address {address}"));
    }
    clauses.extend(member.awaited_routes.iter().map(|route| route.reason.clone()));
    for instance in placed.into_iter().chain(leaving) {
        if !instance.reason.is_empty() {
            clauses.push(why_remaining(instance, host, status));
        }
    }
    for instance in backups {
        clauses.push(format!("the backup of {instance} has yet to follow its volumes"));
    }
    Some(clauses.join("; "))
}

/// Returns the floating addresses that `host` holds.
fn floating_on<'a>(host: &str, status: &'a proto::StatusReply) -> BTreeSet<&'a str> {
    let ports = status.services.iter().flat_map(|service| &service.ports);
    ports.filter(|port| port.holder == host).map(|port| port.address.as_str()).collect()
}

/// Returns whether an instance has stopped but still needs `host`, which has its volumes. It does so until its standby
/// has closed a complete copy.
fn awaits_copy_from(host: &str, instance: &proto::Instance) -> bool {
    let is_swapping = instance.standby.is_some() && instance.about_to_be_placed();
    instance.node.is_empty() && instance.volumes_host == host && (is_moving_volumes(instance) || is_swapping)
}

/// Returns whether the instance's standby is the target of a move, as opposed to a replica.
fn is_moving_volumes(instance: &proto::Instance) -> bool {
    instance.standby.as_ref().and_then(proto::Standby::purpose) == Some(StandbyPurpose::Move)
}

/// Describes why an instance has not left `host` yet.
fn why_remaining(instance: &proto::Instance, host: &str, status: &proto::StatusReply) -> String {
    let proto::Instance { name, state, reason, .. } = instance;
    if instance.node.is_empty()
        && let Some(stuck) = status.problem_details.iter().find(|problem| problem.is_stuck_move_of(name))
    {
        return stuck.line();
    }

    if instance.about_to_be_placed() && !is_moving_volumes(instance) {
        return format!(
            "{name} is down until its standby has synced and closed its copy; `blixard node uncordon {host}` starts it again"
        );
    }
    format!("{name} is {state}: {reason}")
}

/// Returns the instances whose volumes have left `host`, which still has a backup of them to hand over.
fn departing_backups<'a>(host: &str, status: &'a proto::StatusReply) -> Vec<&'a str> {
    let backups =
        status.volume_jobs.iter().filter(|job| job.host == host && job.operation() == Some(VolumeOperation::Backup));
    let backed_up: BTreeSet<_> = backups.filter_map(proto::VolumeJob::instance).collect();
    let departed = status.instances.iter().filter(|one| !one.volumes_host.is_empty() && one.volumes_host != host);
    departed.map(|one| one.name.as_str()).filter(|name| backed_up.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_reports_the_remaining_workloads_and_their_reasons() {
        let member =
            |held: u32| proto::Node { name: "alpha".to_owned(), held, tasks: held.min(1), ..proto::Node::default() };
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

    #[test]
    fn a_providers_error_fails_a_drain_once_nothing_else_remains() {
        let name: NodeName = "alpha".parse().unwrap();
        let status = |tasks, has_failed| {
            let awaited_routes = vec![proto::AwaitedRoute { reason: "no route".into(), has_failed, ..<_>::default() }];
            let nodes =
                vec![proto::Node { name: name.to_string(), held: tasks + 1, tasks, awaited_routes, ..<_>::default() }];
            proto::StatusReply { nodes, ..<_>::default() }
        };
        let fails =
            [(0, false), (1, true), (0, true)].map(|(tasks, failed)| failed_route(&name, &status(tasks, failed), ""));
        assert_eq!(fails.map(|error| error.is_some()), [false, false, true]);
        let waiting = status(0, false);
        let text = "alpha still has 0 instances and 0 tasks; no route";
        assert_eq!(remaining_workloads(&waiting.nodes[0], &waiting).as_deref(), Some(text));
    }

    #[test]
    fn a_drain_waits_for_the_handover_of_a_backup_but_not_for_one_that_stays() {
        let member = proto::Node { name: "alpha".to_owned(), ..<_>::default() };
        let spec = Some(proto::VolumeJobSpec::new(VolumeOperation::Backup, &"db-0"));
        let waits = ["beta", "alpha"].map(|host| {
            let instances = vec![proto::Instance { name: "db-0".into(), volumes_host: host.into(), ..<_>::default() }];
            let volume_jobs = vec![proto::VolumeJob { host: "alpha".into(), spec: spec.clone(), ..<_>::default() }];
            remaining_workloads(&member, &proto::StatusReply { instances, volume_jobs, ..<_>::default() }).is_some()
        });
        assert_eq!(waits, [true, false]);
    }
}
