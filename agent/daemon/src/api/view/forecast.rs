//! The outcome of a forecast, as the steps of a plan.

use blixard_core::predict::forecast::{Change, Forecast, ForecastError};
use blixard_core::schedule::{Capacity, violated_rule};
use blixard_core::state::{Rollout, RolloutPhase, State};
use blixard_model::types::{Failover, InstanceId, NodeId, VmName};
use blixard_proto::api::{OperationPlan, PlanStep, down_vms};

use super::pending_reason;

/// Maximum work of a forecast that a command can do without. It takes a few seconds.
pub const MAX_PLAN_WORK: usize = 300_000;

/// Runs `future`, which is `start` with a change. Returns how its instances end up differently than without the change.
///
/// # Errors
/// A forecast takes too long.
pub fn side_effects(start: &Forecast, future: &mut Forecast) -> Result<Vec<Change>, ForecastError> {
    future.settle()?;
    let mut unchanged = start.clone();
    unchanged.settle()?;
    Ok(future.changes_since(unchanged.state()))
}

/// Returns what happens to the instances of `before`, and warns of what does not come to an end.
pub fn plan(before: &State, forecast: &Forecast) -> OperationPlan {
    with_steps(steps(before, forecast, forecast.changes_since(before)), warnings(before, forecast.state()))
}

/// Returns a step for each change of an instance that users see.
pub fn steps(before: &State, forecast: &Forecast, changes: Vec<Change>) -> Vec<PlanStep> {
    let after = forecast.state();
    let capacity = Capacity::new(forecast.state());
    let step = |Change { instance: id, from, to }| {
        let (action, why) = match (from, to) {
            (None, Some(to)) => ("start", format!("starts on {}", target(after, &id, to))),
            (Some(from), Some(to)) if from == to => ("restart", "gets its new runner".to_owned()),
            (Some(_), Some(to)) => ("move", format!("moves to {}", target(after, &id, to))),
            (_, None) if !after.is_desired(&id) => (PlanStep::STOP, "no longer declared".to_owned()),
            (_, None) if is_unneeded(after, &capacity, &id) => {
                from?;
                (PlanStep::STOP, "its VM runs on every eligible host".to_owned())
            }
            (_, None) => (PlanStep::DOWN, why_down(forecast, &capacity, &id)),
        };
        let host = from.map_or_default(|node| before.name_of(node));
        Some(PlanStep { instance: id.to_string(), action: action.to_owned(), host, why })
    };
    changes.into_iter().filter_map(step).collect()
}

/// Names the new host of an instance, which its volumes may force on it although the tunnel is broken.
fn target(state: &State, id: &InstanceId, node: NodeId) -> String {
    let broken = state.placement(id).map_or_default(|placed| state.broken_paths(&placed.constraints.needs));
    match broken.into_iter().filter(|pair| pair.contains(&node)).flatten().find(|end| *end != node) {
        Some(peer) => format!("{}, whose tunnel to {} does not work", state.name_of(node), state.name_of(peer)),
        None => state.name_of(node),
    }
}

/// Returns the plan for the loss of `lost`, with which the quorum is lost too.
pub fn without_quorum(state: &State, is_lost: impl Fn(NodeId) -> bool) -> OperationPlan {
    let step = |id: &InstanceId| {
        let placement =
            state.running_placement(id).filter(|placed| state.is_alive(placed.node) && !placed.is_finished())?;
        let why = match placement.unit.failover {
            _ if is_lost(placement.node) => "nothing fails over without a quorum",
            Failover::Automatic => "its host's lease expires without a quorum",
            Failover::Manual if stalls_without_quorum(state, id, &is_lost) => {
                "its writes wait until its standby or the quorum returns, or the cluster is recovered"
            }
            Failover::Manual => return None,
        };
        let host = state.name_of(placement.node);
        Some(PlanStep { instance: id.to_string(), action: PlanStep::DOWN.to_owned(), host, why: why.to_owned() })
    };
    with_steps(state.instances().keys().filter_map(step).collect(), vec!["the cluster loses its quorum".to_owned()])
}

