//! The steps that continue an instance from a copy of its volumes. Hints offer them before anything that abandons data.

use blixard_core::state::State;
use blixard_model::refusal::{Refusal, RefusalReason};
use blixard_model::replication::Fate;
use blixard_model::types::{InstanceId, NodeId};

use super::lost_host::return_step;
use super::standbys::accept_command;

/// Returns how an instance can continue without the volumes on its primary, if another reachable host has a copy.
pub fn safe_step(state: &State, id: &InstanceId) -> Option<String> {
    let primary = state.volumes_on(id).or_else(|| Some(state.retained_volumes(id)?.node))?;
    if let Some(standby) = state.failover_standby(id).filter(|standby| !state.is_confirmed_dead(standby.node)) {
        if standby.copy.is_current() {
            return Some(format!("run `blixard vm move {id} --to {}`", state.name_of(standby.node)));
        }
        if let Some(complete_at) = standby.complete_at {
            return Some(format!("run {}", accept_command(id, complete_at)));
        }
    }
    let elsewhere = state.directories().filter(|(node, _)| *node != primary && !state.is_confirmed_dead(*node));
    let name = id.to_string();
    let copies = elsewhere.filter(|(_, directory)| {
        directory.set_aside_from().as_ref() == Some(id) || directory.name == name && directory.fate == Fate::Superseded
    });
    let (node, copy) = copies.max_by_key(|(_, directory)| directory.since)?;
    let host = state.name_of(node);
    Some(match copy.set_aside_from() {
        Some(_) => format!("run `blixard volume restore-copy {} --on {host} --restart`", copy.name),
        None => format!("wait until {host} offers the volumes that it had before the last move"),
    })
}

/// Returns how an instance without a standby can continue once the host of its volumes is confirmed dead.
pub(super) fn restore_step(state: &State, id: &InstanceId) -> String {
    safe_step(state, id)
        .unwrap_or_else(|| format!("restore a backup with `blixard volume restore {id} --restart --on HOST`"))
}

/// Returns the reason and the hint of a pending instance whose only volumes are on a host that is confirmed dead.
pub fn dead_home_reason(state: &State, id: &InstanceId) -> Option<String> {
    let home = state.volumes_on(id).filter(|home| state.is_confirmed_dead(*home))?;
    // A restore elsewhere would not start these. With a standby, the problem of a lost primary has the steps.
    let is_pinned = state.desired_spec(id)?.host.is_some();
    if is_pinned || state.standby(id).is_some() || !state.absent().is_empty() || state.shutdown().is_some() {
        return None;
    }
    Some(format!(
        "its volumes are on {}, which is confirmed dead\nhint: {}; if it is permanently lost, {}",
        state.name_of(home),
        return_step(state, home),
        restore_step(state, id)
    ))
}

/// Returns why `node` cannot restore an instance, if it has the volumes and is unreachable but not confirmed dead.
pub fn unconfirmed_home_error(state: &State, node: NodeId, id: &InstanceId) -> Option<String> {
    if state.volumes_on(id) != Some(node) || state.is_alive(node) || state.is_confirmed_dead(node) {
        return None;
    }
    let host = state.name_of(node);
    Some(format!(
        "cannot restore {id}: its volumes are on {host}, which is unreachable; hint: {}; if it is permanently lost, \
         power it off, run `blixard node confirm-dead {host}`, and repeat the restore",
        return_step(state, node)
    ))
}

/// Returns whether `node` has the volumes of an instance, and no other host has a current copy.
pub fn has_only_current_volumes(state: &State, node: NodeId, id: &InstanceId) -> bool {
    state.volumes_on(id).or_else(|| Some(state.retained_volumes(id)?.node)) == Some(node) && !state.has_current_copy(id)
}

/// Returns the [`safe_step`] of the first instance with volumes on `node` that has one.
pub fn safe_step_on(state: &State, node: NodeId) -> Option<String> {
    let reported = state.directories_on(node).iter().filter_map(|directory| directory.name.parse().ok());
    let mut lost =
        reported.chain(state.copies_on(node).cloned()).filter(|id| has_only_current_volumes(state, node, id));
    lost.find_map(|id| {
        let step = safe_step(state, &id)?;
        // The cluster adopts a restored copy only for a declared VM.
        let declare = if state.declaring_vm(&id).is_some() {
            String::new()
        } else {
            format!("it is no longer declared, so to keep its data, declare {} again and ", id.vm)
        };
        Some(format!("{id} has a copy on another host: {declare}{step}"))
    })
}

/// Returns a hint to replace that of a refused removal, which suggests abandoning the host's volumes.
pub fn removal_hint(state: &State, reason: &RefusalReason<'_>) -> Option<String> {
    let RefusalReason::Typed(Refusal::RemovalLosesVolumes { node: name, .. }) = reason else { return None };
    let (node, _) = state.node_named(name)?;
    if state.is_alive(node) {
        return Some(format!("move them first with `blixard node drain {name} --with-volumes`"));
    }
    let confirm =
        if state.is_confirmed_dead(node) { String::new() } else { format!("run `blixard node confirm-dead {name}`; ") };
    Some(format!("{confirm}{}", safe_step_on(state, node)?))
}
