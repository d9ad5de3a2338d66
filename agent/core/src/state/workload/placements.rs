//! The placement lifecycle: the leader decides, `apply` validates, and the node confirms the final stop.
//!
//! `apply` checks capacity, generation and reachability, and refuses stale decisions. An instance moves in three steps:
//! stop, confirmed stop, new placement. If its node is unreachable, the instance is placed elsewhere only once it has
//! certainly stopped: the node's lease has expired, or an operator has confirmed that the node is dead.

use blixard_model::command::{InstancePhase, MAX_MESSAGE_CHARS, Reply, TaskReport, VmReport};
use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::refusal::{CopyRefusal, MigrationRefusal, Refusal};
use blixard_model::replication::Handover;
use blixard_model::types::{Attempt, Exit, Failover, Generation, InstanceId, NodeEpoch, NodeId, Resources, Timestamp};
use blixard_model::unit::CrashLoop;

use crate::state::workload::instance::InstanceExtras;
use crate::state::workload::runners::REPLACED_RUNNERS_SINCE;
use crate::state::workload::vms::key_of;
use crate::state::{
    Admission, CrashLoopRecord, Instance, InstanceEvent, Placement, PlacementReason, State, StopReason, Transit,
};

/// A replica that joins another one this soon after their host's boot is placed provisionally.
const PROVISIONAL_MS: u64 = 10 * 60 * 1000;

impl State {
    pub(in crate::state) fn place(
        &mut self,
        id: &InstanceId,
        node: NodeId,
        generation: Generation,
        at: Timestamp,
        attempt: Attempt,
    ) -> Result<Reply, Refusal> {
        let Some(spec) = self.desired_spec(id) else {
            return Err(Refusal::InstanceNotDesired { instance: id.clone() });
        };
        self.check_none_absent()?;
        let instance = self.instances.get(id).cloned().expect("every declared replica has an instance");
        if generation.0 != instance.generation.0 + 1 {
            return Err(Refusal::StaleGeneration {
                instance: id.clone(),
                current: instance.generation,
                requested: generation,
            });
        }
        let crash_loop = instance.crash_loop().cloned();
        let last_exit = kept_exit(&instance);
        let replica_phase = instance.replica_phase().after_placement(instance.placement.is_some());
        let is_provisional =
            instance.placement.is_none() && instance.target_node().is_none() && self.is_crowded(id, node, at);
        let before = instance.placement;
        if let Some(before) = before.as_ref().filter(|before| before.stopping || before.node != node) {
            return Err(Refusal::InstanceStillPlaced { instance: id.clone(), node: self.node_ref(before.node) });
        }
        let promotes = self.check_transfers(id, node, &spec)?;
        let failover = before.as_ref().map_or_else(|| self.failover(&spec), |before| before.unit.failover);
        let epoch = self.member(node)?.lease.epoch;
        if failover == Failover::Automatic {
            self.check_armed(node, before.as_ref().map_or(epoch, |before| before.epoch))?;
        }
        let sizing_level = before.as_ref().map_or_else(|| self.sizing_level(), |before| before.sizing_level);
        let request = spec.request(sizing_level);
        let reserved = before.as_ref().map_or(request, |before| before.reserved.max(request));
        let already_reserved =
            before.as_ref().map_or_else(|| self.standby_reservation(id, node), |before| before.reserved);
        if before.is_none() {
            self.check_schedulable(node)?;
            self.check_anti_affinity(id, node)?;
        }
        // Existing volumes already take their space. Nodes report sizes only from level 7.
        let existing = Resources { disk_mib: self.existing_volumes_mib(id, node), ..Resources::default() };
        self.check_capacity(node, reserved.saturating_sub(already_reserved.max(existing)))?;
        self.check_vcpus(node, request.cpus)?;
        let reason = if before.is_some() { PlacementReason::SpecChanged } else { self.placement_reason(id) };
        let unit = spec.unit(id, generation, failover, sizing_level).expect("every declared replica has a runner");
        let unit = if let Some(before) = &before { before.keeping_runner(unit) } else { unit };
        let (assigned, unit) = self.with_addresses(&spec, unit)?;
        let mut placement = Placement {
            node,
            unit,
            epoch,
            request,
            reserved,
            constraints: spec.constraints(),
            stopping: false,
            placed_at: at,
            phase: InstancePhase::Starting,
            phase_since: at,
            restarts: 0,
            message: String::new(),
            sizing_level,
            consecutive_exits: 0,
            in_place: spec.update_policy.unwrap_or_else(|| self.settings().update_policy) == UpdatePolicy::Live,
            replaced_runners: Box::default(),
            keeps_running: false,
            is_provisional: is_provisional && self.required_node(id, &spec).is_none() && spec.disk_mib == 0,
            is_replicated: spec.volumes.is_replicated(),
            mobility: None,
            is_held: before.is_none() && self.has_start_order(&id.vm),
            equivalent_runner: None,
        };
        if let Some(before) = before.as_ref().filter(|_| self.level() >= Some(REPLACED_RUNNERS_SINCE)) {
            placement.inherit(before);
            // A live update would keep a runner that another VM is waiting for.
            placement.in_place &= self.runners.get(&key_of(before.unit.runner.as_str())).is_none_or(|vm| *vm == id.vm);
        }
        let earlier_restarts = self.carry_restarts(&self.instances[id], &mut placement);
        if promotes {
            self.promote(id, generation, attempt, self.succession_after_stop(id));
        }
        let location = self.assign_volumes(id, &placement, before.as_deref());
        let copied = self.instances.get(id).filter(|_| location.is_some());
        let standby = copied.and_then(Instance::standby).copied();
        let incoming_copy = copied.and_then(Instance::incoming_copy);
        let previous_standby = copied.and_then(Instance::previous_standby).copied().map(Box::new);
        let earlier = &self.instances[id];
        let mut instance = Instance::new(generation, Some(placement));
        instance.update_extras(|extras| {
            extras.fencing = earlier.fencing();
            extras.transit.follows_failed_start = earlier.transit().follows_failed_start;
            extras.migrations = earlier.migrations().cloned().map(Box::new);
            extras.scheduling = self.scheduling_record(id).after_placement(node);
            extras.replica_phase = replica_phase;
            extras.crash_loop = crash_loop;
            extras.addresses = assigned;
            extras.last_exit = last_exit;
            extras.earlier_restarts = earlier_restarts;
            extras.standby = standby.map(Box::new);
            extras.incoming_copy = incoming_copy;
            extras.previous_standby = previous_standby;
            extras.volumes_on = location.map(|location| location.node);
            extras.history.volumes = location.map(|location| location.volumes).unwrap_or_default();
        });
        self.instances.insert(id.clone(), instance);
        self.dirty.instances.insert(id.clone());
        self.record_storage_of(id);
        self.record_instance_event(id, node, InstanceEvent::Placed { generation, failover, because: reason });
        if before.is_none() {
            self.record_rollout_restart(id);
        }
        Ok(Reply::Done)
    }

