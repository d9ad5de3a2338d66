//! Finds the guests that have kept running through a change of their settings, such as new disk limits.
//!
//! The cluster records such a change as a new placement that starts. Only the host knows how old the guest is.

use std::time::UNIX_EPOCH;

use blixard_core::command::InstancePhase;
use blixard_core::state::State;
use blixard_core::types::{Generation, InstanceId, NodeId};
use blixard_host::run_dir::{self, RunDir, RunRecord};
use blixard_proto::api as proto;

/// A host confirms a change within this time. A later change of phase is the guest's own, such as a resume.
const CONFIRMATION_MS: u64 = 10_000;

/// Returns the instances on `node` that have been running since their placement, each with its generation.
pub fn candidates(state: &State, node: NodeId) -> Vec<(InstanceId, Generation)> {
    state
        .placed_on(node)
        .filter_map(|id| state.running_placement(id))
        .filter(|placed| placed.phase == InstancePhase::Running)
        .filter(|placed| placed.phase_since.0.saturating_sub(placed.placed_at.0) < CONFIRMATION_MS)
        .map(|placed| (placed.unit.instance.clone(), placed.unit.generation))
        .collect()
}

/// Adds the start time of each candidate whose run began in an earlier generation.
pub fn report(run_dir: &RunDir, candidates: &[(InstanceId, Generation)], guests: &mut Vec<proto::GuestReport>) {
    for (id, generation) in candidates {
        let Some(started_at) = start_before(run_dir, id, *generation) else { continue };
        let instance = id.to_string();
        match guests.iter_mut().find(|guest| guest.instance == instance) {
            Some(guest) => {
                guest.continued_in = generation.0;
                guest.started_at = started_at;
            }
            None => {
                guests.push(proto::GuestReport { instance, continued_in: generation.0, started_at, ..<_>::default() });
            }
        }
    }
}

/// The launcher writes the record of a run when it starts the hypervisor.
fn start_before(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Option<u64> {
    let path = run_dir.vm_run(id).run();
    run_dir::read::<RunRecord>(&path).ok()?.filter(|run| run.generation < generation)?;
    path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}
