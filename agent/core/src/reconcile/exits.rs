//! How the exits of instances and tasks are reported at the cluster's feature level.

use blixard_model::command::InstancePhase;
use blixard_model::types::{Exit, InstanceId, Level};
use blixard_model::unit::Observed;

use crate::state::{Placement, State};

/// The level from which all servers can read an [`Exit::Cause`]. Below it, the cause is sent as a message.
const CAUSES_SINCE: Level = Level(7);

fn knows_causes(state: &State) -> bool {
    state.level() >= Some(CAUSES_SINCE)
}

/// Returns `exit` in a form that all servers can read.
pub(super) fn at_level(state: &State, exit: Exit) -> Exit {
    if knows_causes(state) { exit } else { exit.without_cause() }
}

/// Returns the cause that [`at_level`] drops, as text.
pub(super) fn lost_cause(state: &State, exit: Exit) -> Option<String> {
    if knows_causes(state) { None } else { exit.cause().map(|cause| cause.to_string()) }
}

/// Returns the message for an instance that has exited with `exit`.
///
/// After a reboot of the host the exit comes from the placement, whose message is then the only record of the cause.
pub(super) fn message(state: &State, placement: &Placement, exit: Exit) -> Option<String> {
    let is_reported = placement.is_finished() && placement.phase == InstancePhase::Ended(exit);
    lost_cause(state, exit).or_else(|| is_reported.then(|| placement.message.clone()))
}

/// Returns the exit of the last run of an instance that is reported to be in `phase`.
pub(super) fn last(
    state: &State,
    id: &InstanceId,
    placement: &Placement,
    observed: &Observed,
    phase: InstancePhase,
) -> Option<Exit> {
    if !knows_causes(state) {
        return None;
    }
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