    /// Refuses a placement during a migration, or on a node without the instance's volumes. Returns whether the node has
    /// them as a sealed copy.
    fn check_transfers(&self, id: &InstanceId, node: NodeId, spec: &VmSpec) -> Result<bool, Refusal> {
        if self.migration(id).is_some() {
            return Err(Refusal::Migration { instance: id.clone(), why: MigrationRefusal::InProgress });
        }
        if self.awaits_installation(id, spec) {
            return Err(Refusal::Copy { instance: id.clone(), why: CopyRefusal::Installing });
        }
        let is_leaving = self.standby(id).is_some_and(|standby| standby.handover == Some(Handover::OlderCopy));
        match self.volumes_on(id) {
            Some(_) if self.is_promotable(id, node) => Ok(true),
            Some(primary) if primary != node => {
                Err(Refusal::VolumesElsewhere { instance: id.clone(), node: self.node_ref(primary) })
            }
            Some(_) if is_leaving => Err(Refusal::Copy { instance: id.clone(), why: CopyRefusal::Installing }),
            _ => Ok(false),
        }
    }

    /// Returns whether `node` has just booted and already has a replica of the instance's VM. Boots are recorded only
    /// from feature level 7 on.
    fn is_crowded(&self, id: &InstanceId, node: NodeId, at: Timestamp) -> bool {
        let booted_at = self.nodes.get(&node).and_then(|member| member.booted_at);
        booted_at.is_some_and(|booted_at| at.0.saturating_sub(booted_at.0) < PROVISIONAL_MS)
            && self.replicas_on(node, &id.vm) > 0
    }

