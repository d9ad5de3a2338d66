//! Predicts what a drain, reboot or removal of a node does to its instances.

use std::collections::BTreeSet;

use super::host_selection::Search;
use super::neighbours::{anchors, dependents};
use crate::state::State;
use crate::types::{InstanceId, NodeId};

/// What happens to an instance when its node is drained.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DrainOutcome {
    /// The instance restarts on this node.
    Moves(NodeId),
    /// The instance restarts on this node with empty volumes.
    MovesWithoutVolumes(NodeId),
    /// The instance restarts on this node once its volumes have been copied there.
    MovesWithVolumes(NodeId),
    /// The instance stays down until the node returns, because its volumes are there.
    DownWithVolumes,
    /// The instance stays down until the node returns, because it is pinned there.
    DownPinned,
    /// The instance stays down until some node can run it.
    DownNoHost,
    /// The instance stops, because its VM runs on every other eligible node already.
    Stops,
}

/// What a drain does with volumes that have no standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DrainedVolumes {
    /// They stay, unless their VM has `moveOnDrain`.
    Stay,
    Move,
    Abandon,
}

impl DrainOutcome {
    pub const fn is_down(self) -> bool {
        matches!(self, Self::DownWithVolumes | Self::DownPinned | Self::DownNoHost)
    }
}

/// Returns the outcome for each instance that runs on `node` and should keep running, if the node were drained now.
///
/// The plan uses the scheduler's own search, so it holds unless the cluster changes.
#[must_use]
pub fn drain_plan(state: &State, node: NodeId, volumes: DrainedVolumes) -> Vec<(InstanceId, DrainOutcome)> {
    let mut search = Search::new(state);
    search.close(node);
    let outcome = |id: &InstanceId| {
        let placement = state.instances().get(id)?.placement.as_ref()?;
        let spec = state.desired_spec(id).filter(|_| !placement.is_finished() && !placement.stopping)?;
        let outcome = if spec.host.is_some() {
            DrainOutcome::DownPinned
        } else if state.volumes_on(id).is_none() {
            search.for_leaving(id).map_or(DrainOutcome::DownNoHost, DrainOutcome::Moves)
        } else if volumes == DrainedVolumes::Abandon && !state.has_current_copy(id) {
            search.for_new_volumes(id, &spec).map_or(DrainOutcome::DownNoHost, DrainOutcome::MovesWithoutVolumes)
        } else if let Some(standby) = if state.is_alive(node) { state.standby(id) } else { state.failover_standby(id) }
        {
            match (search.fits_on(id, standby), standby.copy.is_current()) {
                (true, true) => DrainOutcome::Moves(standby.node),
                (true, false) => DrainOutcome::MovesWithVolumes(standby.node),
                (false, _) => DrainOutcome::DownWithVolumes,
            }
        } else if volumes == DrainedVolumes::Move || spec.volumes.move_on_drain || state.drain_moves_volumes(node) {
            search.for_standby(id, &spec, node).map_or(DrainOutcome::DownWithVolumes, DrainOutcome::MovesWithVolumes)
        } else {
            DrainOutcome::DownWithVolumes
        };
        if let DrainOutcome::Moves(target) | DrainOutcome::MovesWithVolumes(target) = outcome {
            search.expect_on(id, target);
        }
        Some((
            id.clone(),
            if outcome.is_down() && state.runs_everywhere(&id.vm) { DrainOutcome::Stops } else { outcome },
        ))
    };
    let mut outcomes: Vec<_> = in_eviction_order(state, node).into_iter().filter_map(outcome).collect();
    outcomes.sort_by(|(one, _), (other, _)| one.cmp(other));
    outcomes
}

/// Returns the instances on `node`, with each dependent right after the last of its anchors.
fn in_eviction_order(state: &State, node: NodeId) -> Vec<&InstanceId> {
    let mut left: BTreeSet<_> = state.placed_on(node).collect();
    let mut next: Vec<_> = left.iter().rev().copied().collect();
    next.sort_by_key(|id| (!state.runs_everywhere(&id.vm), state.priority_of(&id.vm)));
    let mut order = Vec::new();
    while let Some(id) = next.pop() {
        let is_here = |vm| state.instances_of(vm).any(|(other, _)| left.contains(other) && !state.runs_everywhere(vm));
        if !anchors(state, &id.vm).any(is_here) && left.remove(id) {
            order.push(id);
            let following = dependents(state, &id.vm).into_iter().flat_map(|vm| state.instances_of(vm));
            next.extend(following.map(|(other, _)| other).filter(|other| left.contains(other)));
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::VmSpec;
    use crate::state::tests::{Fixture, id, vm};

    #[test]
    fn the_plan_counts_the_capacity_that_earlier_moves_take() {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("web", vm("web", 9))]);
        fixture.run();
        let plan = drain_plan(&fixture.state, NodeId(1), DrainedVolumes::Stay);
        let outcomes: Vec<_> = plan.iter().map(|(_, outcome)| *outcome).collect();
        assert_eq!(
            outcomes,
            [DrainOutcome::Moves(NodeId(2)), DrainOutcome::Moves(NodeId(3)), DrainOutcome::DownNoHost]
        );
    }

    #[test]
    fn an_instance_with_volumes_moves_only_if_they_are_abandoned() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
        fixture.run();
        let plan = |volumes| drain_plan(&fixture.state, NodeId(1), volumes);
        assert_eq!(plan(DrainedVolumes::Stay), [(id("db-0"), DrainOutcome::DownWithVolumes)]);
        assert_eq!(plan(DrainedVolumes::Abandon), [(id("db-0"), DrainOutcome::MovesWithoutVolumes(NodeId(2)))]);
    }
}
