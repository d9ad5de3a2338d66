//! Cluster problems that need an operator's attention, one line each. Instance problems are in `instances`.

use blixard_cluster::server::{self, RaftStatus};
use blixard_core::state::{Divergence, Node, State};
use blixard_core::types::{Availability, NodeId};
use blixard_proto::api as proto;
use blixard_proto::state::LeaseState;

use super::{absent_names, failover, renewal_label, rollouts, secret, volumes};

pub fn problems(state: &State, raft_status: &RaftStatus, nodes: &[proto::Node]) -> Vec<String> {
    let mut problems = Vec::new();
    if !raft_status.has_quorum() {
        problems.push("there is no leader: a majority of the servers has to be up and reach each other".to_owned());
    }
    for node in nodes.iter().filter(|node| !node.alive) {
        let name = &node.name;
        problems.push(match node.lease() {
            Some(LeaseState::Dead) => {
                format!(
                    "node {name} was confirmed dead: `blixard node remove {name} --dead` removes it from the cluster"
                )
            }
            _ => format!("node {name} does not answer: start it, or remove it if it is gone for good (`blixard node remove {name} --dead`)"),
        });
    }
    if raft_status.voters.len() == 2 && state.cluster().is_some_and(|cluster| cluster.listed_servers > 2) {
        problems.push(
            "the loss of either of the 2 servers would stop the cluster: let another host join it, or make one of them a worker"
                .to_owned(),
        );
    }
    problems.extend(failover::frozen(state));
    for node in nodes.iter().filter(|node| node.leaving) {
        problems.push(format!("node {} is being removed", node.name));
    }
    for node in nodes.iter().filter(|node| node.availability() == Some(Availability::Rebooting)) {
        problems.push(format!("node {} has not booted since it was drained for that", node.name));
    }
    for node in nodes.iter().filter(|node| node.worker.is_none()) {
        problems.push(format!("node {} has not registered yet", node.name));
    }
    problems.extend(failover::unfenced(state, nodes));
    problems.extend(port_faults(state, raft_status.node));
    problems.extend(diverged(state));
    problems.extend(rotating(state));
    problems.extend(absent(state));
    problems.extend(secret::problems(state));
    problems.extend(rollouts::problems(state));
    problems.extend(rollouts::halted_reboots(state));
    problems.extend(volumes::late_backups(state, server::now()));
    problems.extend(volumes::unsaved_files(state));
    for (node, held) in state.pending_manifests() {
        let (node, hash) = (state.name_of(*node), held.manifest.hash());
        problems.push(if state.was_applied(hash) {
            format!(
                "{node} carries an earlier manifest, which is held: see `blixard manifest ls`, then accept it or switch {node}"
            )
        } else {
            format!(
                "{node} carries a new manifest, which waits until most hosts do ({} of {}): switch them, or accept it: \
                 `blixard manifest accept {node}`",
                state.hosts_offering(hash).count(),
                state.nodes().len()
            )
        });
    }
    problems
}

/// Returns a problem for each server that is reachable but not following the leader.
pub fn lagging(state: &State, nodes: &[NodeId]) -> Vec<String> {
    let members = nodes.iter().filter(|node| state.is_alive(**node)).filter_map(|node| state.nodes().get(node));
    let problem = |member: &Node| {
        format!(
            "{0} is a server, and doesn't follow the leader, which looks for it at {1}: if it has another address, \
             restart its agent; `journalctl -u blixard` on {0} says more",
            member.name, member.address
        )
    };
    members.map(problem).collect()
}

/// Returns the port faults of other reachable hosts. Local faults are added directly, regardless of quorum or level.
fn port_faults(state: &State, own: NodeId) -> impl Iterator<Item = String> {
    let others = state.nodes().iter().filter(move |(node, _)| **node != own && state.is_alive(**node));
    others.filter_map(|(_, member)| member.info.as_ref()).flat_map(|worker| worker.port_faults.clone())
}

/// Returns a problem if a CA rotation is waiting for nodes.
fn rotating(state: &State) -> Option<String> {
    let step = state.cluster()?.rotation_step()?;
    let what = if step.is_reissued { "show a certificate of" } else { "trust" };
    let mut waits_for = state.nodes_pending_rotation().map(|node| state.name_of(node));
    let first = waits_for.next()?;
    let more = match waits_for.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!("the certificate authority is being rotated, and waits for {first}{more} to {what} the new one"))
}

/// Returns a problem for each server whose state diverged from the majority's.
fn diverged(state: &State) -> Vec<String> {
    let diverged = state.consistency_check().into_iter().flat_map(|check| &check.diverged).map(|(node, diverged)| {
        let Divergence { at, own, other, .. } = diverged;
        format!(
            "{node} has stopped: its state after log entry {at} was {own}, and that of the majority was {other}; its \
             disk, its memory or its agent has a fault",
            node = state.name_of(*node),
            own = own.short(),
            other = other.short()
        )
    });
    diverged.collect()
}

/// Returns a problem if members have not rejoined since the current cluster epoch began.
fn absent(state: &State) -> Option<String> {
    let (how, _) = state.cluster()?.epoch_origin?;
    let names = absent_names(state)?;
    Some(format!(
        "the cluster was {}, and VMs may still run on {names}: nothing is started until each of these hosts has \
         rejoined (run `blixard cluster rejoin` on it) or is removed as dead (`blixard node remove NAME --dead`)",
        renewal_label(how)
    ))
}
