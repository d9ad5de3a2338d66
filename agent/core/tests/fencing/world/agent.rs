//! The simulated agent: renews the host's lease and reconciles its units with its placements.

use std::collections::{BTreeMap, VecDeque};

use blixard_core::lease::renewal::{self, RenewalStep};
use blixard_core::reconcile::{self, KnownAttempts};
use blixard_model::command::Command;
use blixard_model::fence::{FenceReply, FenceRequest};
use blixard_model::types::{BootTime, Failover, InstanceId};
use blixard_model::unit::{UnitChange, VmUnit};

use super::network::Message;
use super::{Caller, Event, HostId, MILLISECOND, SECOND, TICK, World};
use crate::host::{Agent, Job, RunPhase};
use crate::mutations::Mutation;

/// Timeout for a job that waits for a response.
const JOB_TIMEOUT: u64 = 5 * SECOND;
/// Interval between retries of a proposal.
const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_millis(300);

impl World {
    fn agent(&mut self, id: HostId, boot: u64) -> Option<&mut Agent> {
        self.host(id).agent.as_mut().filter(|agent| agent.boot == boot)
    }

    pub(super) fn agent_event(&mut self, id: HostId, event: Event) {
        match event {
            Event::Deliver(sent) => {
                if self.hosts[&id].agent.is_some() {
                    self.delivered(id, *sent);
                }
            }
            Event::Tick { boot } => {
                let at = self.hosts[&id].clock.read(self.now);
                let Some(agent) = self.agent(id, boot) else { return };
                if let Some(server) = &mut agent.server {
                    server.tick(at);
                    self.process_batches(id);
                }
                self.schedule(TICK, id, Event::Tick { boot });
            }
            Event::Poll { boot } => {
                if self.agent(id, boot).is_some() {
                    self.poll(id, boot);
                    let pause = self.random.between(50 * MILLISECOND, 150 * MILLISECOND);
                    self.schedule(pause, id, Event::Poll { boot });
                }
            }
            Event::Work { boot, instance, job } => {
                if self.agent(id, boot).is_some() {
                    self.work(id, boot, &instance, job);
                }
            }
            _ => unreachable!("not an agent event"),
        }
    }

    fn poll(&mut self, id: HostId, boot: u64) {
        if self.hosts[&id].disk.rejoins {
            return self.request_rejoin(id);
        }
        self.become_server(id);
        self.register(id);
        let servers = self.servers_of(self.hosts[&id].epoch());
        let request = self.number();
        let skips_registration = self.mutation == Mutation::ActsUnregistered;
        let host = self.host(id);
        let node = host.node;
        let agent = host.agent.as_mut().expect("the agent is running");
        let known = agent.assignment.0;
        let asks = agent.needs.is_none() && (agent.is_registered || skips_registration);
        let barrier = if asks { Some(*agent.barrier.get_or_insert(request)) } else { None };
        if let Some(to) = self.random.one_of(&servers) {
            self.send(id, to, Message::GetAssignment { node, known });
            if let Some(request) = barrier {
                self.send(id, to, Message::Barrier { request });
            }
        }
        self.call_fence(id, Caller::Agent { boot }, FenceRequest::Status);
        self.reconcile_units(id, boot);
        if self.declared.floating.is_some() {
            self.exchange_with_taps(id);
        }
    }

    /// Registers the host's current boot, retrying until the cluster has recorded it. By then, earlier operator
    /// commands about this host have been applied or refused.
    fn register(&mut self, id: HostId) {
        let host = self.host(id);
        let node = host.node;
        let boot = host.clock.boot();
        let agent = host.agent.as_mut().expect("the agent is running");
        let Some(member) = agent.known().1.nodes().get(&node) else { return };
        let role = member.role;
        let is_known = member.boot == Some(boot);
        let lost_guests = reconcile::report_lost_guests(node, agent.known().1, boot);
        agent.is_registered |= is_known;
        if !agent.is_registered && self.random.percent(30) {
            self.propose(id, lost_guests.unwrap_or_else(|| self.registration(id, role)));
        }
    }

