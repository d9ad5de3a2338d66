//! Assembles the cluster status from this node's state.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_core::state::State;
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;
use tonic::Status;

use super::host_loss::check_survival;
use super::host_reports;
use crate::api::view::leaderless::{Awaited, UnregisteredReboot};
use crate::api::view::standbys::Relays;
use crate::api::{ApiService, to_status, view};

/// Maximum time for which one read may block state changes, once it has covered `MIN_PAGE_SIZE` instances.
const MAX_READ_TIME: Duration = Duration::from_millis(2);
const MIN_PAGE_SIZE: usize = 200;

/// Returns the full status. A read blocks applying entries, so instances are read in pages with a yield in between.
/// Later pages may therefore be newer than the index in the reply.
pub(crate) async fn status(api: &ApiService, handle: &Handle) -> Result<proto::StatusReply, Status> {
    let reports = &api.host_reports;
    let relays = host_reports::relays(&reports.borrow());
    let routes = host_reports::provider_routes(&reports.borrow());
    let first = handle
        .read(|state, raft_status| (view::overview(state, raft_status, &routes), timed_page(state, &relays, None)));
    let (mut reply, mut page) = first.map_err(|error| to_status(&error))?;

    show_lost_quorum(handle, &mut reply);
    show_upgrade(handle, &mut reply)?;
    show_lagging_servers(api, handle, &mut reply)?;
    show_certificate_expiry(handle, &mut reply);
    show_unjoined_servers(api, handle, &mut reply)?;
    show_own_port_faults(api, &mut reply);
    host_reports::show(&reports.borrow(), Instant::now(), &mut reply);

    loop {
        reply.instances.extend(page.instances);
        reply.add_problems(page.problems);
        let Some(last) = page.last else { break };
        tokio::task::yield_now().await;
        page = handle.read(|state, _| timed_page(state, &relays, Some(&last))).map_err(|error| to_status(&error))?;
    }

    // These steps amend the instances, so they come after the last page.
    view::leaderless::show_unreachable(&unreachable_without_quorum(api, handle)?, &mut reply);
    if let Some(rebooted) = unregistered_reboot(api, handle)? {
        view::leaderless::show_rebooted(&rebooted, &mut reply);
    }
    let is_level_outdated = handle.outdated_level().is_some();
    if is_level_outdated {
        view::upgrade::show_unreported(&upgraded_hosts(handle)?, &mut reply);
    }
    host_reports::show_suspensions(&reports.borrow(), &mut reply);
    host_reports::show_guests(&reports.borrow(), reply.instances.iter_mut(), &mut reply.problem_details);
    view::snapshots::explain_waits(&mut reply);

    let mut survival = check_survival(handle, &api.survival).await?;
    if is_level_outdated {
        survival.unknown.insert(0, view::upgrade::NO_FAILOVER.to_owned());
    }
    if lacks_quorum(&reply) {
        survival.unknown.insert(0, "this host has no quorum, and nothing fails over without one".to_owned());
    }
    reply.add_problems(view::survival::problem(&survival));

    if let Some(later) = handle.later_epoch() {
        advise_only_rejoin(&later.to_string(), &mut reply);
    }
    Ok(proto::StatusReply { survival: Some(survival), ..reply })
}

/// Returns the page of instances that follows `after`, and ends it when the time for one read is used up.
fn timed_page(state: &State, relays: &Relays, after: Option<&InstanceId>) -> view::Page {
    let until = Instant::now() + MAX_READ_TIME;
    view::page(state, relays, after, |count| count < MIN_PAGE_SIZE || Instant::now() < until)
}

fn lacks_quorum(reply: &proto::StatusReply) -> bool {
    reply.cluster.as_ref().is_some_and(|cluster| !cluster.quorum)
}

/// Adds this host's advice on how to recover, if it has no quorum.
fn show_lost_quorum(handle: &Handle, reply: &mut proto::StatusReply) {
    if lacks_quorum(reply)
        && let Some(text) = handle.recovery_hint()
    {
        let ErrorText { message, hint } = ErrorText::parse(&text);
        reply.add_problems([Problem::new(
            ProblemCode::QuorumLost,
            Subject::Cluster,
            message,
            hint.unwrap_or_default(),
        )]);
    }
}

/// Adds the outlook for an upgrade of the cluster, and its problem.
fn show_upgrade(handle: &Handle, reply: &mut proto::StatusReply) -> Result<(), Status> {
    let outdated = handle.outdated_level().map(|outdated| view::upgrade::outdated_problem(&outdated));
    let is_outdated = outdated.is_some();
    reply.add_problems(outdated);

    let Some(outlook) = handle.outlook() else { return Ok(()) };
    // The outlook is refreshed only some time after the level has been raised.
    if handle.read(|state, _| state.level() >= Some(outlook.level)).map_err(|error| to_status(&error))? {
        return Ok(());
    }
    let (upgrade, problem) = handle
        .read(|state, _| (view::upgrade::upgrade(state, &outlook, now()), view::upgrade::problem(state, &outlook)))
        .map_err(|error| to_status(&error))?;

    if let Some(cluster) = &mut reply.cluster {
        cluster.upgrade = Some(upgrade);
    }
    // At an outdated level, the agents wait, and not their manifests.
    if !is_outdated {
        reply.add_problems(problem);
    }
    Ok(())
}

