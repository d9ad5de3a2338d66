//! The protections that VMs lose with a manifest. A default can cause each of these, so the plan names them.

use blixard_core::state::State;
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{Failover, InstanceId, VmName};

use super::rollouts::{root_volume_hint, root_volume_wait};

/// Returns one line for each loss. `after` is the forecast of the manifest, unless that takes too long.
pub fn of_manifest(before: &State, after: Option<&State>, manifest: &Manifest) -> Vec<String> {
    let mut warnings = Vec::new();
    for (vm, spec) in &manifest.vms {
        // While an update waits, the VM does not run what it declares.
        let current = before.volume_spec(&InstanceId { vm: vm.clone(), replica: 0 });
        if let Some(current) = &current {
            warnings.extend(first_volume(before, vm, current, spec));
        }

        let drops_root_volume = match after {
            Some(after) => after.awaits_root_volume_drop(vm),
            None => current.is_some_and(|current| current.root_volume && !spec.root_volume),
        };
        if drops_root_volume {
            warnings.push(format!("{}; {}", root_volume_wait(vm), root_volume_hint(vm)));
        }

        let Some(after) = after else { continue };
        for id in spec.instances(vm).filter(|id| lacks_standby(after, id) && !lacks_standby(before, id)) {
            warnings.push(format!(
                "{id} finds no standby, so its volumes have one copy and it does not fail over; a second host must have \
                 room for its memory and its volumes"
            ));
        }
    }
    warnings
}

/// Describes what a VM loses when it gets its first volume.
fn first_volume(state: &State, vm: &VmName, current: &VmSpec, spec: &VmSpec) -> Option<String> {
    if current.disk_mib > 0 || spec.disk_mib == 0 {
        return None;
    }
    let could_fail_over = state.failover(current) == Failover::Automatic && current.host.is_none();
    let loses_failover = could_fail_over && state.nodes().len() > 1 && !spec.volumes.is_replicated();

    let failover =
        if loses_failover { "; it also no longer fails over, unless it has volumes.replicas = 2" } else { "" };
    let remedy = if spec.root_volume { "; a VM without data can set stateless = true" } else { "" };
    Some(format!(
        "{vm} gets a volume, so it loses its automatic rollback: from then on, a failed update halts{failover}{remedy}"
    ))
}

/// Returns whether an instance runs with replicated volumes, and no host is assigned to keep their copy.
fn lacks_standby(state: &State, id: &InstanceId) -> bool {
    state.running_placement(id).is_some_and(|placement| placement.is_replicated) && state.standby(id).is_none()
}
