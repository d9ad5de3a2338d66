//! Transfers the small files that guests save between this host's VMs and the cluster.

use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::systemd::HostUnits;
use blixard_model::command::{Command, SavedFiles};
use blixard_model::types::InstanceId;
use blixard_model::unit::{Observed, UnitPhase};

/// Interval between checks for new saves.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Stages exactly the cluster's saved files for the instances placed on this host.
pub fn stage<U: HostUnits>(handle: &Handle, units: &U) {
    let given = handle.read(|state, _| {
        let placed = state.placed_on(handle.node()).map(|id| (id, state.saved_files().get(id)));
        let others = placed.filter(|(id, saved)| !units.has_files(id, saved.map(|saved| saved.number)));
        others.map(|(id, saved)| (id.clone(), saved.cloned())).collect::<Vec<_>>()
    });
    for (id, saved) in given.unwrap_or_default() {
        if let Err(error) = units.stage_files(&id, saved.as_ref()) {
            tracing::warn!(error = blixard_sys::error_chain(&error), instance = %id, "a VM may start without its saved files");
        }
    }
}

/// Passes the saves of running guests on to the units that are about to replace them.
pub fn pass_on<U: HostUnits>(handle: &Handle, units: &U, observed: &Observed) {
    let successors = handle.read(|state, _| {
        let running = observed.vms.iter().filter(|(_, vm)| vm.phase == UnitPhase::Running);
        let successors = running.filter(|(id, _)| !observed.holds.contains_key(*id)).filter_map(|(id, vm)| {
            let placement = state.running_placement(id).filter(|placement| placement.node == handle.node())?;
            (vm.installed.as_ref()?.generation < placement.unit.generation).then(|| placement.unit.clone())
        });
        successors.collect::<Vec<_>>()
    });
    for unit in &successors.unwrap_or_default() {
        if let Err(error) = units.pass_on_files(unit) {
            let error = blixard_sys::error_chain(&error);
            tracing::warn!(error, instance = %unit.instance, "a VM may start without its last save");
        }
    }
}

/// Uploads the saves of local guests periodically until the agent stops.
pub async fn upload_periodically<U: HostUnits>(handle: Handle, units: Arc<U>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(placed) = handle.read(|state, _| state.placed_on(handle.node()).cloned().collect::<Vec<_>>()) else {
            return;
        };
        upload(&handle, &units, &placed).await;
    }
}

/// Sends the new saves of `guests` to the cluster.
pub async fn upload<U: HostUnits>(handle: &Handle, units: &Arc<U>, guests: &[InstanceId]) {
    if guests.is_empty() {
        return;
    }
    // The saves are on the disk of the volumes, which may hang.
    let read = {
        let handle = handle.clone();
        let units = Arc::clone(units);
        let guests = guests.to_vec();
        move || guests.into_iter().filter_map(|id| Some((newer_save(&handle, &*units, &id)?, id))).collect::<Vec<_>>()
    };
    for (saved, id) in tokio::task::spawn_blocking(read).await.unwrap_or_default() {
        let bytes = saved.archive.len();
        match handle.propose(Command::SaveFiles { node: handle.node(), instance: id.clone(), saved }).await {
            Ok(response) => {
                tracing::info!(instance = %id, bytes, reply = ?response.reply, "submitted the saved files of a guest");
            }
            Err(error) => {
                tracing::warn!(error = blixard_sys::error_chain(&error), instance = %id, "cannot store the saved files of a guest yet");
            }
        }
    }
}

/// Returns whether a stopped guest has a save that is not in this node's state yet.
///
/// The stop must not be reported until it is: the cluster accepts saves only while the instance is placed here.
pub fn is_pending<U: HostUnits>(handle: &Handle, units: &U, id: &InstanceId) -> bool {
    newer_save(handle, units, id).is_some()
}

fn newer_save<U: HostUnits>(handle: &Handle, units: &U, id: &InstanceId) -> Option<SavedFiles> {
    let known = handle.read(|state, _| state.saved_files().get(id).map_or(0, |saved| saved.number));
    units.saved_files(id, known.ok()?)
}
