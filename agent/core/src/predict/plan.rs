//! How a manifest differs from what the instances run, per instance and with reasons. Whether and where each change would
//! take effect is the result of a [`Forecast`](crate::predict::forecast::Forecast).

use std::fmt;

use blixard_model::command::{InstancePhase, KEPT_FILES_SINCE};
use blixard_model::format;
use blixard_model::manifest::{Manifest, PrivateNetworks, UpdatePolicy, VmDifference, VmSpec};
use blixard_model::refusal::Refusal;
use blixard_model::types::{InstanceId, StorePath};

use crate::state::{CachedState, Owner, Placement, State};

const RENAME_ADVICE: &str = "; to use them under a new name, first follow docs/manual/volumes.md#rename-a-vm";

/// The planned change of one instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedChange {
    pub instance: InstanceId,
    pub action: PlannedAction,
    pub why: String,
    /// The current and the next runner, if the restart is replaced by a live update where their contents allow it.
    pub live: Option<(StorePath, StorePath)>,
    /// The current and the next declaration of the instance's volumes, if they may differ.
    pub volumes: Option<[VolumeDeclaration; 2]>,
}

/// What the cluster knows about an instance's declared volumes. Only the runner lists them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeDeclaration {
    pub runner: StorePath,
    pub disk_mib: u64,
}

/// The kind of a change; always the least disruptive one that suffices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlannedAction {
    Start,
    /// Limits, policy or the guest's system change without a restart.
    Update,
    Restart,
    /// The instance is stopped and then started on another node.
    Move,
    /// The instance stays unchanged: no node can accommodate the change, or its update policy postpones it.
    Hold,
    /// The instance should run, and has no node.
    Down,
    Stop,
}

impl PlannedAction {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Update => "update",
            Self::Restart => "restart",
            Self::Move => "move",
            Self::Hold => "hold",
            Self::Down => "down",
            Self::Stop => "stop",
        }
    }
}

impl fmt::Display for PlannedChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let live = if self.live.is_some() { "; live update if only the guest's system has changed" } else { "" };
        write!(f, "{} {}: {}{live}", self.action.as_str(), self.instance, self.why)
    }
}

/// Returns the declared changes, sorted by instance. Instances that are unchanged or not owned by the manifest are
/// omitted.
///
/// # Errors
/// Returns why the manifest would be rejected.
pub fn plan(state: &State, manifest: &Manifest) -> Result<Vec<PlannedChange>, Refusal> {
    state.check_owners(manifest)?;
    state.check_subnets(manifest)?;
    state.service_addresses_for(manifest)?;

    let state = &CachedState::new(state);
    let mut planned = Vec::new();
    for id in manifest.instances() {
        let change = match state.placement(&id) {
            Some(placement) => change_of_placed(state, manifest, &id, placement),
            None => change_of_unplaced(state, manifest, &id),
        };
        if let Some((action, why)) = change {
            planned.push(planned_change(state, manifest, &id, action, why));
        }
    }
    planned.extend(removals(state, manifest));

    planned.sort_by(|a, b| a.instance.cmp(&b.instance));
    Ok(planned)
}

/// Returns the action for a declared instance that is placed, and its reason.
fn change_of_placed(
    state: &CachedState<'_>,
    manifest: &Manifest,
    id: &InstanceId,
    placement: &Placement,
) -> Option<(PlannedAction, String)> {
    let spec = &manifest.vms[&id.vm];
    if placement.stopping {
        return match state.desired_spec(id) {
            None => Some((PlannedAction::Start, "declared again while stopping".to_owned())),
            Some(_) => None,
        };
    }

    if !placement.matches_spec(id, spec) {
        let action = if placement.has_runner_of(spec) { PlannedAction::Update } else { PlannedAction::Restart };
        Some((action, describe_differences(state, id, spec)))
    } else if state.rules(&id.vm) != spec.placement.as_deref() {
        Some((PlannedAction::Update, VmDifference::PlacementRules.to_string()))
    } else if state.desired_spec(id).is_some_and(|before| before.router != spec.router) {
        Some((PlannedAction::Update, describe_differences(state, id, spec)))
    } else {
        None
    }
}

