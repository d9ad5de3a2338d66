//! Node removal: the node's instances and copies move away, then it loses its vote, then its record is deleted.
//!
//! The vote is removed by single-server membership changes, and only if the remaining reachable servers form a quorum.
//! A leader transfers leadership first. Removing a dead node releases its instances only on an operator's confirmation.
//!
//! Node ids are sequential and never reused, so any allocated id without a member was removed. This avoids a list of
//! removed ids that could grow or be lost. The same applies to Raft ids.

use std::collections::BTreeSet;

use blixard_model::command::{Downtime, Reply};
use blixard_model::refusal::{CopyRefusal, InstanceList, Refusal};
use blixard_model::types::{Exit, InstanceId, NodeId, Timestamp};

use crate::state::replay::levels::{GUARDED_REMOVAL_SINCE, UNDECLARED_VOLUMES_SINCE};
use crate::state::storage::volumes::LocalVolumes;
use crate::state::{AbortReason, Instance, InstanceEvent, LostReason, NodeEvent, State};

impl State {
    /// Returns whether `node` is a former member.
    pub fn is_removed(&self, node: NodeId) -> bool {
        node <= self.newest_node() && !self.nodes.contains_key(&node)
    }

    /// Returns the last allocated node id.
    pub fn newest_node(&self) -> NodeId {
        self.counters.node
    }

    /// Returns the nodes that are being removed and have no workloads left.
    pub fn removable_nodes(&self) -> impl Iterator<Item = NodeId> {
        let leaving = self.nodes.iter().filter(|(_, node)| node.leaving).map(|(id, _)| *id);
        leaving.filter(|node| self.is_empty(*node))
    }

    /// Returns whether `node` has no instances, tasks or floating addresses.
    pub fn is_empty(&self, node: NodeId) -> bool {
        self.placed_on(node).next().is_none()
            && self.tasks_on(node).next().is_none()
            && self.floating_on(node).next().is_none()
    }

    /// Starts removing a node at an operator's request. With `dead`, the operator guarantees that the node runs nothing
    /// and never will again.
    pub(in crate::state) fn remove_node(
        &mut self,
        node: NodeId,
        dead: bool,
        volumes: LocalVolumes,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.check_removable(node, dead)?;

        for id in self.volumes_abandoned_by_removal(node, volumes)? {
            self.abandon_instance_volumes(&id);
        }

        if dead {
            self.release_dead_node(node, at);
        } else {
            let member = self.nodes.get_mut(&node).expect("the node was looked up above");
            let was_leaving = std::mem::replace(&mut member.leaving, true);
            self.dirty.nodes.insert(node);
            if !was_leaving {
                self.record_node_event(node, NodeEvent::Leaving);
            }
        }
        Ok(Reply::Done)
    }

    /// Refuses a removal that the other members, or the reachability of `node`, do not allow.
    fn check_removable(&self, node: NodeId, dead: bool) -> Result<(), Refusal> {
        let name = self.member(node)?.name.clone();

        // Nodes leave one at a time. A dead node is exempt, because its removal is immediate, and another removal may
        // be blocked until it is gone.
        if !dead && let Some((_, other)) = self.nodes.iter().find(|(id, other)| other.leaving && **id != node) {
            return Err(Refusal::RemovalInProgress { node: other.name.clone() });
        }
        if self.nodes.iter().all(|(id, other)| *id == node || other.leaving) {
            return Err(Refusal::LastNode { node: name });
        }

        let is_alive = self.is_alive(node);
        if dead && is_alive {
            return Err(Refusal::RemoveReachableAsDead { node: name });
        }
        if !dead && self.absent().contains_key(&node) {
            return Err(Refusal::RemoveAbsent { node: name });
        }
        if !dead && !is_alive && !self.is_empty(node) {
            return Err(Refusal::RemoveUnreachable { node: name, instances: InstanceList::new(self.placed_on(node)) });
        }
        Ok(())
    }

