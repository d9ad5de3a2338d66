//! The problems of the cluster and its hosts. Those of an instance are part of its view.

use blixard_cluster::server::RaftStatus;
use blixard_core::schedule::awaited_copies;
use blixard_core::state::{Divergence, Node, State};
use blixard_host::shared_storage::identity;
use blixard_model::types::NodeId;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;

use super::observations::{Confirmation, Observations};
use super::redundancy::{self, Servers};
use super::{
    absent_names, failover, lost_host, maintenance, renewal_label, secret, suspension, unjoined, upgrade, volumes,
};

/// Returns the problems that follow from the state and from the views of the `nodes`.
pub fn problems(state: &State, raft_status: &RaftStatus, seen: &Observations, nodes: &[proto::Node]) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !raft_status.has_quorum() {
        let hint = "start a majority of the servers, and check their disks and the network between them";
        problems.push(Problem::new(ProblemCode::NoLeader, Subject::Cluster, "the cluster has no leader", hint));
    }
    problems.extend(state.nodes().keys().filter_map(|node| suspension::of_host(state, seen, *node)));
    problems.extend(nodes.iter().filter(|node| !node.alive).map(|node| lost_host::problem(state, raft_status, node)));
    if let Some(problem) = redundancy::problem(servers(state, raft_status))
        && (raft_status.has_quorum() || !problem.is_error())
    {
        problems.push(problem);
    }

    // At an outdated level, the missing leases freeze failover. The network is not at fault, and the raise ends that.
    if seen.outdated_level.is_none() {
        problems.extend(failover::frozen(state));
    }
    problems.extend(super::shutdown::problem(state));
    problems.extend(nodes.iter().flat_map(|node| pending_transitions(state, node)));
    problems.extend(failover::unfenced(state, nodes));
    problems.extend(port_faults(state, raft_status.node));
    problems.extend(diverged(state));
    problems.extend(rotating(state));
    problems.extend(absent(state));

    problems.extend(foreign_storage(state));
    problems.extend(super::networks::problems(state));
    problems.extend(secret::problems(state));
    problems.extend(maintenance::halted_reboots(state));

    problems.extend(volumes::late_backups(state, seen.now));
    problems.extend(volumes::kept(state));
    problems.extend(volumes::kept_files(state));
    problems.extend(volumes::unsaved_files(state));
    problems.extend(super::stuck_tasks::problems(state, seen.now));
    problems.extend(super::manifests::problems(state));
    problems
}

/// Returns the problems that the answering server has observed, and those in the hosts' reports.
pub fn observed(state: &State, raft_status: &RaftStatus, seen: &Observations) -> Vec<Problem> {
    let mut problems = Vec::new();
    if raft_status.has_quorum() {
        problems.extend(unconfirmed(seen.confirmation));
    } else if let Some(text) = &seen.recovery_hint {
        let ErrorText { message, hint } = ErrorText::parse(text);
        problems.push(Problem::new(ProblemCode::QuorumLost, Subject::Cluster, message, hint.unwrap_or_default()));
    }
    problems.extend(upgrade::problem(state, seen));
    problems.extend(raft_status.lagging.iter().filter_map(|node| lagging(state, seen, *node)));
    problems.extend(unjoined::problems(state, seen.reports.listed_servers()));

    let own_name = state.name_of(raft_status.node);
    problems.extend(seen.port_faults.iter().map(|fault| port_fault(&own_name, fault)));
    problems.extend(seen.reports.all().flat_map(|(_, report)| report.problems.iter().cloned()));
    problems
}

fn unconfirmed(confirmation: Confirmation) -> Option<Problem> {
    let Confirmation::TimedOut { is_disk_slow } = confirmation else { return None };
    let hint = if is_disk_slow {
        "the disk of the responding server is slow; run the command on another server"
    } else {
        "try again; if this persists, check the network and the disks of the servers"
    };
    let message = "no quorum confirmed this status in time, so it may be out of date";
    Some(Problem::new(ProblemCode::StatusUnconfirmed, Subject::Cluster, message, hint))
}

fn servers(state: &State, raft_status: &RaftStatus) -> Servers {
    let voters = raft_status.voters(state);
    let failed = voters.nodes.len() - voters.working(state).count();
    let voting = raft_status.voters.len();
    Servers { voting, working: voting - failed, listed: state.cluster().map_or(0, |cluster| cluster.listed_servers) }
}

/// Returns a problem for each of removal, reboot and registration that `node` has yet to complete.
fn pending_transitions(state: &State, node: &proto::Node) -> impl Iterator<Item = Problem> {
    let name = &node.name;
    let problem = |code, what, hint| Problem::new(code, Subject::Host(name), format!("host {name} {what}"), hint);
    let removal =
        node.leaving.then(|| problem(ProblemCode::HostRemovalPending, "is being removed", removal_hint(state, node)));
    let reboot = maintenance::pending_reboot(state, NodeId(node.id));
    let registration = node.worker.is_none().then(|| {
        let hint = format!("if this persists, see `journalctl -u blixard` on {name}");
        problem(ProblemCode::HostUnregistered, "has not registered yet", hint)
    });
    [removal, reboot, registration].into_iter().flatten()
}

