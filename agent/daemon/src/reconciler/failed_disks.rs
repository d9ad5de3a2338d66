//! Takes the VMs that have a copy elsewhere off the disks that fail. [`super::hung_disks`] has them probed.
//!
//! Nothing here touches those disks, because any access may block forever.

use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::state::State;
use blixard_host::guest_monitor::GuestFaults;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::HostUnits;
use blixard_model::command::{AuditAction, Command};
use blixard_model::refusal::RefusalReason;
use blixard_model::types::{InstanceId, NodeId};
use blixard_model::unit::VmUnit;
use blixard_sys::error_chain;

use super::forced_stops::ForcedStops;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the agent stops.
pub async fn run<U: HostUnits>(handle: Handle, units: Arc<U>, run_dir: RunDir, stops: ForcedStops) {
    let node = handle.node();

    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Ok(replicated) = handle.read(|state, _| state.copies_on(node).cloned().collect::<Vec<_>>()) else { return };

        let file_systems = FileSystems::read(&run_dir);
        for id in &replicated {
            let error = GuestFaults::read(&run_dir, id).error;
            let has_failed = file_systems.of(id).is_failed();
            if has_failed || error.is_some() {
                leave(&handle, id).await;
            }

            // A guest that is paused or has lost its disk cannot shut down. Powering it off is safe, because its copy
            // has every write that was acknowledged.
            let is_stuck = has_failed || error.is_some_and(|error| error.is_paused);
            if is_stuck && let Ok(Some(unit)) = handle.read(|state, _| leaving_unit(state, node, id)) {
                stops.insert(unit.clone());
                if let Err(error) = units.power_off(&unit).await {
                    tracing::warn!(instance = %id, error = error_chain(&error), "cannot power off a VM on a failed disk");
                }
            }
        }
    }
}

async fn leave(handle: &Handle, id: &InstanceId) {
    let node = handle.node();
    let decided = handle.read(|state, _| {
        let command = state.leave_failed_disk(node, id)?;
        let action = matches!(command, Command::MoveVolumes { .. }).then(|| AuditAction {
            user: format!("blixard@{}", state.name_of(node)),
            description: format!("move {id} to its standby, because its disk has failed"),
            instance: Some(id.clone()),
            ..AuditAction::default()
        });
        Some((command, action))
    });
    let Ok(Some((command, action))) = decided else { return };
    let error = match handle.propose_for(command, action, None).await {
        Ok(response) => response.reply.refusal().map(RefusalReason::one_line),
        Err(error) => Some(error_chain(&error)),
    };
    match error {
        None => tracing::error!(instance = %id, "the disk with a VM's volumes or their copy has failed"),
        Some(error) => tracing::warn!(instance = %id, error, "cannot take a VM's volumes off a failed disk"),
    }
}

/// Returns the unit of an instance that is being stopped on `node`, and whose standby has a current copy.
fn leaving_unit(state: &State, node: NodeId, id: &InstanceId) -> Option<VmUnit> {
    let placement = state.instances().get(id)?.placement.as_ref()?;
    (placement.node == node && placement.stopping && state.has_current_copy(id)).then(|| placement.unit.clone())
}