/// Returns whether an instance loses an in-sync standby. Only a quorum can let it write without that copy.
fn stalls_without_quorum(state: &State, id: &InstanceId, is_lost: impl Fn(NodeId) -> bool) -> bool {
    let mut standbys = state.standby(id).into_iter().chain(state.previous_standby(id));
    standbys.any(|standby| standby.copy.is_current() && (is_lost(standby.node) || !state.is_alive(standby.node)))
}

/// Returns the plan of a loss that freezes failover. `plan` has what happens once an operator resumes it.
pub fn while_frozen(before: &State, plan: OperationPlan) -> OperationPlan {
    let OperationPlan { mut steps, mut warnings, .. } = plan;
    // An instance of a host that is unreachable already has no host in its step.
    let is_placed = |step: &PlanStep| step.instance.parse().is_ok_and(|id| before.running_placement(&id).is_some());
    for step in steps.iter_mut().filter(|step| step.action == "move" || (step.action == "start" && is_placed(step))) {
        PlanStep::DOWN.clone_into(&mut step.action);
        step.why = format!("failover is frozen; after `blixard cluster resume` it {}", step.why);
    }
    warnings.push("more than a third of the hosts are lost, so failover waits for `blixard cluster resume`".to_owned());
    with_steps(steps, warnings)
}

fn with_steps(steps: Vec<PlanStep>, warnings: Vec<String>) -> OperationPlan {
    OperationPlan { down_vms: down_vms(&steps), steps, warnings, ..OperationPlan::default() }
}

/// Returns whether an instance of an `everywhere` VM is not missing on any eligible host.
pub(crate) fn is_unneeded(state: &State, capacity: &Capacity, id: &InstanceId) -> bool {
    if !state.runs_everywhere(&id.vm) {
        return false;
    }
    let Some(spec) = state.desired_spec(id) else { return false };
    let is_tied = state.volumes_on(id).is_some() || state.instances()[id].placement.is_some();
    is_tied || capacity.spare_replicas(state, id, &spec).contains(&id.replica)
}

pub(crate) fn why_down(forecast: &Forecast, capacity: &Capacity, id: &InstanceId) -> String {
    let state = forecast.state();
    let why = match (state.instances()[id].placement.as_ref(), state.desired_spec(id)) {
        (None, Some(spec)) => pending_reason(state, &capacity.explain(state, id, &spec)),
        (Some(placed), _) if placed.unit.failover == Failover::Automatic => "failover is frozen".to_owned(),
        _ => "it has manual failover, and waits for its host or for an operator".to_owned(),
    };
    forecast.preemptor_of(id).map(|by| format!("preempted by {by}; {why}")).unwrap_or(why)
}

/// Returns why a rollout has come to rest without updating every replica.
pub(crate) fn why_not_updated(vm: &VmName, rollout: &Rollout) -> String {
    if let Some(hold) = &rollout.hold {
        return format!("the update of {vm} is held, because {}", super::held_updates::reason(hold));
    }
    match rollout.phase {
        RolloutPhase::Waiting => format!("the update of {vm} waits for `blixard vm update {vm}`"),
        RolloutPhase::OnRestart => format!("{vm} is updated only when it restarts"),
        _ if rollout.reason.is_empty() => format!("the update of {vm} does not finish"),
        _ => format!("the update of {vm} fails: {}", rollout.reason),
    }
}

fn warnings(before: &State, after: &State) -> Vec<String> {
    let changed =
        after.rollouts().filter(|(vm, rollout)| before.rollout(vm).is_none_or(|known| known.phase != rollout.phase));
    let rollouts = changed.map(|(vm, rollout)| why_not_updated(vm, rollout));
    let stuck = after.outdated_instances(None).filter_map(|id| {
        let node = after.running_placement(id).map(|placed| placed.node).filter(|node| after.is_alive(*node))?;
        Some(if after.is_evacuating(node) {
            format!("{id} cannot leave {}", after.name_of(node))
        } else {
            format!("{id} keeps its previous configuration, because no host can run the new one")
        })
    });
    let violations = after.instances().keys().filter_map(|id| {
        let node = after.running_placement(id).map(|placed| placed.node).filter(|node| after.is_alive(*node))?;
        Some(format!("{id} stays on {}, which {}", after.name_of(node), violated_rule(after, id)?))
    });
    rollouts.chain(stuck).chain(violations).collect()
}