    /// Starts a server when the cluster promotes the node, and stops it when the node is demoted.
    fn become_server(&mut self, id: HostId) {
        let host = &self.hosts[&id];
        let agent = host.agent.as_ref().expect("the agent is running");
        let raft = agent.server.as_ref().map(|server| server.id);
        if let Some(raft) = raft.filter(|raft| agent.known().1.is_demoted(host.node, *raft)) {
            return self.demote(id, raft);
        }
        if let Some(raft) = agent.known().1.new_raft_id_of(host.node, host.disk.last_raft_id) {
            let log = host.disk.epoch_start.empty_log();
            self.start_server(id, raft, log);
        }
    }

    pub(super) fn barrier_is_known(&mut self, id: HostId, request: u64, index: u64) {
        if let Some(agent) = self.host(id).agent.as_mut().filter(|agent| agent.barrier == Some(request)) {
            agent.needs = Some(index);
        }
    }

    /// Handles a response from the fence.
    pub(super) fn handle_agent_response(
        &mut self,
        id: HostId,
        caller: &Caller,
        request: &FenceRequest,
        reply: &FenceReply,
    ) {
        match (caller, request, reply) {
            (Caller::Agent { boot }, FenceRequest::Status, FenceReply::Status(status)) => {
                let host = &self.hosts[&id];
                let Some(agent) = host.agent.as_ref().filter(|agent| agent.boot == *boot) else { return };
                let lease = agent.known().1.nodes().get(&host.node).map(|member| member.lease);
                let step = lease.map_or(RenewalStep::Wait, |lease| renewal::next_step(&lease, status));
                let step = self.mutation.step(step, lease.as_ref());
                self.maintain_lease(id, *boot, step);
            }
            (Caller::Job { boot, instance, job }, ..) => self.handle_job_response(id, *boot, instance, *job, reply),
            _ => {}
        }
    }

    fn maintain_lease(&mut self, id: HostId, boot: u64, step: RenewalStep) {
        let node = self.hosts[&id].node;
        let machine = self.hosts[&id].machine;
        let at = self.time_on(id);
        let renew = self.truth.settings().lease.renew();
        let epoch = if let RenewalStep::Renew { epoch, .. } = step { Some(epoch) } else { None };
        let request = self.number();
        let Some(agent) = self.agent(id, boot) else { return };
        let is_due = agent.next_heartbeat <= at;
        if is_due {
            agent.next_heartbeat = at.after(renew);
            agent.renewals.retain(|_, (_, sent)| sent.after(RETRY_INTERVAL * 100) > at);
            agent.renewals.extend(epoch.map(|epoch| (request, (epoch, at))));
        }
        let may_arm = agent.proposes_at <= at && agent.is_registered;
        if is_due {
            if let Some(epoch) = epoch {
                let seconds =
                    if self.mutation == Mutation::SuspendsForEver { u32::MAX } else { self.suspension_limit_seconds };
                self.call_fence(id, Caller::Agent { boot }, FenceRequest::LimitSuspension { epoch, seconds });
            }
            for to in self.servers_of(self.hosts[&id].epoch()) {
                self.send(id, to, Message::Heartbeat { request, node, epoch });
            }
        }
        match step {
            RenewalStep::Arm { expected, nonce } if may_arm => {
                self.agent(id, boot).expect("as before").proposes_at = at.after(RETRY_INTERVAL);
                self.propose(id, Command::Arm { node, expected, nonce, machine });
            }
            RenewalStep::ArmFence { nonce, epoch, terms } => {
                self.call_fence(id, Caller::Agent { boot }, FenceRequest::Arm { nonce, epoch, terms });
            }
            _ => {}
        }
    }

    pub(super) fn granted(&mut self, id: HostId, request: u64) {
        let at = self.time_on(id);
        let Some(agent) = self.host(id).agent.as_mut() else { return };
        let boot = agent.boot;
        let Some((epoch, sent)) = agent.renewals.remove(&request) else { return };
        let sent = if self.mutation == Mutation::CountsFromReceipt { at } else { sent };
        self.call_fence(id, Caller::Agent { boot }, FenceRequest::Renewed { epoch, sent });
    }

    pub(super) fn denied(&mut self, id: HostId, request: u64) {
        let Some(agent) = self.host(id).agent.as_mut() else { return };
        let boot = agent.boot;
        let Some((epoch, _)) = agent.renewals.remove(&request) else { return };
        if self.mutation != Mutation::IgnoresDenials {
            self.call_fence(id, Caller::Agent { boot }, FenceRequest::Denied { epoch });
        }
    }