/// Returns the action for a declared instance that is not placed, and its reason.
fn change_of_unplaced(
    state: &CachedState<'_>,
    manifest: &Manifest,
    id: &InstanceId,
) -> Option<(PlannedAction, String)> {
    let spec = &manifest.vms[&id.vm];
    match state.desired_spec(id) {
        None if state.declaring_vm(id).is_some() => {
            Some((PlannedAction::Update, change_while_stopped(state, manifest, id)?))
        }
        None => Some((PlannedAction::Start, describe_new(state, id, spec))),
        Some(before) if *before == *spec => None,
        Some(_) => Some((PlannedAction::Start, "not placed yet, and its declaration changed".to_owned())),
    }
}

/// Returns the stops of the instances that the manifest owns and no longer declares.
fn removals(state: &CachedState<'_>, manifest: &Manifest) -> Vec<PlannedChange> {
    let adds_empty_vm = manifest.instances().any(|id| {
        id.replica == 0
            && manifest.vms[&id.vm].disk_mib > 0
            && state.declaring_vm(&id).is_none()
            && state.node_with_volumes(&id).is_none()
    });

    // The encoding of a large manifest takes long, so it is examined only during an upgrade.
    let keeps_files = state.level() >= Some(KEPT_FILES_SINCE) || format::level_of(manifest) >= KEPT_FILES_SINCE;

    let mut stops = Vec::new();
    for id in state.instances().keys() {
        let is_declared = manifest.vms.get(&id.vm).is_some_and(|spec| usize::from(id.replica) < spec.runners.len());
        if is_declared || state.declaring_vm(id).is_none_or(|vm| vm.owner != Owner::Manifest) {
            continue;
        }

        let may_be_renamed = adds_empty_vm && !manifest.vms.contains_key(&id.vm);
        let advice = if may_be_renamed { RENAME_ADVICE } else { "" };
        let why = match state.volumes_on(id) {
            Some(node) => format!("no longer declared; its volumes stay on {}{advice}", state.name_of(node)),
            None => "no longer declared".to_owned(),
        };
        let files = match state.saved_files().get(id) {
            None => "",
            Some(_) if keeps_files && !state.keeps_too_many_files() => "; its saved files are kept",
            Some(_) => "; its saved files are deleted",
        };
        let why = why + files;
        stops.push(planned_change(state, manifest, id, PlannedAction::Stop, why));
    }
    stops
}

/// Returns the change of an instance, with the runners and volume declarations that it affects.
fn planned_change(
    state: &CachedState<'_>,
    manifest: &Manifest,
    id: &InstanceId,
    action: PlannedAction,
    why: String,
) -> PlannedChange {
    let live = if action == PlannedAction::Restart { live_runners(state, manifest, id) } else { None };
    let volumes = volume_declarations(state, manifest, id);
    PlannedChange { instance: id.clone(), action, why, live, volumes }
}

/// Describes how `spec` differs from the current declaration of a placed instance.
fn describe_differences(state: &CachedState<'_>, id: &InstanceId, spec: &VmSpec) -> String {
    let Some(before) = state.desired_spec(id) else { return "declared again".to_owned() };
    let parts = before.differences(spec, Some(id.replica));
    if parts.is_empty() { "an earlier change has not been applied yet".to_owned() } else { VmDifference::list(&parts) }
}

/// Describes a new instance, and the data that it starts with.
fn describe_new(state: &State, id: &InstanceId, spec: &VmSpec) -> String {
    match state.node_with_volumes(id) {
        _ if spec.disk_mib == 0 => "new instance".to_owned(),
        Some(node) => format!("new instance; uses the volumes kept on {}", state.name_of(node)),
        None => "new instance; starts empty, with new volumes".to_owned(),
    }
}

