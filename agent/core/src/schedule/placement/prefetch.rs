//! Which runner a node must fetch before a decision may stop a running instance.

use blixard_model::command::{Command, InstancePhase, RunnerPresence, RunnersDigest, SchedulingDecision};
use blixard_model::replication::Standby;
use blixard_model::types::{InstanceId, NodeId, StorePath};

use super::host_selection::Search;
use crate::state::{Placement, State};

/// A runner that a node must confirm or fetch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prefetch {
    pub node: NodeId,
    pub runner: StorePath,
    /// Whether the decision must be dropped if the node cannot fetch the runner.
    pub is_required: bool,
    /// The instance with volumes that changes to the runner on this node. The node also takes the base of its snapshot.
    pub updates: Option<InstanceId>,
}

/// Returns the prefetch that must finish before `decision` is proposed.
#[must_use]
pub fn needed_for(state: &State, decision: &Command) -> Option<Prefetch> {
    let (Command::Unplace { instance: id, .. }
    | Command::Place { instance: id, .. }
    | Command::DecideScheduling { instance: id, .. }) = decision
    else {
        return None;
    };

    let placement = state.running_placement(id)?;
    // Only a guest that serves is worth the wait. One that awaits an update is reported as starting, and still serves.
    if matches!(placement.phase, InstancePhase::Ended(_))
        || state.has_outlived_its_epoch(placement)
        || !state.is_alive(placement.node)
    {
        return None;
    }

    let stays_with_volumes = state.volumes_on(id) == Some(placement.node)
        && !state.is_evacuating(placement.node)
        && !state.standby(id).is_some_and(Standby::is_switching);
    match decision {
        Command::Place { .. } => for_update(state, id, placement),
        Command::Unplace { to: None, .. } if stays_with_volumes => for_update(state, id, placement),
        Command::Unplace { to, .. } => {
            let node = to.or_else(|| Search::new(state).for_leaving(id)).filter(|node| *node != placement.node)?;
            let may_stay_down = state.is_evacuating(placement.node) && state.accepts_downtime(placement.node, &id.vm);
            prefetch(state, id, node, !may_stay_down)
        }
        Command::DecideScheduling { decision: SchedulingDecision::Relocate { to, is_live: false, .. }, .. } => {
            prefetch(state, id, *to, true)
        }
        Command::DecideScheduling { decision: SchedulingDecision::Preempt { by, .. }, .. } => {
            prefetch(state, by, placement.node, true)
        }
        _ => None,
    }
}

/// Returns the prefetch for an instance that changes its runner and keeps its node.
///
/// The host could do this work after the decision, but would then stop the instance on a check of the budget that is
/// stale. Meanwhile the old guest would count as starting, be out of its service, and have no health checks.
fn for_update(state: &State, id: &InstanceId, placement: &Placement) -> Option<Prefetch> {
    let node = placement.node;
    let runner = state.desired_runner(id).filter(|runner| !placement.has_runner(runner))?;
    let is_present = state.runner_presence(node, &runner) == RunnerPresence::Present;

    // Without an inventory, only the host's own attempt shows an operator that the fetch fails.
    let has_inventory = state.runner_inventory(node).is_some_and(|known| known.examined != RunnersDigest::default());
    let is_required = has_inventory && !is_present;
    let updates = (has_inventory && state.volumes_on(id) == Some(node)).then(|| id.clone());
    (!is_present || updates.is_some()).then_some(Prefetch { node, runner, is_required, updates })
}

/// Returns the prefetch of an instance's declared runner on `node`, unless it is optional and the runner is there.
fn prefetch(state: &State, id: &InstanceId, node: NodeId, is_required: bool) -> Option<Prefetch> {
    let runner = state.desired_runner(id)?;
    let is_present = state.runner_presence(node, &runner) == RunnerPresence::Present;
    // A required fetch also shows that the node is still there, so it is made even if the runner is present.
    (is_required || !is_present).then_some(Prefetch { node, runner, is_required, updates: None })
}
