//! The placement lifecycle: the leader decides, `apply` validates, and the node confirms the final stop.
//!
//! `apply` checks capacity, generation and reachability, and refuses stale decisions. An instance moves in three steps:
//! stop, confirmed stop, new placement. If its node is unreachable, the instance is placed elsewhere only once it has
//! certainly stopped: the node's lease has expired, or an operator has confirmed that the node is dead.

use crate::command::{InstancePhase, MAX_MESSAGE_CHARS, Reply, TaskReport, VmReport};
use crate::manifest::UpdatePolicy;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{Failed, Instance, OfInstance, PlacedBecause, Placement, Refusal, State, StopBecause, refuse};
use crate::types::{Exit, Failover, Generation, InstanceId, NodeEpoch, NodeId, Resources, Timestamp};

impl State {
    pub(in crate::state) fn place(
        &mut self,
        id: &InstanceId,
        node: NodeId,
        generation: Generation,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(spec) = self.desired(id) else { return refuse(format!("{id} is not to run")) };
        self.check_absent()?;
        let instance = self.instances.get(id).cloned().expect("what is declared has an instance");
        if generation.0 != instance.generation.0 + 1 {
            return refuse(format!("{id} is at generation {}, so {generation} is stale", instance.generation));
        }
        let (turn, failed, last_exit) = (instance.turn(), instance.failed().cloned(), kept_exit(&instance));
        let before = instance.placement;
        if let Some(before) = before.as_ref().filter(|before| before.stopping || before.node != node) {
            return refuse(format!("{id} may still run on node {}: it has to stop there first", before.node));
        }
        if let Some(home) = self.volumes_on(id).filter(|home| *home != node) {
            return refuse(format!("the volumes of {id} are on node {home}"));
        }
        let failover = before.as_ref().map_or_else(|| self.failover(&spec), |before| before.unit.failover);
        let epoch = self.nodes.get(&node).ok_or_else(|| not_a_member(node))?.lease.epoch;
        if failover == Failover::Automatic {
            self.check_armed(node, before.as_ref().map_or(epoch, |before| before.epoch))?;
        }
        let sized = before.as_ref().map_or_else(|| self.sizing(), |before| before.sized);
        let request = spec.request(sized);
        let reserved = before.as_ref().map_or(request, |before| before.reserved.max(request));
        let held = before.as_ref().map_or(Resources::default(), |before| before.reserved);
        if before.is_none() {
            self.check_open(node)?;
        }
        self.check_room(node, reserved.saturating_sub(held))?;
        self.check_vcpus(node, request.cpus)?;
        let because = if before.is_some() { PlacedBecause::Changed } else { self.placed_because(id) };
        let unit = spec.unit(id, generation, failover, sized).expect("it is declared, so it has a runner");
        let (given, unit) = self.with_addresses(&spec, unit)?;
        let placement = Placement {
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
            sized,
            ends: 0,
            in_place: spec.update_policy.unwrap_or_else(|| self.settings().update_policy) == UpdatePolicy::Live,
        };
        let home = self.settle_volumes(id, &placement, before.as_deref());
        let mut instance = Instance::new(generation, Some(placement));
        instance.change(|rest| {
            (rest.turn, rest.failed, rest.addresses, rest.last_exit) = (turn, failed, given, last_exit);
            rest.volumes_on = home.map(|home| home.node);
            rest.past.volumes = home.map(|home| home.volumes).unwrap_or_default();
        });
        self.instances.insert(id.clone(), instance);
        self.dirty.instances.insert(id.clone());
        self.happened_to(id, node, OfInstance::Placed { generation, failover, because });
        if before.is_none() {
            self.note_restart(id);
        }
        Ok(Reply::Done)
    }

