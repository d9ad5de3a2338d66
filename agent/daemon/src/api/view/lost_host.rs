//! The problem of an unreachable host: first what happens without an operator, and last what cannot be undone.

use blixard_cluster::server::RaftStatus;
use blixard_core::lease::failover_wait;
use blixard_core::schedule::UnfitReason;
use blixard_core::state::{FailoverState, State};
use blixard_model::command::VolumeDirectory;
use blixard_model::types::{Availability, Failover, InstanceId, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::amounts::count;

use super::surviving_copies::{has_only_current_volumes, safe_step_on};

pub fn problem(state: &State, raft_status: &RaftStatus, host: &proto::Node) -> Problem {
    let name = &host.name;
    let node = NodeId(host.id);
    // No leader has recorded the loss, so none of the commands below would be accepted.
    if state.is_alive(node) {
        let message = format!("host {name} is unreachable");
        return Problem::new(
            ProblemCode::HostUnreachable,
            Subject::Host(name),
            message,
            "start it, or repair the network",
        );
    }

    let remove = removal(state, node);
    let rejoin = rejoin_step(name);
    if state.is_confirmed_dead(node) {
        let message = format!("host {name} was confirmed dead");
        let hint =
            if state.must_rejoin(node) { format!("{rejoin}. If it is permanently lost, {remove}") } else { remove };
        return Problem::new(ProblemCode::HostDead, Subject::Host(name), message, hint);
    }

    let start = if state.must_rejoin(node) {
        rejoin
    } else if host.availability() == Some(Availability::Rebooting) || state.is_reboot_requested(node) {
        format!("wait for the reboot of {name}; if it does not return, start it")
    } else {
        format!("start {name}, and it rejoins automatically")
    };
    let awaits_promotion =
        state.copies_on(node).any(|id| state.volumes_on(id) == Some(node) && state.has_current_copy(id));
    let promote = if awaits_promotion {
        format!(", run `blixard node confirm-dead {name}`, and wait for its VMs to switch to their standbys")
    } else if safe_step_on(state, node).is_some()
        || (state.must_rejoin(node) && state.copies_on(node).any(|id| state.volumes_on(id) == Some(node)))
    {
        format!(", and run `blixard node confirm-dead {name}`")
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

fn rejoin_step(host: &str) -> String {
    format!(
        "{host} may run VMs a second time until it rejoins: if it is off, boot it with `systemd.mask=blixard.service`; \
         with its agent stopped, run `blixard cluster rejoin` there, and then reboot it"
    )
}

/// Returns the step that safely brings back an unreachable host, for an effect of its loss. The cause has the details.
pub(super) fn return_step(state: &State, node: NodeId) -> String {
    let host = state.name_of(node);
    if state.must_rejoin(node) {
        format!("rejoin {host} as the hint for that host says, and do not just start it")
    } else {
        format!("start {host}")
    }
}

/// Like [`UnfitReason::remedy`], but never advises to start a host that must rejoin.
pub fn remedy(state: &State, reason: &UnfitReason, id: &InstanceId, host: &str) -> String {
    let must_rejoin = matches!(reason, UnfitReason::NotRegistered | UnfitReason::NotAlive { .. })
        && state.nodes().iter().any(|(node, member)| member.name.as_str() == host && state.must_rejoin(*node));
    if must_rejoin { rejoin_step(host) } else { reason.remedy(id, host) }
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