    /// Returns the instances whose volumes are abandoned with the member `node`. Refuses if one of them has a current
    /// copy that must be promoted first, or if data would be lost that `volumes` says to keep.
    fn volumes_abandoned_by_removal(
        &self,
        node: NodeId,
        volumes: LocalVolumes,
    ) -> Result<BTreeSet<InstanceId>, Refusal> {
        let mut abandoned: BTreeSet<_> =
            self.instances_with_volumes_on(node).chain(self.retained_volumes_on(node).cloned()).collect();
        if let Some(instance) = abandoned.iter().find(|id| self.has_current_copy(id)) {
            let why = CopyRefusal::NotPromoted(self.node_ref(node));
            return Err(Refusal::Copy { instance: instance.clone(), why });
        }

        if self.level() >= Some(UNDECLARED_VOLUMES_SINCE) {
            let on_node = self.instances.iter().filter(|(_, instance)| instance.volumes_on() == Some(node));
            abandoned.extend(on_node.map(|(id, _)| id.clone()));
        }

        let lost: BTreeSet<_> = abandoned.iter().chain(self.sole_copies_on(node)).collect();
        if !lost.is_empty() && volumes == LocalVolumes::Keep {
            let name = self.nodes[&node].name.clone();
            return Err(Refusal::RemovalLosesVolumes { node: name, instances: InstanceList::new(lost) });
        }
        Ok(abandoned)
    }

    /// Returns the node that is being removed although an instance of `primary` would fail over to it.
    fn leaving_standby(&self, primary: NodeId) -> Option<NodeId> {
        if self.level() < Some(GUARDED_REMOVAL_SINCE) {
            return None;
        }

        let protected =
            self.copies_on(primary).filter(|id| self.volumes_on(id) == Some(primary) && self.has_current_copy(id));
        let mut standbys = protected.filter_map(|id| Some(self.failover_standby(id)?.node));
        standbys.find(|node| self.nodes[node].leaving)
    }

    /// Returns a copy of the state without the removal that the loss of `primary` would cancel, if there is one.
    pub(crate) fn without_removal_of_standby(&self, primary: NodeId) -> Option<Self> {
        self.leaving_standby(primary)?;
        let mut state = self.clone();
        state.cancel_removal_of_standby(primary);
        let dirty = std::mem::take(&mut state.dirty);
        state.update_indexes(&dirty);
        Some(state)
    }

    /// Cancels the removal of a node that has the only current copy of an instance, now that `primary` is unreachable.
    pub(in crate::state) fn cancel_removal_of_standby(&mut self, primary: NodeId) {
        let Some(node) = self.leaving_standby(primary) else { return };
        let member = self.nodes.get_mut(&node).expect("a standby is a member");
        member.leaving = false;
        member.accepted_downtime = Downtime::None;
        self.dirty.nodes.insert(node);
        self.record_node_event(node, NodeEvent::RemovalCancelled);
    }

    /// Returns the instances whose volumes are on `node`.
    fn instances_with_volumes_on(&self, node: NodeId) -> impl Iterator<Item = InstanceId> {
        // An instance that awaits the installation of a copy may no longer be declared with volumes.
        let installs = move |instance: &Instance| instance.incoming_copy().and(instance.volumes_on()) == Some(node);
        let own = self.instances.iter().filter(move |(id, one)| self.volumes_on(id) == Some(node) || installs(one));
        own.map(|(id, _)| id.clone())
    }

    /// Abandons the volumes on `node`, except those from whose copy the instance can continue.
    pub(in crate::state) fn abandon_volumes(&mut self, node: NodeId) {
        for id in self.instances_with_volumes_on(node).filter(|id| !self.has_current_copy(id)).collect::<Vec<_>>() {
            self.abandon_instance_volumes(&id);
        }
    }

    /// Completes a removal. The leader has verified that the node is leaving, empty and no longer a voter.
    pub(in crate::state) fn forget_node(&mut self, node: NodeId) -> Result<Reply, Refusal> {
        let member = self.member(node)?;
        if !member.leaving {
            return Err(Refusal::NodeNotLeaving { node: member.name.clone() });
        }
        if !self.is_empty(node) {
            return Err(Refusal::NodeNotEmpty { node: member.name.clone() });
        }
        self.drop_node(node);
        Ok(Reply::Done)
    }