    pub(in crate::state) fn unplace(
        &mut self,
        id: &InstanceId,
        generation: Generation,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let placement = self.instances.get(id).and_then(|instance| instance.placement.as_ref());
        match placement {
            Some(placement) if placement.unit.generation == generation => {
                let fails = self.instances.get(id).is_some_and(Instance::fails);
                let (node, runner) = (placement.node, placement.unit.runner.clone());
                let because = match self.nodes.get(&placement.node) {
                    Some(node) if node.leaving => StopBecause::Leaving,
                    Some(node) if node.availability.is_emptied() => StopBecause::Draining,
                    _ if fails => StopBecause::Failing,
                    _ => StopBecause::Unsuitable,
                };
                self.begin_stop(id, because, at);
                if fails && let Some(instance) = self.instances.get_mut(id) {
                    instance.change(|rest| rest.failed = Some(Failed { node, runner }));
                }
                Ok(Reply::Done)
            }
            Some(placement) => {
                refuse(format!("{id} is at generation {}, so {generation} is stale", placement.unit.generation))
            }
            None => refuse(format!("{id} is placed nowhere")),
        }
    }

    pub(in crate::state) fn report(
        &mut self,
        node: NodeId,
        vms: &[VmReport],
        tasks: &[TaskReport],
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(not_a_member(node));
        }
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
        let notes_restarts = self.level() >= Some(crate::state::workload::rollouts::SINCE);
        let Some(instance) = self.instances.get_mut(&report.instance) else { return };
        let is_new_exit = report.last_exit.is_some() && report.last_exit != instance.last_exit();
        let Some(placement) = instance.placement.as_mut() else { return };
        if placement.node != node || placement.unit.generation != report.generation {
            return;
        }
        if report.phase == InstancePhase::Stopped {
            if placement.stopping {
                instance.change(|rest| rest.last_exit = report.last_exit);
                self.free(&report.instance, report.last_exit.map_or(OfInstance::Stopped, OfInstance::StoppedAfter));
            }
            return;
        }
        let told = told(placement, report);
        let message: String = report.message.chars().take(MAX_MESSAGE_CHARS).collect();
        let before = (placement.phase, placement.restarts, placement.ends, placement.reserved);
        // A restart resets the phase's start time even if the phase is unchanged.
        if placement.phase != report.phase || (notes_restarts && report.restarts > placement.restarts) {
            placement.phase_since = at;
        }
        placement.phase = report.phase;
        placement.restarts = report.restarts;
        placement.ends = report.ends;
        // While the instance is starting, its previous run may still hold resources.
        if report.phase != InstancePhase::Starting {
            placement.reserved = placement.request;
        }
        if before != (placement.phase, placement.restarts, placement.ends, placement.reserved)
            || placement.message != message
        {
            placement.message = message;
            self.dirty.instances.insert(report.instance.clone());
        }
        if is_new_exit {
            instance.change(|rest| rest.last_exit = report.last_exit);
            self.dirty.instances.insert(report.instance.clone());
        }
        // Any other forced stop is included in the event that ends the run.
        let is_replaced = is_new_exit && report.restarts == 0 && !matches!(report.phase, InstancePhase::Ended(_));
        let killed = report.last_exit.and_then(Exit::cause).filter(|cause| is_replaced && cause.is_forced_stop());
        killed
            .map(OfInstance::Killed)
            .into_iter()
            .chain(told.into_iter().flatten())
            .for_each(|what| self.happened_to(&report.instance, node, what));
    }

    /// Stops an instance, and removes it afterwards if it is no longer declared.
    pub(in crate::state) fn stop_instance(&mut self, id: &InstanceId, at: Timestamp) {
        let because = if self.is_declared(id) { StopBecause::Asked } else { StopBecause::Undeclared };
        self.begin_stop(id, because, at);
        // Clear the final exit, so that stopping and starting the VM runs it again.
        let forgets = |instance: &mut Instance| instance.change(|rest| rest.past.end = None);
        if self.instances.get_mut(id).is_some_and(forgets) {
            self.dirty.instances.insert(id.clone());
        }
        self.drop_if_removed(id);
    }

    /// Marks an instance as stopping. One that has outlived its epoch is known to have stopped and is released at once.
    pub(in crate::state) fn begin_stop(&mut self, id: &InstanceId, because: StopBecause, at: Timestamp) {
        let placement = self.instances.get(id).and_then(|instance| instance.placement.as_ref());
        let Some(placement) = placement.filter(|placement| !placement.stopping) else { return };
        if self.has_outlived_its_epoch(placement) {
            return self.free(id, OfInstance::Stopped);
        }
        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        let placement = placement.expect("it was there just now");
        placement.stopping = true;
        placement.phase_since = at;
        let node = placement.node;
        self.dirty.instances.insert(id.clone());
        self.happened_to(id, node, OfInstance::Stopping(because));
    }

    /// Deletes an instance that is neither declared nor placed.
    pub(in crate::state) fn drop_if_removed(&mut self, id: &InstanceId) {
        let Some(instance) = self.instances.get(id) else { return };
        if instance.placement.is_none() && !self.is_declared(id) {
            if instance.generation > self.counters.generation_floor {
                self.counters.generation_floor = instance.generation;
                self.dirty.counters = true;
            }
            self.keep_volumes(id);
            self.forget_files(id);
            self.instances.remove(id);
            self.dirty.instances.insert(id.clone());
        }
    }

    /// Refuses a node whose fence is not armed in `epoch`.
    fn check_armed(&self, node: NodeId, epoch: NodeEpoch) -> Result<(), Refusal> {
        let member = self.nodes.get(&node).ok_or_else(|| not_a_member(node))?;
        match member.lease.arming() {
            Some(_) if member.lease.epoch == epoch => Ok(()),
            Some(_) => refuse(format!("{} is armed at epoch {}, and not at {epoch}", member.name, member.lease.epoch)),
            None => refuse(format!("the fence of {} is not armed", member.name)),
        }
    }

    /// Refuses a node that is unknown, unregistered, leaving or unreachable, or has less than `growth` free.
    pub(in crate::state) fn check_room(&self, node: NodeId, growth: Resources) -> Result<(), Refusal> {
        let member = self.nodes.get(&node).ok_or_else(|| not_a_member(node))?;
        let Some(worker) = &member.worker else { return refuse(format!("node {} has not registered", member.name)) };
        if member.leaving {
            return refuse(format!("node {} is being removed", member.name));
        }
        if !self.is_alive(node) {
            return refuse(format!("node {} does not answer", member.name));
        }
        if !growth.fits_in(worker.resources.saturating_sub(self.used(node))) {
            return refuse(format!("node {} has no room for it", member.name));
        }
        self.check_vcpus(node, growth.cpus)
    }

    /// Refuses more vCPUs for one instance or task than an overcommitted node has CPUs. No node is overcommitted before
    /// level 7.
    fn check_vcpus(&self, node: NodeId, vcpus: u32) -> Result<(), Refusal> {
        match self.nodes.get(&node).and_then(|member| member.worker.as_ref()?.exceeded_cpus(vcpus)) {
            Some(cpus) => {
                refuse(format!("cannot run {vcpus} vCPUs on {}: it has only {cpus} CPUs", self.name_of(node)))
            }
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
fn told(before: &Placement, report: &VmReport) -> [Option<OfInstance>; 2] {
    let times = report.restarts;
    let is_first_run = before.phase == InstancePhase::Starting && before.phase_since == before.placed_at;
    let restarted = times.checked_ilog2() > before.restarts.checked_ilog2();
    let turned = match report.phase {
        phase if phase == before.phase => None,
        InstancePhase::Running if before.phase == InstancePhase::Unready => Some(OfInstance::Ready),
        InstancePhase::Running => is_first_run.then_some(OfInstance::Started),
        InstancePhase::Unready => Some(OfInstance::Unready),
        InstancePhase::Ended(exit) => Some(OfInstance::Ended(exit)),
        InstancePhase::Starting | InstancePhase::Stopped | InstancePhase::Paused => None,
    };
    let restart =
        report.last_exit.map_or(OfInstance::Restarted { times }, |exit| OfInstance::RestartedAfter { times, exit });
    [restarted.then_some(restart), turned]
}