    fn reconcile_units(&mut self, id: HostId, boot: u64) {
        let now = self.now;
        let acts_on_stale_state = self.mutation == Mutation::ActsOnStaleState;
        let mutation = self.mutation;
        let host = self.host(id);
        let node = host.node;
        let observed = host.observed();
        let at = host.clock.read(now);
        let agent = host.agent.as_mut().expect("the agent is running");
        let observed = mutation.observed(observed, node, agent.known().1);
        agent.jobs.retain(|_, job| job.since + JOB_TIMEOUT > now);
        if !agent.is_current() && !acts_on_stale_state {
            return;
        }
        let under_way = agent.jobs.keys().map(InstanceId::to_string).collect();
        let attempts = KnownAttempts { in_progress: under_way, ..KnownAttempts::default() };
        let (_, state) = agent.known();
        let actions = mutation.actions(reconcile::reconcile(node, state, &observed, &attempts), node, state);
        let returns = reconcile::should_report_return(node, state, &actions, state.directories_on(node));
        let (vms, tasks) = reconcile::report(node, state, &observed, &attempts);
        let hold = reconcile::report_hold(node, state, &observed);
        let reports = (returns || hold.is_some() || !vms.is_empty()) && agent.proposes_at <= at;
        if reports {
            agent.proposes_at = at.after(RETRY_INTERVAL);
        }
        let mut grouped: BTreeMap<InstanceId, VecDeque<UnitChange>> = BTreeMap::new();
        for action in actions {
            let instance = match &action.change {
                UnitChange::StopVm(instance) | UnitChange::SetAside(instance, _) => instance,
                UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) => &unit.instance,
                UnitChange::StopTask(_) | UnitChange::StartTask(_) => unreachable!("there are no tasks"),
                UnitChange::RecordRunner(..) => unreachable!("no VM has data"),
                UnitChange::ReceiveVm(..) | UnitChange::DiscardVm(..) => unreachable!("no guest migrates"),
            };
            grouped.entry(instance.clone()).or_default().push_back(action.change);
        }
        if reports {
            // A real agent registers at each start, which restores the report that a new cluster epoch has removed.
            let lacks_report = self.declared.floating.is_some() && self.truth.service_report(node).is_none();
            let command = match self.truth.nodes().get(&node) {
                Some(member) if returns && lacks_report => self.registration(id, member.role),
                _ if returns => Command::ReturnNode { node },
                _ => Command::Report { node, vms, tasks },
            };
            self.propose(id, hold.unwrap_or(command));
        }
        for (instance, changes) in grouped {
            let job = self.number();
            let agent = self.agent(id, boot).expect("the agent is running");
            if !agent.jobs.contains_key(&instance) {
                agent.jobs.insert(instance.clone(), Job { id: job, since: now, changes });
                let soon = self.random.below(20 * MILLISECOND);
                self.schedule(soon, id, Event::Work { boot, instance, job });
            }
        }
    }

    fn change(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64) -> Option<UnitChange> {
        let job = self.agent(id, boot)?.jobs.get(instance).filter(|known| known.id == job)?;
        job.changes.front().cloned()
    }

    /// Runs a job until it has to wait for a response.
    fn work(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64) {
        match self.change(id, boot, instance, job) {
            Some(UnitChange::StopVm(_)) => self.work_at_stop(id, boot, instance, job),
            Some(UnitChange::StartVm(unit, epoch, _) | UnitChange::UpdateVm(unit, epoch)) => {
                if unit.failover == Failover::Manual {
                    return self.install_unit(id, boot, unit, job);
                }
                let instance = instance.clone();
                let generation = unit.generation;
                let caller = Caller::Job { boot, instance: instance.clone(), job };
                self.call_fence(id, caller, FenceRequest::Allow { epoch, instance, generation });
            }
            Some(UnitChange::SetAside(..) | UnitChange::StopTask(_) | UnitChange::StartTask(_)) => {
                unreachable!("there are no tasks")
            }
            Some(UnitChange::RecordRunner(..)) => unreachable!("no VM has data"),
            Some(UnitChange::ReceiveVm(..) | UnitChange::DiscardVm(..)) => unreachable!("no guest migrates"),
            None => {}
        }
    }

    fn work_at_stop(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64) {
        let names = [Failover::Automatic, Failover::Manual].map(|failover| (instance.clone(), failover));
        let mut runs = false;
        for name in names {
            let Some(unit) = self.hosts[&id].units.get(&name) else { continue };
            runs = true;
            if unit.phase != RunPhase::Stopping {
                if self.hosts[&id].epoch() == self.epoch() {
                    self.facts.stops(&self.truth, &self.hosts[&id], &name);
                }
                self.stop_unit(id, &name);
            }
        }
        if runs && self.mutation != Mutation::AcknowledgesTooEarly {
            let soon = self.random.between(10 * MILLISECOND, 50 * MILLISECOND);
            return self.schedule(soon, id, Event::Work { boot, instance: instance.clone(), job });
        }
        let installed = self.hosts[&id].installed.get(instance);
        match installed.filter(|unit| unit.failover == Failover::Automatic && !runs) {
            Some(unit) => {
                let instance = instance.clone();
                let generation = unit.generation;
                let caller = Caller::Job { boot, instance: instance.clone(), job };
                self.call_fence(id, caller, FenceRequest::Stop { instance, generation });
            }
            None => self.is_stopped(id, boot, instance, job),
        }
    }

    fn is_stopped(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64) {
        self.host(id).installed.remove(instance);
        if self.mutation == Mutation::AcknowledgesTooEarly {
            self.report_as_stopped(id, instance);
        }
        self.next(id, boot, instance, job);
    }

    /// With [`Mutation::AcknowledgesTooEarly`], reports a unit as stopped while it is still running.
    fn report_as_stopped(&mut self, id: HostId, instance: &InstanceId) {
        use blixard_model::command::{InstancePhase, VmReport};
        let node = self.hosts[&id].node;
        let (_, state) = self.hosts[&id].agent.as_ref().expect("the agent is running").known();
        let placement = state.instances().get(instance).and_then(|instance| instance.placement.as_ref());
        let Some(placement) = placement.filter(|placement| placement.node == node) else { return };
        let generation = placement.unit.generation;
        let instance = instance.clone();
        let message = String::new();
        let report = VmReport {
            instance,
            generation,
            phase: InstancePhase::Stopped,
            restarts: 0,
            message,
            ends: 0,
            last_exit: None,
            mobility: None,
            finding: None,
        };
        self.propose(id, Command::Report { node, vms: vec![report], tasks: Vec::new() });
    }

    fn handle_job_response(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64, reply: &FenceReply) {
        match (self.change(id, boot, instance, job), reply) {
            (Some(UnitChange::StopVm(_)), FenceReply::Done) => self.is_stopped(id, boot, instance, job),
            (Some(UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _)), FenceReply::Done) => {
                self.install_unit(id, boot, unit, job);
            }
            (Some(_), _) => self.give_up(id, boot, instance),
            (None, _) => {}
        }
    }

    /// Writes a unit's file, and starts the unit if the change requires it.
    fn install_unit(&mut self, id: HostId, boot: u64, unit: VmUnit, job: u64) {
        let name = (unit.instance.clone(), unit.failover);
        let starts = matches!(self.change(id, boot, &unit.instance, job), Some(UnitChange::StartVm(..)));
        self.host(id).installed.insert(unit.instance.clone(), unit);
        if starts {
            let soon = self.random.below(20 * MILLISECOND);
            self.schedule(soon, id, Event::Start { name: name.clone() });
        }
        self.next(id, boot, &name.0, job);
    }

    fn next(&mut self, id: HostId, boot: u64, instance: &InstanceId, job: u64) {
        let Some(agent) = self.agent(id, boot) else { return };
        let Some(known) = agent.jobs.get_mut(instance).filter(|known| known.id == job) else { return };
        known.changes.pop_front();
        if known.changes.is_empty() {
            agent.jobs.remove(instance);
        } else {
            self.schedule(MILLISECOND, id, Event::Work { boot, instance: instance.clone(), job });
        }
    }

    /// Drops a failed job. It is retried at the next poll.
    fn give_up(&mut self, id: HostId, boot: u64, instance: &InstanceId) {
        if let Some(agent) = self.agent(id, boot) {
            agent.jobs.remove(instance);
        }
    }

    /// Returns the current time on the host's clock.
    pub fn time_on(&self, id: HostId) -> BootTime {
        self.hosts[&id].clock.read(self.now)
    }
}