    /// Releases all placements of a node that an operator has confirmed dead, and deletes the node.
    pub(in crate::state) fn release_dead_node(&mut self, node: NodeId, at: Timestamp) {
        let placed: Vec<InstanceId> = self.placed_on(node).cloned().collect();
        for id in &placed {
            self.release_placement(id, InstanceEvent::Lost(LostReason::Removed));
        }
        self.free_floating(node, |_| true);
        self.end_tasks(node, AbortReason::NodeRemoved, at);
        self.drop_node(node);
    }

    /// Ends all tasks placed on `node`.
    pub(in crate::state) fn end_tasks(&mut self, node: NodeId, reason: AbortReason, at: Timestamp) {
        let tasks: Vec<_> = self.tasks_on(node).collect();
        for id in tasks {
            if !self.confirm_task_stop(id) {
                self.abort_task(id, Exit::HostRestarted, reason, at);
            }
        }
    }

    fn drop_node(&mut self, node: NodeId) {
        self.record_node_event(node, NodeEvent::Removed);
        self.end_reboot(node, self.rolling_reboot().map_or_default(|reboots| reboots.since));
        self.nodes.remove(&node);
        self.node_liveness.remove(&node);
        self.dirty.nodes.insert(node);
        self.dirty.node_infos.insert(node);
        self.dirty.node_liveness.insert(node);
        self.dirty.leases.insert(node);
        self.clear_pending_manifests([node]);
        self.drop_standbys_on(node);
        self.forget_directories(node);
        self.set_absence(node, None);
        self.advance_rotation();
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, TaskPhase, TaskReport, TaskSpec};
    use blixard_model::manifest::VmSpec;
    use blixard_model::types::{RaftId, Resources, TaskId};

    use super::*;
    use crate::state::tests::{Fixture, assert_refused, id, new_node, vm};

    fn remove(node: u64) -> Command {
        Command::RemoveNode { node: NodeId(node), dead: false, abandon_volumes: false }
    }

    fn remove_dead(node: u64) -> Command {
        Command::RemoveNode { node: NodeId(node), dead: true, abandon_volumes: false }
    }

    fn mark_unreachable(fixture: &mut Fixture, node: u64) {
        fixture.decide(Command::SetNodeAlive { node: NodeId(node), alive: false });
    }

