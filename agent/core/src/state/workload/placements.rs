//! The placement lifecycle: the leader decides, `apply` validates, and the node confirms the final stop.
//!
//! `apply` checks capacity, generation and reachability, and refuses stale decisions. An instance moves in three steps:
//! stop, confirmed stop, new placement. If its node is unreachable, the instance is placed elsewhere only once it has
//! certainly stopped: the node's lease has expired, or an operator has confirmed that the node is dead.

use blixard_model::command::{InstancePhase, MAX_MESSAGE_CHARS, Reply, TaskReport, VmReport};
use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::refusal::{CopyRefusal, MigrationRefusal, Refusal};
use blixard_model::replication::VolumeHandover;
use blixard_model::types::{Attempt, Exit, Failover, Generation, InstanceId, NodeEpoch, NodeId, Resources, Timestamp};
use blixard_model::unit::CrashLoop;

use crate::state::replay::levels::{REPLACED_RUNNERS_SINCE, ROLLOUTS_SINCE};
use crate::state::storage::volumes::VolumeLocation;
use crate::state::workload::addresses::AssignedAddresses;
use crate::state::workload::instance::InstanceExtras;
use crate::state::workload::vms::key_of;
use crate::state::{
    CrashLoopRecord, Instance, InstanceEvent, Placement, PlacementReason, ReserveAdmission, State, StopReason, Transit,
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
        self.check_follows_last_placement(id, node, generation)?;
        let promotes = self.check_transfers(id, node, &spec)?;
        let (mut placement, addresses) = self.next_placement(id, &spec, node, generation, at)?;

        let before = self.placement(id).cloned();
        let reason = if before.is_some() { PlacementReason::SpecChanged } else { self.placement_reason(id) };
        let failover = placement.unit.failover;
        let earlier_restarts = self.carry_restarts(&self.instances[id], &mut placement);

        if promotes {
            self.promote(id, generation, attempt, self.succession_after_stop(id));
        }
        let location = self.assign_volumes(id, &placement, before.as_ref());

        let mut instance = Instance::new(generation, Some(placement));
        instance.update_extras(|extras| {
            *extras = inherited_extras(&self.instances[id], location);
            extras.scheduling = self.scheduling_record(id).after_placement(node);
            extras.addresses = addresses;
            extras.earlier_restarts = earlier_restarts;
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

    /// Refuses any generation but the next, and an instance that is still stopping or is placed on another node.
    fn check_follows_last_placement(
        &self,
        id: &InstanceId,
        node: NodeId,
        generation: Generation,
    ) -> Result<(), Refusal> {
        let instance = self.instances.get(id).expect("every declared replica has an instance");
        if generation.0 != instance.generation.0 + 1 {
            return Err(Refusal::StaleGeneration {
                instance: id.clone(),
                current: instance.generation,
                requested: generation,
            });
        }

        if let Some(before) = &instance.placement
            && (before.stopping || before.node != node)
        {
            return Err(Refusal::InstanceStillPlaced { instance: id.clone(), node: self.node_ref(before.node) });
        }
        Ok(())
    }

    /// Returns the placement that an instance of `spec` gets on `node`, and its addresses. Refuses a node that cannot
    /// run it.
    fn next_placement(
        &self,
        id: &InstanceId,
        spec: &VmSpec,
        node: NodeId,
        generation: Generation,
        at: Timestamp,
    ) -> Result<(Placement, Vec<AssignedAddresses>), Refusal> {
        // An instance that is already placed keeps its failover mode and its sizing rule.
        let before = self.placement(id);
        let (failover, sizing_level) = match before {
            Some(before) => (before.unit.failover, before.sizing_level),
            None => (self.failover(spec), self.sizing_level()),
        };

        let epoch = self.member(node)?.lease.epoch;
        if failover == Failover::Automatic {
            self.check_armed(node, before.map_or(epoch, |before| before.epoch))?;
        }
        if before.is_none() {
            self.check_schedulable(node)?;
            self.check_anti_affinity(id, node)?;
        }
        let request = spec.request(sizing_level);
        let reserved = self.reservation_for(id, node, request)?;

        let mut unit = spec.unit(id, generation, failover, sizing_level).expect("every declared replica has a runner");
        if let Some(before) = before {
            unit = before.keeping_runner(unit);
        }
        let (addresses, unit) = self.with_addresses(spec, unit)?;

        let is_provisional = before.is_none()
            && self.instances[id].target_node().is_none()
            && self.is_crowded(id, node, at)
            && self.required_node(id, spec).is_none()
            && spec.disk_mib == 0;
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
            is_provisional,
            is_replicated: spec.volumes.is_replicated(),
            mobility: None,
            is_held: before.is_none() && self.has_start_order(&id.vm),
            equivalent_runner: None,
            finding: None,
            uses_host: self.orders_runners().then_some(!spec.uses.is_empty()),
            is_refused: false,
            awaited_runner: None,
            was_unready: false,
        };

        if self.level() >= Some(REPLACED_RUNNERS_SINCE)
            && let Some(before) = before
        {
            placement.inherit(before);
            placement.was_unready = self.rolls_out_checks()
                && (before.phase == InstancePhase::Unready || before.was_unready)
                && before.unit.runner == placement.unit.runner;
            // A live update keeps the old runner in use, so it is ruled out if another VM is waiting for that runner.
            placement.in_place &= self.runners.get(&key_of(before.unit.runner.as_str())).is_none_or(|vm| *vm == id.vm);
        }
        Ok((placement, addresses))
    }

    /// Returns the resources that a placement with `request` reserves on `node`. Refuses a node that lacks them.
    fn reservation_for(&self, id: &InstanceId, node: NodeId, request: Resources) -> Result<Resources, Refusal> {
        let (reserved, already_reserved) = match self.placement(id) {
            Some(before) => (before.reserved.max(request), before.reserved),
            None => (request, self.standby_reservation(id, node)),
        };

        // Existing volumes already take their space, so it need not be free. Nodes report sizes only from level 7.
        let existing = Resources { disk_mib: self.existing_volumes_mib(id, node), ..Resources::default() };
        self.check_capacity(node, reserved.saturating_sub(already_reserved.max(existing)))?;
        self.check_vcpus(node, request.cpus)?;
        Ok(reserved)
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
        let is_leaving = self.standby(id).is_some_and(|standby| standby.handover == Some(VolumeHandover::OlderCopy));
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
        let Some(placement) = self.placement(id) else {
            return Err(Refusal::InstanceNotPlaced { instance: id.clone() });
        };
        let current = placement.unit.generation;
        if current != generation {
            return Err(Refusal::StaleGeneration { instance: id.clone(), current, requested: generation });
        }

        let reason = self.unplace_reason(id, placement);
        let is_crash_looping = self.instances[id].should_move_for_crash_loop();
        let crash_loop = CrashLoopRecord { node: placement.node, runner: placement.unit.runner.clone() };

        let was_stopping = placement.stopping;
        if !was_stopping && let Some(to) = to {
            self.reserve_next_node(id, to);
        }
        let is_for_update = !was_stopping && matches!(reason, StopReason::FailoverChange | StopReason::Unsuitable);
        self.begin_stop(id, reason, at);
        if is_for_update {
            self.announce_awaited_runner(id);
        }
        if is_crash_looping && let Some(instance) = self.instances.get_mut(id) {
            instance.update_extras(|extras| extras.crash_loop = Some(crash_loop));
        }
        Ok(Reply::Done)
    }

    /// Returns why the leader ends the `placement` of an instance.
    fn unplace_reason(&self, id: &InstanceId, placement: &Placement) -> StopReason {
        let node = self.nodes.get(&placement.node);
        let move_target =
            self.standby(id).filter(|standby| matches!(standby.handover, Some(VolumeHandover::Move { .. })));
        let spec = self.desired_spec(id);
        let is_replicated = spec.as_ref().is_some_and(|spec| spec.volumes.is_replicated());
        let toggles_volume = spec.is_some_and(|spec| {
            self.toggles_only_volume(id, placement, &spec) && self.failover(&spec) != placement.unit.failover
        });

        if node.is_some_and(|node| node.leaving) {
            StopReason::Leaving
        } else if node.is_some_and(|node| node.availability.is_draining()) {
            StopReason::Draining
        } else if (is_replicated != placement.is_replicated || toggles_volume) && move_target.is_none() {
            StopReason::FailoverChange
        } else if self.instances[id].should_move_for_crash_loop() {
            StopReason::CrashLoop
        } else if placement.is_provisional && !self.is_outdated(id) && !self.is_withheld(id) {
            StopReason::Spread
        } else if self.level() >= Some(REPLACED_RUNNERS_SINCE) && self.is_withheld(id) {
            StopReason::RolledBack
        } else if let Some(target) = move_target {
            StopReason::Moved { to: self.nodes[&target.node].name.clone() }
        } else {
            StopReason::Unsuitable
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
    pub(in crate::state) fn report_vm(&mut self, node: NodeId, report: &VmReport, at: Timestamp) {
        let id = &report.instance;
        let tracks_restarts = self.level() >= Some(ROLLOUTS_SINCE);
        let rolls_out_checks = self.rolls_out_checks();
        let Some(instance) = self.instances.get_mut(id) else { return };
        let Some(placement) = instance.placement.as_mut() else { return };
        if placement.node != node || placement.unit.generation != report.generation {
            return;
        }

        if report.phase == InstancePhase::Stopped {
            if placement.stopping {
                instance.update_extras(|extras| extras.last_exit = report.last_exit);
                let record = self.record_after_pass(id, at);
                self.update_instance(id, |extras| extras.check_record = record);
                self.release_placement(
                    id,
                    report.last_exit.map_or(InstanceEvent::Stopped, InstanceEvent::StoppedAfter),
                );
            }
            return;
        }

        let events = events_of_report(placement, report);
        let was_passing = placement.passes_default_check();
        // A restart resets the phase's start time even if the phase is unchanged.
        if placement.phase != report.phase || (tracks_restarts && report.restarts > placement.restarts) {
            placement.phase_since = at;
        }
        // A guest that restarts while it awaits a new check has to boot, and is no longer the one that was ready.
        if rolls_out_checks && report.restarts > placement.restarts {
            placement.keeps_running = false;
            placement.was_unready = false;
        }
        let mut is_changed = update_from_report(placement, report);

        let is_new_exit = report.last_exit.is_some() && report.last_exit != instance.last_exit();
        if is_new_exit {
            is_changed |= instance.update_extras(|extras| extras.last_exit = report.last_exit);
        }
        if report.phase == InstancePhase::Running && instance.transit().follows_failed_start {
            is_changed |= instance.update_extras(|extras| extras.transit.follows_failed_start = false);
        }
        if is_changed {
            self.dirty.instances.insert(id.clone());
        }
        self.record_check_result(id, was_passing, at);
        if is_changed && matches!(report.phase, InstancePhase::Running | InstancePhase::Unready) {
            self.record_admitted_runner(id);
        }

        // Only the forced stop of a replaced run gets its own event. Any other is part of the event that ends the run.
        let is_replaced = is_new_exit && report.restarts == 0 && !matches!(report.phase, InstancePhase::Ended(_));
        if is_replaced
            && let Some(cause) = report.last_exit.and_then(Exit::cause)
            && cause.is_forced_stop()
        {
            self.record_instance_event(id, node, InstanceEvent::Killed(cause));
        }
        for event in events.into_iter().flatten() {
            self.record_instance_event(id, node, event);
        }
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
        self.update_scheduling(id, |record| record.admission = ReserveAdmission::New);
        self.forget_awaited_runner(id);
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
            self.retain_files(id);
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

/// Returns the extras that the next placement of an instance inherits, if its volumes will be at `location`.
fn inherited_extras(earlier: &Instance, location: Option<VolumeLocation>) -> InstanceExtras {
    let was_placed = earlier.placement.is_some();
    let mut extras = InstanceExtras {
        replica_phase: earlier.replica_phase().after_placement(was_placed),
        crash_loop: earlier.crash_loop().cloned(),
        // A changed declaration clears the last exit, so that a forced stop for that change is a new event.
        last_exit: if was_placed { None } else { earlier.last_exit() },
        migrations: earlier.migrations().cloned().map(Box::new),
        transit: Transit { follows_failed_start: earlier.transit().follows_failed_start, ..Transit::default() },
        fencing: earlier.fencing(),
        check_record: earlier.check_record().after_placement(),
        choices: earlier.extras.as_ref().map_or_default(|extras| extras.choices.clone()),
        ..InstanceExtras::default()
    };

    if let Some(location) = location {
        extras.volumes_on = Some(location.node);
        extras.history.volumes = location.volumes;
        extras.standby = earlier.standby().copied().map(Box::new);
        extras.previous_standby = earlier.previous_standby().copied().map(Box::new);
        extras.incoming_copy = earlier.incoming_copy();
    }
    extras
}

/// Updates a placement from its node's report, and returns whether it changed.
fn update_from_report(placement: &mut Placement, report: &VmReport) -> bool {
    let message: String = report.message.chars().take(MAX_MESSAGE_CHARS).collect();
    let mut is_changed = placement.phase != report.phase
        || placement.restarts != report.restarts
        || placement.consecutive_exits != report.ends
        || placement.mobility != report.mobility
        || placement.finding != report.finding
        || placement.message != message;
    placement.phase = report.phase;
    placement.restarts = report.restarts;
    placement.consecutive_exits = report.ends;
    placement.mobility = report.mobility;
    placement.finding.clone_from(&report.finding);
    placement.message = message;

    // The declared runner may be able to start what this one cannot, so the two no longer count as equivalent.
    let is_failing = report.ends >= CrashLoop::REPORTED_EXITS || report.phase == InstancePhase::Ended(Exit::NotStarted);
    if is_failing && placement.equivalent_runner.is_some() {
        placement.equivalent_runner = None;
        is_changed = true;
    }

    // While the instance is starting, its previous run may still hold resources, so they stay reserved.
    if report.phase != InstancePhase::Starting && placement.reserved != placement.request {
        placement.reserved = placement.request;
        is_changed = true;
    }

    // A full disk pauses a guest and postpones its update, so a paused guest does not confirm this generation.
    if !matches!(report.phase, InstancePhase::Starting | InstancePhase::Paused) {
        is_changed |= placement.confirm();
    }
    is_changed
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