/// Returns the names of the hosts that wait for the raise of an outdated level, including this one.
fn upgraded_hosts(handle: &Handle) -> Result<BTreeSet<String>, Status> {
    let others = handle.outlook().map_or_default(|upgrade| upgrade.awaited_by);
    let names = handle.read(|state, raft_status| {
        others.into_iter().chain([raft_status.node]).map(|node| state.name_of(node)).collect()
    });
    names.map_err(|error| to_status(&error))
}

/// Marks the reachable servers that do not follow the leader as out of sync, and adds their problems.
fn show_lagging_servers(api: &ApiService, handle: &Handle, reply: &mut proto::StatusReply) -> Result<(), Status> {
    let lagging = handle.lagging();
    if lagging.is_empty() {
        return Ok(());
    }

    let mut slow_disks = Vec::new();
    for node in &mut reply.nodes {
        let id = NodeId(node.id);
        node.out_of_sync |= node.alive && lagging.contains(&id);
        if node.out_of_sync && host_reports::has_slow_disk(&api.host_reports.borrow(), &node.name) {
            slow_disks.push(id);
        }
    }

    let problems = handle.read(|state, _| view::lagging(state, &lagging, &slow_disks));
    reply.add_problems(problems.map_err(|error| to_status(&error))?);
    Ok(())
}

fn show_certificate_expiry(handle: &Handle, reply: &mut proto::StatusReply) {
    if let Some(certificate) = handle.certificate()
        && let Some(cluster) = &mut reply.cluster
    {
        cluster.certificate_expires = certificate.expires.0;
    }
}

/// Adds the problems of the servers that hosts list, and that have not joined.
fn show_unjoined_servers(api: &ApiService, handle: &Handle, reply: &mut proto::StatusReply) -> Result<(), Status> {
    let listed = host_reports::listed_servers(&api.host_reports.borrow());
    let problems = handle.read(|state, _| view::unjoined::problems(state, listed));
    reply.add_problems(problems.map_err(|error| to_status(&error))?);
    Ok(())
}

fn show_own_port_faults(api: &ApiService, reply: &mut proto::StatusReply) {
    let host = reply.cluster.as_ref().map_or_default(|cluster| cluster.answered_by.clone());
    reply.add_problems(api.ports.borrow().faults.values().map(|fault| view::port_fault(&host, fault)));
}

/// Replaces all hints on a host of an earlier epoch, because they would give up the hosts that have the current data.
fn advise_only_rejoin(reason: &str, reply: &mut proto::StatusReply) {
    let ErrorText { message, hint } = ErrorText::parse(reason);
    let hint = hint.unwrap_or_default();
    let mut problems = std::mem::take(&mut reply.problem_details);
    problems.retain(|problem| problem.message != message);
    for problem in &mut problems {
        // An unreachable host is notified first, so its hint has the cause too.
        let is_host = problem.code == ProblemCode::HostUnreachable.as_str();
        problem.hint = if is_host { format!("{message}; {hint}") } else { String::new() };
    }
    problems.insert(0, Problem::new(ProblemCode::RejoinPending, Subject::Cluster, message, hint));
    reply.problems.clear();
    reply.add_problems(problems);
}

/// Corrects explanations for the hosts whose loss or reboot no leader could record.
pub(crate) fn explain_unreachable(api: &ApiService, instances: &mut [proto::Explained]) -> Result<(), Status> {
    let unreachable = unreachable_without_quorum(api, &api.handle()?)?;
    let hosts: BTreeSet<String> = api.read(|state, _| {
        unreachable.iter().filter(|node| state.is_alive(**node)).map(|node| state.name_of(*node)).collect()
    })?;
    let rebooted = unregistered_reboot(api, &api.handle()?)?;
    for explained in instances {
        view::leaderless::explain_unreachable(&hosts, explained);
        if let Some(rebooted) = &rebooted {
            view::leaderless::explain_rebooted(rebooted, explained);
        }
    }
    Ok(())
}

/// Returns this host's reboot, if the host has not registered it. It starts no VM before that.
pub(crate) fn unregistered_reboot(api: &ApiService, handle: &Handle) -> Result<Option<UnregisteredReboot>, Status> {
    let is_level_outdated = handle.outdated_level().is_some();
    let read = handle.read(|state, raft_status| {
        let member = state.nodes().get(&raft_status.node)?;
        let has_rebooted = member.boot? != *api.boot.get()?;
        let awaits = if !raft_status.has_quorum() {
            Awaited::Quorum
        } else if is_level_outdated {
            Awaited::FeatureLevel
        } else {
            Awaited::Registration
        };
        has_rebooted.then(|| UnregisteredReboot { host: member.name.to_string(), awaits })
    });
    read.map_err(|error| to_status(&error))
}

/// Returns the hosts that this server finds unreachable while it has no leader. It has no links to workers, so their
/// reports decide.
fn unreachable_without_quorum(api: &ApiService, handle: &Handle) -> Result<BTreeSet<NodeId>, Status> {
    let mut unreachable = handle.unreachable_servers();
    let reporters = host_reports::reporters(&api.host_reports.borrow());
    let read = handle.read(|state, raft_status| {
        if raft_status.is_leaderless_for(host_reports::EXPIRY) {
            let workers = state.nodes().iter().filter(|(_, member)| member.raft.is_none());
            unreachable.extend(workers.filter(|(_, member)| !reporters.contains(&member.name)).map(|(node, _)| *node));
        }
    });
    read.map_err(|error| to_status(&error))?;
    Ok(unreachable)
}