    #[track_caller]
    /// Returns a two-node cluster with a VM on the first node.
    fn placed(spec: VmSpec) -> Fixture {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("web", spec)]);
        fixture.settle();
        assert_eq!(fixture.node_of("web-0"), Some(1));
        fixture
    }

    #[test]
    fn a_leaving_node_is_deleted_after_its_instances_have_moved() {
        let mut fixture = placed(vm("web", 1));
        assert_eq!(fixture.propose(remove(1)), Reply::Done);
        fixture.settle();
        assert!(
            fixture.placement("web-0").unwrap().stopping,
            "the VM must be confirmed stopped before it runs elsewhere"
        );
        assert_eq!(fixture.state.removable_nodes().next(), None);
        assert_refused(&fixture.decide(Command::ForgetNode { node: NodeId(1) }), &["node1", "still has VMs or tasks"]);
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(fixture.node_of("web-0"), Some(2));
        assert_eq!(fixture.state.removable_nodes().collect::<Vec<_>>(), [NodeId(1)]);
        assert_eq!(fixture.decide(Command::ForgetNode { node: NodeId(1) }), Reply::Done);
        assert!(fixture.state.is_removed(NodeId(1)) && !fixture.state.is_removed(NodeId(2)));
        assert!(!fixture.state.is_removed(NodeId(3)), "the node may still join");
    }

    #[test]
    fn a_name_is_free_once_its_node_is_gone_and_the_ids_are_fresh() {
        let mut fixture = Fixture::of_nodes(2);
        mark_unreachable(&mut fixture, 2);
        assert_eq!(fixture.propose(remove_dead(2)), Reply::Done);
        let again = fixture.propose(Command::Admit(new_node(2)));
        assert_eq!(again, Reply::Admitted { node: NodeId(3), raft: Some(RaftId(3)) });
        assert!(fixture.state.is_removed(NodeId(2)));
    }

    #[test]
    fn a_dead_nodes_instances_move_only_after_operator_confirmation() {
        let mut fixture = placed(vm("web", 1));
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
        fixture.decide(Command::PlaceTask { task: TaskId(1), node: NodeId(1) });
        let running = TaskReport { task: TaskId(1), phase: TaskPhase::Running, message: String::new() };
        fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![running] });
        assert_refused(&fixture.propose(remove_dead(1)), &["node1 is reachable", "--dead"]);
        mark_unreachable(&mut fixture, 1);
        assert_refused(&fixture.propose(remove(1)), &["node1 is unreachable", "web-0", "--dead"]);
        fixture.settle();
        assert_eq!(fixture.node_of("web-0"), Some(1), "nothing is placed elsewhere before");
        assert_eq!(fixture.propose(remove_dead(1)), Reply::Done);
        fixture.settle();
        let moved = fixture.placement("web-0").unwrap();
        assert_eq!((moved.node, moved.unit.generation.0), (NodeId(2), 2));
        let task = &fixture.state.tasks()[&TaskId(1)];
        assert!(task.is_finished() && task.status_message().contains("removed"), "{task:?}");
    }

    #[test]
    fn volumes_are_abandoned_only_on_request() {
        let mut fixture = placed(VmSpec { disk_mib: 10, ..vm("web", 1) });
        assert_refused(&fixture.propose(remove(1)), &["web-0", "node1", "--abandon-volumes"]);
        let command = Command::RemoveNode { node: NodeId(1), dead: false, abandon_volumes: true };
        assert_eq!(fixture.propose(command), Reply::Done);
        fixture.settle();
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(fixture.node_of("web-0"), Some(2));
        assert_eq!(fixture.state.volumes_on(&id("web-0")), Some(NodeId(2)));
    }

    #[test]
    fn a_dead_node_can_be_removed_during_another_removal() {
        let mut fixture = Fixture::of_nodes(3);
        assert_eq!(fixture.propose(remove(3)), Reply::Done);
        mark_unreachable(&mut fixture, 2);
        assert_eq!(
            fixture.propose(remove_dead(2)),
            Reply::Done,
            "node3 may keep its vote until node2 has lost its own"
        );
        assert!(fixture.state.is_removed(NodeId(2)) && fixture.state.nodes()[&NodeId(3)].leaving);
        mark_unreachable(&mut fixture, 1);
        assert_refused(&fixture.propose(remove_dead(1)), &["node1 is the only host"]);
    }

    #[test]
    fn nodes_are_removed_one_at_a_time_and_never_the_last() {
        let mut fixture = Fixture::of_nodes(3);
        assert_eq!(fixture.propose(remove(3)), Reply::Done);
        assert_refused(&fixture.propose(remove(2)), &["node3 is being removed"]);
        assert_eq!(fixture.propose(remove(3)), Reply::Done, "the request is idempotent");
        fixture.decide(Command::ForgetNode { node: NodeId(3) });
        assert_refused(&fixture.propose(remove(3)), &["not a member"]);
        assert_eq!(fixture.propose(remove(2)), Reply::Done);
        fixture.decide(Command::ForgetNode { node: NodeId(2) });
        assert_refused(&fixture.propose(remove(1)), &["the only host"]);
        assert_refused(&fixture.decide(Command::ForgetNode { node: NodeId(1) }), &["not being removed"]);
    }

    #[test]
    fn nothing_is_placed_on_a_node_that_leaves() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.propose(remove(1));
        fixture.declare(&[("web", vm("web", 2))]);
        fixture.settle();
        assert_eq!((fixture.node_of("web-0"), fixture.node_of("web-1")), (Some(2), Some(2)));
    }
}