    /// Updates the boxed fields of an instance, if it exists, and marks its row if any changed.
    pub(in crate::state) fn update_instance(&mut self, id: &InstanceId, change: impl FnOnce(&mut InstanceExtras)) {
        if self.instances.get_mut(id).is_some_and(|instance| instance.update_extras(change)) {
            self.dirty.instances.insert(id.clone());
        }
    }

    pub(in crate::state) fn unplace(
        &mut self,
        id: &InstanceId,
        generation: Generation,
        to: Option<NodeId>,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        match self.placement(id) {
            Some(placement) if placement.unit.generation == generation => {
                let is_crash_looping = self.instances.get(id).is_some_and(Instance::should_move_for_crash_loop);
                let node = placement.node;
                let runner = placement.unit.runner.clone();
                let moving = self.standby(id).filter(|standby| matches!(standby.handover, Some(Handover::Move { .. })));
                let is_replicated = self.desired_spec(id).is_some_and(|spec| spec.volumes.is_replicated());
                let reason = match self.nodes.get(&placement.node) {
                    Some(node) if node.leaving => StopReason::Leaving,
                    Some(node) if node.availability.is_draining() => StopReason::Draining,
                    _ if is_replicated != placement.is_replicated && moving.is_none() => StopReason::FailoverChange,
                    _ if is_crash_looping => StopReason::CrashLoop,
                    _ if placement.is_provisional && !self.is_outdated(id) && !self.is_withheld(id) => {
                        StopReason::Spread
                    }
                    _ if self.level() >= Some(REPLACED_RUNNERS_SINCE) && self.is_withheld(id) => StopReason::RolledBack,
                    _ => moving.map_or(StopReason::Unsuitable, |standby| StopReason::Moved {
                        to: self.nodes[&standby.node].name.clone(),
                    }),
                };
                if let Some(to) = to.filter(|_| !placement.stopping) {
                    self.reserve_next_node(id, to);
                }
                self.begin_stop(id, reason, at);
                if is_crash_looping && let Some(instance) = self.instances.get_mut(id) {
                    instance.update_extras(|extras| extras.crash_loop = Some(CrashLoopRecord { node, runner }));
                }
                Ok(Reply::Done)
            }
            Some(placement) => Err(Refusal::StaleGeneration {
                instance: id.clone(),
                current: placement.unit.generation,
                requested: generation,
            }),
            None => Err(Refusal::InstanceNotPlaced { instance: id.clone() }),
        }
    }

    /// Records the node for which an instance is about to stop.
    fn reserve_next_node(&mut self, id: &InstanceId, to: NodeId) {
        let instance = &self.instances[id];
        let has_failed_to_start = instance.failed_start().is_some();
        if instance.awaits_first_volumes() {
            self.abandon_instance_volumes(id);
        }
        self.instances.get_mut(id).expect("the instance is placed").update_extras(|extras| {
            extras.transit.to = Some(to);
            extras.transit.follows_failed_start |= has_failed_to_start;
        });
    }

    /// Lets the instances that were stopped for an unreachable node go to any other.
    pub(in crate::state) fn release_reservations_on(&mut self, node: NodeId) {
        let reserved = self.instances_in_transit().filter(|id| self.instances[*id].transit().to == Some(node));
        for id in reserved.cloned().collect::<Vec<_>>() {
            self.update_instance(&id, |extras| extras.transit.to = None);
        }
    }

    pub(in crate::state) fn report(
        &mut self,
        node: NodeId,
        vms: &[VmReport],
        tasks: &[TaskReport],
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.member(node)?;
        for report in vms {
            self.report_vm(node, report, at);
        }
        for report in tasks {
            self.report_task(node, report, at);
        }
        Ok(Reply::Done)
    }

