//! The fate of a node's instances if that node were lost now.

use std::cmp::Reverse;

use super::capacity::{Capacity, Needs};
use crate::state::State;
use crate::types::{Failover, InstanceId, NodeId};

/// The instances of one node, by what would become of them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Loss {
    /// They would start elsewhere.
    pub moved: Vec<InstanceId>,
    /// They would be free to start elsewhere, and no other node would do.
    pub stranded: Vec<InstanceId>,
    /// They would wait for their node, or for a person.
    pub waiting: Vec<InstanceId>,
}

/// The room of all nodes, for the losses of one after the other.
///
/// The result is an estimate. The scheduler looks for the emptiest node for each instance; this takes the nodes in turn,
/// the emptiest first, so that all losses together cost about one look for each instance.
pub struct Losses {
    capacity: Capacity,
    emptiest_first: Vec<NodeId>,
}

impl Losses {
    pub fn new(state: &State) -> Self {
        let capacity = Capacity::new(state);
        let mut emptiest_first: Vec<_> = state.nodes().keys().copied().collect();
        emptiest_first.sort_by_cached_key(|node| capacity.fullness(state, *node));
        Self { capacity, emptiest_first }
    }

    /// The loss of this node alone.
    pub fn of(&mut self, state: &State, gone: NodeId) -> Loss {
        let placed = state.placed_on(gone).filter_map(|id| {
            let placement = state.instances().get(id)?.placement.as_ref().filter(|placement| !placement.is_over())?;
            Some((id, placement.unit.failover, state.desired(id)?))
        });
        let mut placed: Vec<_> = placed.collect();
        placed.sort_by_key(|(_, _, spec)| Reverse(spec.priority));
        let (mut loss, mut taken, mut next) = (Loss::default(), Vec::new(), 0);
        for (id, failover, spec) in placed {
            if failover == Failover::Manual || state.volumes_on(id).is_some() {
                loss.waiting.push(id.clone());
                continue;
            }
            let (constraints, request) = (spec.constraints(), state.request(&spec));
            let needs = Needs::OfInstance(&constraints, state.failover(&spec));
            let will_do = |node: NodeId| {
                let member = state.nodes().get(&node).filter(|_| node != gone);
                member.is_some_and(|member| self.capacity.verdict(state, node, member, needs, request).is_ok())
            };
            let mut in_turn = (next..self.emptiest_first.len()).chain(0..next);
            if let Some(place) = in_turn.find(|place| will_do(self.emptiest_first[*place])) {
                self.capacity.take(self.emptiest_first[place], request);
                taken.push((self.emptiest_first[place], request));
                next = place + 1;
                loss.moved.push(id.clone());
            } else {
                loss.stranded.push(id.clone());
            }
        }
        for (node, request) in taken {
            self.capacity.give_back(node, request);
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
    fn as_many_instances_are_foreseen_to_find_no_room_as_find_none() {
        let mut seen = Vec::new();
        for replicas in [8, 9, 12] {
            let mut fixture = Fixture::of_nodes(3);
            fixture.declare(&[("web", vm("web", replicas))]);
            fixture.run();
            let mut losses = Losses::new(&fixture.state);
            for node in [1, 2, 3].map(NodeId) {
                let foreseen = losses.of(&fixture.state, node).stranded.len();
                let mut after = fixture.clone();
                after.decide(Command::SetWorkerAlive { node, alive: false });
                after.decide(Command::Fence { node, epoch: fixture.state.nodes()[&node].lease.epoch });
                after.settle();
                assert_eq!(foreseen, after.state.nowhere(None).count(), "{replicas} replicas, node {node}");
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
        let loss = Losses::new(&fixture.state).of(&fixture.state, NodeId(fixture.node_of("db-0").unwrap()));
        assert_eq!(loss, Loss { waiting: vec![id("db-0")], ..Loss::default() });
    }
}
