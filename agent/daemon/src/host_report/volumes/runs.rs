//! Finds what the cluster's state does not say about the current run of a guest: who has paused it, and its age.
//!
//! The cluster records a change of settings, such as new disk limits, as a new placement that starts.

use std::time::{Duration, UNIX_EPOCH};

use blixard_cluster::server::Handle;
use blixard_core::state::Placement;
use blixard_host::hypervisor::holds::{Hold, Holds};
use blixard_host::run_dir::{self, RunDir, RunRecord};
use blixard_model::health::Health;
use blixard_model::types::{Generation, InstanceId};
use blixard_model::unit::VmUnit;
use blixard_proto::api as proto;

/// A host confirms a change within this time. A later change of phase is the guest's own, such as a resume.
const CONFIRMATION_MS: u64 = 10_000;
/// The least time between two searches, each of which reads a file for every guest.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Every start of a replicated guest is held for a moment. Only a longer hold is reported.
const USUAL_MIRROR_HOLD: Duration = Duration::from_secs(3);

/// Returns a report for each guest on this host that is held, or whose run began in an earlier generation.
pub fn find(handle: &Handle, run_dir: &RunDir) -> Vec<proto::GuestReport> {
    let placements = handle.read(|state, _| {
        state.placed_on(handle.node()).filter_map(|id| state.running_placement(id)).cloned().collect::<Vec<_>>()
    });
    placements.unwrap_or_default().iter().filter_map(|placement| examine(run_dir, placement)).collect()
}

fn examine(run_dir: &RunDir, placement: &Placement) -> Option<proto::GuestReport> {
    let VmUnit { instance, generation, .. } = &placement.unit;
    let report = proto::GuestReport { instance: instance.to_string(), ..<_>::default() };
    let holds = Holds::of(run_dir, instance);
    let held_since = run_dir.vm_awaits_mirror(instance).metadata().and_then(|file| file.modified());
    if held_since.is_ok_and(|since| since.elapsed().is_ok_and(|held| held > USUAL_MIRROR_HOLD)) {
        return Some(proto::GuestReport { awaits_mirror: true, ..report });
    }
    match placement.health() {
        Health::Paused if holds.has(Hold::Backup) && !holds.has(Hold::Operator) => {
            Some(proto::GuestReport { is_paused_for_backup: true, ..report })
        }
        Health::Ready if placement.phase_since.0.saturating_sub(placement.placed_at.0) < CONFIRMATION_MS => {
            let started_at = start_before(run_dir, instance, *generation)?;
            Some(proto::GuestReport { continued_in: generation.0, started_at, ..report })
        }
        _ => None,
    }
}

/// Waits until the result of [`find`] differs from `known`.
pub async fn changed(handle: &Handle, run_dir: &RunDir, known: &[proto::GuestReport]) {
    let mut assignments = handle.assignments();
    // The end of a mirror's hold changes no assignment.
    while known.iter().any(|guest| guest.awaits_mirror) || assignments.changed().await.is_ok() {
        if find(handle, run_dir) != known {
            return;
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
    std::future::pending::<()>().await;
}

/// Merges the result of [`find`] into the other reports about guests.
pub fn report(runs: &[proto::GuestReport], guests: &mut Vec<proto::GuestReport>) {
    for run in runs {
        match guests.iter_mut().find(|guest| guest.instance == run.instance) {
            Some(guest) => {
                let addresses = std::mem::take(&mut guest.addresses);
                *guest = proto::GuestReport { has_display: guest.has_display, addresses, ..run.clone() };
            }
            None => guests.push(run.clone()),
        }
    }
}

/// The launcher writes the record of a run when it starts the hypervisor.
fn start_before(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Option<u64> {
    let path = run_dir.vm_run(id).run();
    run_dir::read::<RunRecord>(&path).ok()?.filter(|run| run.generation < generation)?;
    path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}