/// Returns what the removal of `node` waits for.
fn removal_hint(state: &State, node: &proto::Node) -> String {
    let name = &node.name;
    for id in awaited_copies(state, NodeId(node.id)) {
        if state.previous_standby(id).is_some()
            && let Some(standby) = state.standby(id)
        {
            let next = state.name_of(standby.node);
            return format!(
                "wait for the copy of {id} on {next}, or run `blixard node cordon {next}` to proceed without it"
            );
        }
    }

    match node.awaited_routes.first() {
        Some(route) => format!("keep {name} running, because {}", route.reason),
        None => format!("wait for its VMs to move; `blixard node show {name}` lists them"),
    }
}

/// Returns the problem of a server that is not following the leader, unless it is unreachable.
fn lagging(state: &State, seen: &Observations, node: NodeId) -> Option<Problem> {
    let Node { name, address, .. } = state.nodes().get(&node).filter(|_| seen.is_reachable(state, node))?;
    let report = seen.reports.of_host(name);
    let is_disk_slow = report.is_some_and(|report| report.problems_with(&[ProblemCode::DiskSlow]).next().is_some());
    let (detail, hint) = if is_disk_slow {
        ("and its disk is slow".to_owned(), format!("check the disk of {name}"))
    } else {
        (
            format!("which connects to it at {address}"),
            format!(
                "if its address has changed, restart its agent; otherwise check its link to the leader, and see \
                 `journalctl -u blixard` on {name}"
            ),
        )
    };
    let message = format!("server {name} is not following the leader, {detail}");
    Some(Problem::new(ProblemCode::ServerLagging, Subject::Host(name.as_str()), message, hint))
}

/// Returns the problem for a port fault, as `host` has reported it.
fn port_fault(host: &str, fault: &str) -> Problem {
    let hint = "free the port, or fix the setting or file; the agent retries automatically";
    Problem::new(ProblemCode::PortFault, Subject::Host(host), fault, hint)
}

/// Returns the port faults of other reachable hosts. Local faults are added directly, regardless of quorum or level.
fn port_faults(state: &State, own: NodeId) -> impl Iterator<Item = Problem> {
    let others = state.nodes().iter().filter(move |(node, _)| **node != own && state.is_alive(**node));
    others.flat_map(|(_, member)| {
        member.info.iter().flat_map(|info| &info.port_faults).map(|fault| port_fault(member.name.as_str(), fault))
    })
}

/// Returns a problem if a CA rotation is waiting for nodes.
fn rotating(state: &State) -> Option<Problem> {
    let step = state.cluster()?.rotation_step()?;
    let what = if step.is_reissued { "present a certificate from" } else { "trust" };
    let mut waits_for = state.nodes_pending_rotation().map(|node| state.name_of(node));
    let first = waits_for.next()?;
    let more = match waits_for.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(Problem::new(
        ProblemCode::CaRotationPending,
        Subject::Cluster,
        format!("the CA rotation is waiting for {first}{more} to {what} the new CA"),
        "start or remove any host that is down",
    ))
}

/// Returns a problem for each server whose state diverged from the majority's.
fn diverged(state: &State) -> impl Iterator<Item = Problem> {
    state.consistency_check().into_iter().flat_map(|check| &check.diverged).map(|(node, diverged)| {
        let Divergence { at, own, other, .. } = diverged;
        let name = state.name_of(*node);
        let own = own.short();
        let other = other.short();
        Problem::new(
            ProblemCode::ServerDiverged,
            Subject::Host(&name),
            format!("{name} has stopped: its state after log entry {at} was {own}, but the majority's was {other}"),
            format!("keep a copy of the data directory of {name} for a bug report, and check its disk and memory"),
        )
    })
}

/// Returns a problem if members have not rejoined since the current cluster epoch began.
fn absent(state: &State) -> Option<Problem> {
    let (how, _) = state.cluster()?.epoch_origin?;
    let how = renewal_label(how);
    let names = absent_names(state)?;
    let volumes = if state.directories().next().is_some() { ", which may also have newer volumes" } else { "" };
    Some(Problem::new(
        ProblemCode::RejoinPending,
        Subject::Cluster,
        format!("no VM is started, because the cluster was {how} and VMs may still run on {names}{volumes}"),
        "on each of these hosts, stop the agent, or boot with `systemd.mask=blixard.service`, and run \
         `blixard cluster rejoin`; remove a host that is lost with `blixard node remove HOST --dead`, or run \
         `blixard node confirm-dead HOST` if its VMs have standbys",
    ))
}

/// Returns a problem for each mount point at which a reachable host has another storage than the VMs have used.
fn foreign_storage(state: &State) -> impl Iterator<Item = Problem> {
    state.nodes().iter().filter(|(node, _)| state.is_alive(**node)).flat_map(|(node, Node { name, .. })| {
        state.foreign_storage(*node).map(move |(path, expected)| {
            Problem::new(
                ProblemCode::SharedStorageMismatch,
                Subject::Host(name.as_str()),
                format!("the file system at {path} on {name} is not the storage that the cluster's VMs have used"),
                format!(
                    "mount the same one on all hosts; if the VMs' data has moved to this one, write {expected} to {}",
                    identity::path(path.as_ref()).display()
                ),
            )
        })
    })
}
