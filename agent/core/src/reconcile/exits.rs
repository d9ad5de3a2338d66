//! How the exits of instances are reported.

use blixard_model::command::InstancePhase;
use blixard_model::types::{Exit, InstanceId};
use blixard_model::unit::Observed;

use crate::state::Placement;

/// Returns the recorded message of an instance whose `exit` the cluster knows already.
///
/// After a reboot of the host the exit comes from the placement, whose message may be the only record of the cause.
pub(super) fn message(placement: &Placement, exit: Exit) -> Option<String> {
    let is_reported = placement.is_finished() && placement.phase == InstancePhase::Ended(exit);
    is_reported.then(|| placement.message.clone())
}

/// Returns the exit of the last run of an instance that is reported to be in `phase`.
pub(super) fn last(id: &InstanceId, placement: &Placement, observed: &Observed, phase: InstancePhase) -> Option<Exit> {
    let generation = placement.unit.generation;
    let stopped = observed.stopped.get(id);
    if placement.stopping {
        // A stop is reported once, when it is complete.
        let stopped = stopped.filter(|last| phase == InstancePhase::Stopped && last.generation == generation);
        return stopped.map(|last| last.exit);
    }
    let own = observed.vms.get(id).and_then(|vm| vm.last_exit).filter(|last| last.generation == generation);
    let replaced = stopped.filter(|last| last.generation.0 + 1 == generation.0);
    own.as_ref().or(replaced).map(|last| last.exit).filter(|exit| *exit != Exit::NotStarted)
}

#[cfg(test)]
pub(super) mod tests;