/// Describes a change of a stopped instance that may affect its volumes.
fn change_while_stopped(state: &CachedState<'_>, manifest: &Manifest, id: &InstanceId) -> Option<String> {
    volume_declarations(state, manifest, id)?;
    let parts = state.declaring_vm(id)?.spec.differences(manifest.vms.get(&id.vm)?, Some(id.replica));
    Some(format!("{}; takes effect when the stopped VM is started", VmDifference::list(&parts)))
}

/// Returns the current and the next declaration of an instance that has or gets volumes, if they differ.
fn volume_declarations(
    state: &CachedState<'_>,
    manifest: &Manifest,
    id: &InstanceId,
) -> Option<[VolumeDeclaration; 2]> {
    let of_spec = |spec: &VmSpec| {
        Some(VolumeDeclaration { runner: spec.runners.get(usize::from(id.replica))?.clone(), disk_mib: spec.disk_mib })
    };
    let current = match &state.instances().get(id)?.placement {
        Some(placed) => VolumeDeclaration { runner: placed.unit.runner.clone(), disk_mib: placed.request.disk_mib },
        None => of_spec(&state.declaring_vm(id)?.spec)?,
    };
    let next = of_spec(manifest.vms.get(&id.vm)?)?;
    (current != next && current.disk_mib.max(next.disk_mib) > 0).then_some([current, next])
}

/// Returns the current and the next runner of an instance whose host will attempt a live update.
fn live_runners(state: &CachedState<'_>, manifest: &Manifest, id: &InstanceId) -> Option<(StorePath, StorePath)> {
    let spec = manifest.vms.get(&id.vm)?;
    let placement = state.placement(id)?;
    let is_live = spec.update_policy.unwrap_or(manifest.cluster.update_policy) == UpdatePolicy::Live;
    let next = spec.runners.get(usize::from(id.replica))?;
    (is_live && is_active(placement) && keeps_addresses(state, manifest, id, spec))
        .then(|| (placement.unit.runner.clone(), next.clone()))
}

fn is_active(placement: &Placement) -> bool {
    matches!(placement.phase, InstancePhase::Starting | InstancePhase::Running | InstancePhase::Unready)
}

/// Returns whether an instance keeps its networks, their prefix lengths and any service address. A guest reads these
/// only at boot.
fn keeps_addresses(state: &CachedState<'_>, manifest: &Manifest, id: &InstanceId, spec: &VmSpec) -> bool {
    let has_service_address = state.placement(id).is_some_and(|placement| placement.unit.service_ip().is_some());
    state.desired_spec(id).is_none_or(|before| before.addresses == spec.addresses)
        && manifest.services.get(&id.vm).is_some_and(|service| service.internal) == has_service_address
        && spec.addresses.iter().all(|name| {
            let subnet = |networks: &PrivateNetworks| networks.get(name.as_str()).map(|network| network.subnet);
            state.ranges(name).map(|range| range.prefix).eq(manifest.ranges(name).map(|range| range.prefix))
                && subnet(state.private_networks()) == subnet(&manifest.private_networks)
        })
}

/// Returns one line per change, with cluster and host changes first, or the reason why the manifest would be rejected.
pub fn lines(state: &State, manifest: &Manifest) -> Vec<String> {
    match plan(state, manifest) {
        Ok(planned) => {
            let settings = state.settings_diff(manifest);
            let changes = planned.iter().map(|change| match (change.action, state.image_guest(&change.instance)) {
                (PlannedAction::Restart, Some(_)) => format!("{change}; no restart if its guest sees no change"),
                _ => change.to_string(),
            });
            settings.iter().map(ToString::to_string).chain(changes).collect()
        }
        Err(conflict) => vec![conflict.one_line()],
    }
}

#[cfg(test)]
mod tests;
