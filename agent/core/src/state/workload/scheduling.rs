//! The scheduler's decisions that follow from placement rules and cluster policy, and what the state records of them.

use blixard_model::command::{InstancePhase, Reply, SchedulingDecision};
use blixard_model::refusal::Refusal;
use blixard_model::replication::VolumeHandover;
use blixard_model::types::{Failover, Generation, InstanceId, NodeId, Timestamp, VmName};
use serde::{Deserialize, Serialize};

use crate::state::dispatch::EntryStamp;
use crate::state::storage::volumes::LocalVolumes;
use crate::state::{EventKind, Instance, InstanceEvent, State, StopReason};

/// What the scheduler needs to know about an instance's past. Without rules or policies, it stays at its default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SchedulingRecord {
    pub admission: ReserveAdmission,
    /// The node to which a user has moved the instance. Neither failback nor rebalancing takes it away from there.
    pub chosen_node: Option<NodeId>,
    /// The target and the time of the scheduler's last move.
    pub last_relocation: Option<(NodeId, Timestamp)>,
}

impl SchedulingRecord {
    pub(super) fn after_placement(self, node: NodeId) -> Self {
        Self {
            admission: ReserveAdmission::New,
            chosen_node: self.chosen_node.filter(|chosen| *chosen == node),
            ..self
        }
    }
}

/// Whether an unplaced instance may use the capacity that is reserved for failover.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ReserveAdmission {
    /// It is new, or its VM was stopped.
    #[default]
    New,
    /// See [`SchedulingDecision::Defer`].
    Deferred(NodeId),
    /// It has lost or left its host while it should run.
    Displaced,
}

impl State {
    pub fn scheduling_record(&self, id: &InstanceId) -> SchedulingRecord {
        self.instances.get(id).map_or_default(Instance::scheduling)
    }

    /// Returns whether an unplaced instance must leave the capacity that is reserved for failover free.
    pub fn needs_admission(&self, id: &InstanceId) -> bool {
        self.settings().scheduling.reserve_failover_capacity
            && self.scheduling_record(id).admission != ReserveAdmission::Displaced
    }

    /// Returns an instance that is on `node` or migrating there, and must not share a host with `id`.
    pub fn anti_affine_instance_on(&self, id: &InstanceId, node: NodeId) -> Option<&InstanceId> {
        let excluded = Some(self.anti_affine_vms(&id.vm)).filter(|excluded| !excluded.is_empty())?;
        let is_incoming = |other: &&InstanceId| self.migration(other).is_some_and(|migration| migration.to == node);
        let mut present = self.placed_on(node).chain(self.migrations_on(node).filter(is_incoming));
        present.find(|other| *other != id && excluded.contains(&other.vm))
    }

    pub(super) fn check_anti_affinity(&self, id: &InstanceId, node: NodeId) -> Result<(), Refusal> {
        self.anti_affine_instance_on(id, node).map_or(Ok(()), |other| {
            Err(Refusal::AntiAffinity { instance: id.clone(), other: other.clone(), node: self.node_ref(node) })
        })
    }

    pub(crate) fn has_start_order(&self, vm: &VmName) -> bool {
        self.rules(vm).is_some_and(|rules| !rules.after.is_empty())
    }

    pub(in crate::state) fn update_scheduling(&mut self, id: &InstanceId, change: impl FnOnce(&mut SchedulingRecord)) {
        let mut record = self.scheduling_record(id);
        change(&mut record);
        if let Some(instance) = self.instances.get_mut(id).filter(|instance| instance.scheduling() != record) {
            instance.update_extras(|extras| extras.scheduling = record);
            self.dirty.instances.insert(id.clone());
        }
    }

    /// Records the target of a user's move, if the scheduler could otherwise move the instance back.
    pub(in crate::state) fn record_chosen_node(&mut self, id: &InstanceId, node: NodeId) {
        if self.settings().scheduling.rebalance || self.rules(&id.vm).is_some_and(|rules| rules.failback) {
            self.update_scheduling(id, |record| record.chosen_node = Some(node));
        }
    }

    pub(in crate::state) fn forget_chosen_node(&mut self, id: &InstanceId) -> Reply {
        self.update_scheduling(id, |record| record.chosen_node = None);
        Reply::Done
    }

    /// Makes the instances that stay placed through a boot of `node` wait for their `after` lists again.
    pub(in crate::state) fn hold_starts(&mut self, node: NodeId, at: Timestamp) {
        for id in self.placed_on(node).filter(|id| self.has_start_order(&id.vm)).cloned().collect::<Vec<_>>() {
            let placement = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut());
            let will_start = |placement: &&mut Box<super::placement::Placement>| {
                placement.unit.failover == Failover::Manual && !placement.stopping && !placement.is_finished()
            };
            if let Some(placement) = placement.filter(will_start) {
                placement.is_held = true;
                placement.phase = InstancePhase::Starting;
                placement.phase_since = at;
                self.dirty.instances.insert(id);
            }
        }
    }

    pub(in crate::state) fn decide_scheduling(
        &mut self,
        id: &InstanceId,
        decision: &SchedulingDecision,
        stamp: EntryStamp,
    ) -> Result<Reply, Refusal> {
        match *decision {
            SchedulingDecision::Relocate { generation, to, reason, is_live } => {
                let from = self.node_of_generation(id, generation)?;

                if is_live {
                    self.request_migration(id, to, None, stamp)?;
                } else if self.volumes_on(id).is_some() {
                    self.move_volumes(id, to, VolumeHandover::Move { force: false, bandwidth_mib: None }, stamp)?;
                } else {
                    self.move_instance(id, to, LocalVolumes::Keep, stamp.at)?;
                }

                self.update_scheduling(id, |record| record.last_relocation = Some((to, stamp.at)));

                // This event is the cause of those that the move has recorded, so it is inserted before them.
                let what = InstanceEvent::Relocating(self.nodes[&to].name.clone(), reason);
                let node = self.nodes[&from].name.clone();
                self.dirty.new_events.insert(0, EventKind::Instance { instance: id.clone(), node, what });
            }
            SchedulingDecision::Preempt { generation, ref by } => {
                self.node_of_generation(id, generation)?;
                self.begin_stop(id, StopReason::Preempted(by.clone()), stamp.at);
            }
            SchedulingDecision::AllowStart { generation, ref unready } => {
                let node = self.node_of_generation(id, generation)?;
                let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
                placement.expect("the instance is placed").is_held = false;
                self.dirty.instances.insert(id.clone());
                if let Some(unready) = unready {
                    self.record_instance_event(id, node, InstanceEvent::StartOrderTimedOut(unready.clone()));
                }
            }
            SchedulingDecision::Defer(node) => {
                if self.is_desired(id) && self.instances[id].placement.is_none() {
                    self.update_scheduling(id, |record| record.admission = ReserveAdmission::Deferred(node));
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the node of a placement that has this generation and is not stopping.
    fn node_of_generation(&self, id: &InstanceId, generation: Generation) -> Result<NodeId, Refusal> {
        let placement =
            self.running_placement(id).ok_or_else(|| Refusal::InstanceNotPlaced { instance: id.clone() })?;
        let current = placement.unit.generation;
        if current != generation {
            return Err(Refusal::StaleGeneration { instance: id.clone(), current, requested: generation });
        }
        Ok(placement.node)
    }
}
