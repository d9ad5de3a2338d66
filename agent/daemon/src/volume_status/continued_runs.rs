//! Finds the guests that have kept running through a change of their settings, such as new disk limits.
//!
//! The cluster records such a change as a new placement that starts. Only the host knows how old the guest is.

use std::time::{Duration, UNIX_EPOCH};

use blixard_cluster::server::Handle;
use blixard_core::command::InstancePhase;
use blixard_core::state::State;
use blixard_core::types::{Generation, InstanceId, NodeId};
use blixard_host::run_dir::{self, RunDir, RunRecord};
use blixard_proto::api as proto;

/// A host confirms a change within this time. A later change of phase is the guest's own, such as a resume.
const CONFIRMATION_MS: u64 = 10_000;
/// The least time between two searches, each of which reads a file for every guest.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the instances on `node` that have been running since their placement, each with its generation.
fn candidates(state: &State, node: NodeId) -> Vec<(InstanceId, Generation)> {
    state
        .placed_on(node)
        .filter_map(|id| state.running_placement(id))
        .filter(|placed| placed.phase == InstancePhase::Running)
        .filter(|placed| placed.phase_since.0.saturating_sub(placed.placed_at.0) < CONFIRMATION_MS)
        .map(|placed| (placed.unit.instance.clone(), placed.unit.generation))
        .collect()
}

/// Returns the start time of each guest on this host whose run began in an earlier generation.
pub fn find(handle: &Handle, run_dir: &RunDir) -> Vec<proto::GuestReport> {
    let candidates = handle.read(|state, _| candidates(state, handle.node())).unwrap_or_default();
    let continued = candidates.into_iter().filter_map(|(id, generation)| {
        let started_at = start_before(run_dir, &id, generation)?;
        Some(proto::GuestReport { instance: id.to_string(), continued_in: generation.0, started_at, ..<_>::default() })
    });
    continued.collect()
}

/// Waits until the result of [`find`] differs from `known`.
pub async fn changed(handle: &Handle, run_dir: &RunDir, known: &[proto::GuestReport]) {
    let mut assignments = handle.assignments();
    while assignments.changed().await.is_ok() {
        if find(handle, run_dir) != known {
            return;
        }
        tokio::time::sleep(MIN_INTERVAL).await;
    }
    std::future::pending().await
}

/// Merges the result of [`find`] into the other reports about guests.
pub fn report(continued: &[proto::GuestReport], guests: &mut Vec<proto::GuestReport>) {
    for run in continued {
        match guests.iter_mut().find(|guest| guest.instance == run.instance) {
            Some(guest) => {
                guest.continued_in = run.continued_in;
                guest.started_at = run.started_at;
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