    /// Applies a node's report on one instance. A report for another generation or from another node is stale and
    /// is ignored.
    fn report_vm(&mut self, node: NodeId, report: &VmReport, at: Timestamp) {
        let tracks_restarts = self.level() >= Some(crate::state::workload::rollouts::SINCE);
        let Some(instance) = self.instances.get_mut(&report.instance) else { return };
        let is_new_exit = report.last_exit.is_some() && report.last_exit != instance.last_exit();
        let Some(placement) = instance.placement.as_mut() else { return };
        if placement.node != node || placement.unit.generation != report.generation {
            return;
        }
        if report.phase == InstancePhase::Stopped {
            if placement.stopping {
                instance.update_extras(|extras| extras.last_exit = report.last_exit);
                self.release_placement(
                    &report.instance,
                    report.last_exit.map_or(InstanceEvent::Stopped, InstanceEvent::StoppedAfter),
                );
            }
            return;
        }
        let events = events_of_report(placement, report);
        let message: String = report.message.chars().take(MAX_MESSAGE_CHARS).collect();
        let before = (placement.phase, placement.restarts, placement.consecutive_exits, placement.reserved);
        // A restart resets the phase's start time even if the phase is unchanged.
        if placement.phase != report.phase || (tracks_restarts && report.restarts > placement.restarts) {
            placement.phase_since = at;
        }
        placement.phase = report.phase;
        placement.restarts = report.restarts;
        placement.consecutive_exits = report.ends;
        if std::mem::replace(&mut placement.mobility, report.mobility) != report.mobility {
            self.dirty.instances.insert(report.instance.clone());
        }
        // The declared runner may be able to start what this one cannot.
        let is_failing =
            report.ends >= CrashLoop::REPORTED_EXITS || report.phase == InstancePhase::Ended(Exit::NotStarted);
        if is_failing && placement.equivalent_runner.take().is_some() {
            self.dirty.instances.insert(report.instance.clone());
        }
        // While the instance is starting, its previous run may still hold resources.
        if report.phase != InstancePhase::Starting {
            placement.reserved = placement.request;
        }
        // A full disk pauses a guest, and postpones its update.
        if !matches!(report.phase, InstancePhase::Starting | InstancePhase::Paused) && placement.confirm() {
            self.dirty.instances.insert(report.instance.clone());
        }
        if before != (placement.phase, placement.restarts, placement.consecutive_exits, placement.reserved)
            || placement.message != message
        {
            placement.message = message;
            self.dirty.instances.insert(report.instance.clone());
        }
        if is_new_exit {
            instance.update_extras(|extras| extras.last_exit = report.last_exit);
            self.dirty.instances.insert(report.instance.clone());
        }
        if report.phase == InstancePhase::Running && instance.transit().follows_failed_start {
            instance.update_extras(|extras| extras.transit.follows_failed_start = false);
            self.dirty.instances.insert(report.instance.clone());
        }
        // Any other forced stop is included in the event that ends the run.
        let is_replaced = is_new_exit && report.restarts == 0 && !matches!(report.phase, InstancePhase::Ended(_));
        let killed = report.last_exit.and_then(Exit::cause).filter(|cause| is_replaced && cause.is_forced_stop());
        killed
            .map(InstanceEvent::Killed)
            .into_iter()
            .chain(events.into_iter().flatten())
            .for_each(|what| self.record_instance_event(&report.instance, node, what));
    }

    /// Stops an instance, and removes it afterwards if it is no longer declared.
    pub(in crate::state) fn stop_instance(&mut self, id: &InstanceId, at: Timestamp) {
        let reason = if self.is_declared(id) { StopReason::Requested } else { StopReason::Undeclared };
        self.begin_stop(id, reason, at);
        // Clear the final exit, so that stopping and starting the VM runs it again.
        self.update_instance(id, |extras| {
            extras.history.final_exit = None;
            extras.transit = Transit::default();
        });
        self.update_scheduling(id, |record| record.admission = Admission::New);
        self.drop_if_removed(id);
    }

    /// Marks an instance as stopping. One that has outlived its epoch is known to have stopped and is released at once.
    pub(in crate::state) fn begin_stop(&mut self, id: &InstanceId, reason: StopReason, at: Timestamp) {
        let Some(placement) = self.running_placement(id) else { return };
        if self.has_outlived_its_epoch(placement) {
            return self.release_placement(id, InstanceEvent::Stopped);
        }
        self.abort_migration_for_stop(id, at);
        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        let placement = placement.expect("the placement was checked above");
        placement.stopping = true;
        placement.phase_since = at;
        let node = placement.node;
        self.dirty.instances.insert(id.clone());
        self.record_instance_event(id, node, InstanceEvent::Stopping(reason));
    }

