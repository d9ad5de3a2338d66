//! Estimates what would happen to a node's instances if the node failed now.

use std::cmp::Reverse;

use super::capacity::{Capacity, Demand};
use crate::state::State;
use crate::types::{Failover, InstanceId, NodeId};

/// The instances of one node, grouped by what would happen to them if the node failed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LossEstimate {
    /// Instances that would start on another node.
    pub moved: Vec<InstanceId>,
    /// Instances that could fail over, but fit on no other node.
    pub stranded: Vec<InstanceId>,
    /// Instances that would wait for their node or for an operator.
    pub waiting: Vec<InstanceId>,
}

/// The capacity of all nodes, for estimating the loss of each node in turn.
///
/// The scheduler searches for the least utilised node for each instance. The estimate instead goes round-robin through
/// the nodes, least utilised first, so all estimates together cost about one fit check per instance.
pub struct LossEstimator {
    capacity: Capacity,
    emptiest_first: Vec<NodeId>,
}

impl LossEstimator {
    pub fn new(state: &State) -> Self {
        let capacity = Capacity::new(state);
        let mut emptiest_first: Vec<_> = state.nodes().keys().copied().collect();
        emptiest_first.sort_by_cached_key(|node| capacity.utilisation(state, *node));
        Self { capacity, emptiest_first }
    }

    /// Estimates the loss of the node `gone` alone.
    pub fn estimate(&mut self, state: &State, gone: NodeId) -> LossEstimate {
        let placed = state.placed_on(gone).filter_map(|id| {
            let placement =
                state.instances().get(id)?.placement.as_ref().filter(|placement| !placement.is_finished())?;
            Some((id, placement.unit.failover, state.desired_spec(id)?))
        });
        let mut placed: Vec<_> = placed.collect();
        placed.sort_by_key(|(_, _, spec)| Reverse(spec.priority));
        let (mut loss, mut taken, mut next) = (LossEstimate::default(), Vec::new(), 0);
        for (id, failover, spec) in placed {
            let standby = state.standby(id).filter(|standby| standby.copy.is_current() && state.is_alive(standby.node));
            if let Some(standby) = standby.filter(|_| failover == Failover::Automatic) {
                let constraints = spec.constraints();
                let needs = Demand::OfInstance(&constraints, state.failover(&spec));
                match self.capacity.check_instance(state, id, standby.node, needs, state.request(&spec)) {
                    Ok(()) => loss.moved.push(id.clone()),
                    Err(_) => loss.stranded.push(id.clone()),
                }
                continue;
            }
            if failover == Failover::Manual || state.volumes_on(id).is_some() {
                loss.waiting.push(id.clone());
                continue;
            }
            let (constraints, request) = (spec.constraints(), state.request(&spec));
            let needs = Demand::OfInstance(&constraints, state.failover(&spec));
            let fits = |node: NodeId| {
                let member = state.nodes().get(&node).filter(|_| node != gone);
                member.is_some_and(|member| self.capacity.check_fit(state, node, member, needs, request).is_ok())
            };
            let mut in_turn = (next..self.emptiest_first.len()).chain(0..next);
            if let Some(place) = in_turn.find(|place| fits(self.emptiest_first[*place])) {
                self.capacity.take(self.emptiest_first[place], request);
                taken.push((self.emptiest_first[place], request));
                next = place + 1;
                loss.moved.push(id.clone());
            } else {
                loss.stranded.push(id.clone());
            }
        }
        for (node, request) in taken {
            self.capacity.release(node, request);
        }
        loss
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::manifest::VmSpec;
    use crate::state::tests::{Fixture, id, vm};

    #[test]
    fn the_estimate_of_stranded_instances_matches_the_scheduler() {
        let mut seen = Vec::new();
        for replicas in [8, 9, 12] {
            let mut fixture = Fixture::of_nodes(3);
            fixture.declare(&[("web", vm("web", replicas))]);
            fixture.run();
            let mut losses = LossEstimator::new(&fixture.state);
            for node in [1, 2, 3].map(NodeId) {
                let foreseen = losses.estimate(&fixture.state, node).stranded.len();
                let mut after = fixture.clone();
                after.decide(Command::SetNodeAlive { node, alive: false });
                after.decide(Command::Fence { node, epoch: fixture.state.nodes()[&node].lease.epoch });
                after.settle();
                assert_eq!(foreseen, after.state.unplaced_instances(None).count(), "{replicas} replicas, node {node}");
                seen.push(foreseen);
            }
        }
        assert_eq!(seen, [0, 0, 0, 1, 1, 1, 4, 4, 4]);
    }

    #[test]
    fn an_instance_with_volumes_waits_for_its_node() {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("db", VmSpec { disk_mib: 10, ..vm("db", 1) })]);
        fixture.run();
        let loss =
            LossEstimator::new(&fixture.state).estimate(&fixture.state, NodeId(fixture.node_of("db-0").unwrap()));
        assert_eq!(loss, LossEstimate { waiting: vec![id("db-0")], ..LossEstimate::default() });
    }
}
