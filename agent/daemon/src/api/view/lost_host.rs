//! The problem of an unreachable host: first what happens without an operator, and last what cannot be undone.

use blixard_cluster::server::RaftStatus;
use blixard_core::command::VolumeDirectory;
use blixard_core::lease::failover_wait;
use blixard_core::state::{FailoverState, State};
use blixard_core::types::{Availability, Failover, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::amounts::count;

use super::surviving_copies::{has_only_current_volumes, safe_step_on};

pub fn problem(state: &State, raft_status: &RaftStatus, host: &proto::Node) -> Problem {
    let name = &host.name;
    let node = NodeId(host.id);
    let remove = removal(state, node);
    if state.is_confirmed_dead(node) {
        let message = format!("host {name} was confirmed dead");
        return Problem::new(ProblemCode::HostDead, Subject::Host(name), message, remove);
    }
    let start = if state.absent().contains_key(&node) {
        "stop its agent and run `blixard cluster rejoin` there"
    } else if host.availability() == Some(Availability::Rebooting) || state.is_reboot_requested(node) {
        "wait for its reboot; if it does not return, start it"
    } else {
        "start it, and it rejoins automatically"
    };
    let awaits_promotion =
        state.copies_on(node).any(|id| state.volumes_on(id) == Some(node) && state.has_current_copy(id));
    let promote = if awaits_promotion {
        format!(", run `blixard node confirm-dead {name}`, and wait for its VMs to switch to their standbys")
    } else {
        String::new()
    };
    let mut facts = vec![format!("host {name} is unreachable")];
    if raft_status.has_quorum() && state.absent().is_empty() && state.shutdown().is_none() {
        facts.extend(outlook(state, node));
    }
    let hint = format!("{start}. If it is permanently lost, power it off{promote}; {remove}");
    Problem::new(ProblemCode::HostUnreachable, Subject::Host(name), facts.join("; "), hint)
}

/// Says what happens to the instances that are still placed on `node`, and when.
pub(super) fn outlook(state: &State, node: NodeId) -> Vec<String> {
    let is_frozen = matches!(state.failover_state(), FailoverState::Frozen { .. });
    let mut moving = 0;
    let mut waiting = 0;
    for id in state.placed_on(node) {
        let Some(placement) = state.running_placement(id).filter(|placed| !placed.is_finished()) else { continue };
        let is_tied =
            placement.constraints.host.is_some() || (state.volumes_on(id).is_some() && !state.has_current_copy(id));
        if placement.unit.failover == Failover::Manual || is_frozen || is_tied || state.runs_everywhere(&id.vm) {
            waiting += 1;
        } else {
            moving += 1;
        }
    }
    let mut facts = Vec::new();
    if moving > 0 {
        let arming = state.nodes().get(&node).and_then(|member| member.lease.arming());
        let terms = arming.map_or(state.settings().lease, |arming| arming.terms);
        let seconds = failover_wait(state, node, terms).as_millis().div_ceil(1000);
        facts.push(format!(
            "the failover of {} begins automatically about {seconds} s after the loss",
            count(moving, "VM")
        ));
    }
    if waiting > 0 {
        facts.push(format!("{} will wait for the host", count(waiting, "VM")));
    }
    facts
}

/// Returns the steps that remove `node`, after those that save its data.
fn removal(state: &State, node: NodeId) -> String {
    let has_volumes =
        |directory: &VolumeDirectory| directory.name.parse().is_ok_and(|id| has_only_current_volumes(state, node, &id));
    let name = state.name_of(node);
    if let Some(step) = safe_step_on(state, node) {
        format!("{step}, and then remove the host with `blixard node remove {name} --dead`")
    } else if state.directories_on(node).iter().any(has_volumes) {
        format!(
            "restore its volumes elsewhere, and only then give up its data with \
             `blixard node remove {name} --dead --abandon-volumes`"
        )
    } else {
        format!("remove it from the cluster with `blixard node remove {name} --dead`")
    }
}