    /// Deletes an instance that is neither declared nor placed, once any promoted copy is installed.
    pub(in crate::state) fn drop_if_removed(&mut self, id: &InstanceId) {
        let Some(instance) = self.instances.get(id) else { return };
        if instance.placement.is_none() && instance.incoming_copy().is_none() && !self.is_declared(id) {
            if instance.generation > self.counters.generation_floor {
                self.counters.generation_floor = instance.generation;
                self.dirty.counters = true;
            }
            self.retire_standby(id);
            self.retain_volumes(id);
            self.forget_files(id);
            self.instances.remove(id);
            self.dirty.instances.insert(id.clone());
        }
    }

    /// Refuses a node whose fence is not armed in `epoch`.
    pub(super) fn check_armed(&self, node: NodeId, epoch: NodeEpoch) -> Result<(), Refusal> {
        let member = self.member(node)?;
        match member.lease.arming() {
            Some(_) if member.lease.epoch == epoch => Ok(()),
            Some(_) => Err(Refusal::NodeEpochMismatch {
                node: member.name.clone(),
                epoch: member.lease.epoch,
                expected: epoch,
            }),
            None => Err(Refusal::NodeNotArmed { node: member.name.clone() }),
        }
    }

    /// Refuses a node that is unknown, unregistered, leaving or unreachable, or has less than `growth` free.
    pub(in crate::state) fn check_capacity(&self, node: NodeId, growth: Resources) -> Result<(), Refusal> {
        let member = self.member(node)?;
        let Some(info) = &member.info else { return Err(Refusal::NodeNotRegistered { node: member.name.clone() }) };
        if member.leaving {
            return Err(Refusal::NodeLeaving { node: member.name.clone() });
        }
        if !self.is_alive(node) {
            return Err(Refusal::NodeUnreachable { node: member.name.clone() });
        }
        if !growth.fits_in(info.resources.saturating_sub(self.used(node))) {
            return Err(Refusal::InsufficientCapacity { node: member.name.clone() });
        }
        self.check_vcpus(node, growth.cpus)
    }

    /// Refuses more vCPUs for one instance or task than an overcommitted node has CPUs. No node is overcommitted before
    /// level 7.
    fn check_vcpus(&self, node: NodeId, vcpus: u32) -> Result<(), Refusal> {
        match self.nodes.get(&node).and_then(|member| member.info.as_ref()?.exceeded_cpus(vcpus)) {
            Some(cpus) => Err(Refusal::TooManyVcpus { node: self.node_ref(node), vcpus, cpus }),
            None => Ok(()),
        }
    }
}

/// Returns the last exit that the next placement keeps. A changed declaration clears it, so that a forced stop for that
/// change is a new event.
fn kept_exit(instance: &Instance) -> Option<Exit> {
    instance.last_exit().filter(|_| instance.placement.is_none())
}

/// Returns the events that a report causes. Restarts are recorded only when their count doubles, so that a crash loop
/// does not evict other events.
fn events_of_report(before: &Placement, report: &VmReport) -> [Option<InstanceEvent>; 2] {
    let times = report.restarts;
    let is_first_run = before.phase == InstancePhase::Starting && before.phase_since == before.placed_at;
    let restarted = times.checked_ilog2() > before.restarts.checked_ilog2();
    let transition = match report.phase {
        phase if phase == before.phase => None,
        InstancePhase::Running if before.phase == InstancePhase::Unready => Some(InstanceEvent::Ready),
        InstancePhase::Running => is_first_run.then_some(InstanceEvent::Started),
        InstancePhase::Unready => Some(InstanceEvent::Unready),
        InstancePhase::Ended(exit) => Some(InstanceEvent::Exited(exit)),
        InstancePhase::Starting | InstancePhase::Stopped | InstancePhase::Paused => None,
    };
    let restart = report
        .last_exit
        .map_or(InstanceEvent::Restarted { times }, |exit| InstanceEvent::RestartedAfter { times, exit });
    [restarted.then_some(restart), transition]
}
