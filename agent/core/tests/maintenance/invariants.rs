//! The invariants that are checked after every event. `outcome` has those that hold once faults have stopped.
//!
//! The checker keeps its own record of what hosts have reported, in true time, and uses none of the scheduler's code.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::state::{Placement, RolloutPhase, State};
use blixard_model::command::{Command, InstancePhase, RolloutStep, VmReport};
use blixard_model::types::{Availability, InstanceId, NodeId, StorePath, VmName};

use super::host::{Host, Stage};
use super::releases::{CPUS, Declaration, NAMES, PROBATION_SECONDS};
use super::rules::lacks_something;
use super::world::Appended;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invariant {
    /// No voluntary stop takes the ready replicas below `minAvailable`.
    MinAvailable,
    /// No drain leaves a VM down unless a plan said so.
    AnnouncedDowntime,
    /// A drain stops at most `updatesPerHost` instances of a host at once.
    Concurrency,
    /// A drain stops a VM only after those on its host that list it in `after`.
    StopOrder,
    /// No requested reboot takes the quorum away.
    Quorum,
    /// A host reboots only once per request, and never after a halt or a cancellation.
    RebootsOnce,
    /// Every operation finishes, or names a cause that exists.
    Progress,
    /// A release that crashes on probation fails.
    Probation,
    /// A release that has failed does not return by itself.
    StaysAway,
    /// A changed check reaches only the replicas that a rollout has selected, and never halts an update by itself.
    ChecksRollOut,
    /// No replica passes its update during a crash loop.
    NoCrashLoop,
    /// No runner runs twice.
    RunnerOnce,
    /// Replicas are spread after all hosts have restarted.
    Spread,
    /// No decision breaks a required placement rule, and no instance stays against one if it could move.
    Rules,
    /// Failback and rebalancing leave no better host unused.
    Preferences,
    /// After a power cut, a VM starts only once those in its `after` list are up, or after the timeout.
    StartOrder,
    /// The loss of a host leaves down exactly the instances that the survival check names.
    Prediction,
    /// An operation that nothing disturbs ends as its plan said.
    Plan,
    /// An instance with data returns to an earlier runner only if someone has asked for that.
    ForwardOnly,
    /// An update leaves a data directory behind only after a user's command.
    KeepsDirectories,
    /// A failed update that gives a VM with data another guest halts.
    HaltsWithData,
    /// No guest is stopped for an update that is then held.
    HoldKeepsRunning,
    /// A release that is new, or that someone has asked for, is not held and reaches the data.
    HeldRightly,
    /// The commands that `status` advises end a hold.
    HoldResolves,
}

blixard_testkit::counters! {
    /// How often each kind of event has happened.
    pub struct Counts {
        pub operations: u64,
        pub entries: u64,
        /// Voluntary stops of a replica that was serving.
        pub stops: u64,
        pub evictions: u64,
        /// Evictions that began while another instance of the host was stopping.
        pub concurrent_evictions: u64,
        /// Moves and restarts that the leader refused.
        pub refused: u64,
        pub reboots: u64,
        pub failed_releases: u64,
        pub probation_crashes: u64,
        /// Running guests that have got another check, and updates that changed only a check and have failed.
        pub changed_checks: u64,
        pub failed_checks: u64,
        pub power_cycles: u64,
        pub relocations: u64,
        pub preemptions: u64,
        pub predicted_outages: u64,
        pub checked_plans: u64,
        /// The instances that a checked plan has announced as down.
        pub planned_outages: u64,
        pub restores: u64,
        /// Manifests that hosts have offered, and that have stayed pending.
        pub pending_manifests: u64,
        /// Starts of an earlier runner that someone had asked for.
        pub returns: u64,
        pub earlier_runner_holds: u64,
        pub directory_holds: u64,
        /// Holds of an update for which the leader had decided to move the instance.
        pub held_moves: u64,
        pub resolved_holds: u64,
        /// Releases that were due, and were seen to reach the data.
        pub arrivals: u64,
    }
}

/// What the cluster could know when an entry was appended.
#[derive(Clone, Default)]
pub struct Knowledge {
    /// The replicas of the entry's VM that were reported to be up, each with whether for long enough.
    up: Vec<(u16, bool)>,
    /// Whether another host had capacity for the entry's instance.
    has_capacity: bool,
    /// For a report: since when each reported guest has been up.
    reported: Vec<Option<u64>>,
}

#[derive(Clone)]
pub struct Checker {
    pub violation: Option<(Invariant, String)>,
    pub counts: Counts,
    /// The declarations that the cluster has applied.
    pub declared: [Declaration; 2],
    /// Since when each replica has been up, according to its host. A replica that was told to stop has no entry.
    up: BTreeMap<InstanceId, u64>,
    /// The VMs that a plan has announced as down for the drain of a node.
    announced: BTreeSet<(NodeId, VmName)>,
    /// The hosts that an operator has asked to reboot, and that have not booted since.
    may_reboot: BTreeSet<NodeId>,
    /// For each VM whose release has failed, the runners that it returns to.
    rolled_back: [Option<Vec<StorePath>>; 2],
    /// When each replica became ready with a new release, and its restarts by then.
    probations: BTreeMap<InstanceId, (u64, u32)>,
    /// The replicas that have crashed on probation.
    crashed: BTreeSet<InstanceId>,
    boots: BTreeMap<NodeId, blixard_model::types::Hash>,
    is_rebooting: bool,
    /// Makes the checker attribute retries of a release to the cluster. Set by a mutation.
    pub ignores_retries: bool,
    /// Whether `web` must wait for `api`, none of whose guests has been up since a power cut.
    pub awaits_api: bool,
    /// The instances whose wait for `api` has timed out.
    pub timed_out: BTreeSet<InstanceId>,
}

pub fn vm_index(vm: &VmName) -> usize {
    usize::from(*vm != NAMES[0])
}

/// Returns the instance that a command may stop.
fn subject(command: &Command) -> Option<&InstanceId> {
    match command {
        Command::Place { instance, .. }
        | Command::Unplace { instance, .. }
        | Command::Move { instance, .. }
        | Command::DecideScheduling { instance, .. }
        | Command::Restart { instance, .. } => Some(instance),
        _ => None,
    }
}

pub fn placement<'a>(state: &'a State, id: &InstanceId) -> Option<&'a Placement> {
    state.instances().get(id)?.placement.as_deref()
}

/// Returns the free CPUs of a node that accepts instances, and otherwise 0.
pub fn free_cpus(state: &State, node: NodeId) -> u32 {
    let is_open =
        state.nodes().get(&node).is_some_and(|node| node.availability == Availability::Active && !node.leaving);
    if is_open && state.is_alive(node) { CPUS.saturating_sub(state.used(node).cpus) } else { 0 }
}

impl Checker {
    pub fn new(declared: [Declaration; 2]) -> Self {
        Self {
            violation: None,
            counts: Counts::default(),
            declared,
            up: BTreeMap::new(),
            announced: BTreeSet::new(),
            may_reboot: BTreeSet::new(),
            rolled_back: [None, None],
            probations: BTreeMap::new(),
            crashed: BTreeSet::new(),
            boots: BTreeMap::new(),
            is_rebooting: false,
            ignores_retries: false,
            awaits_api: false,
            timed_out: BTreeSet::new(),
        }
    }

    /// Follows a restore of the cluster to the state of which `earlier` was the checker.
    pub fn go_back_to(&mut self, earlier: &Self) {
        *self = Self { violation: self.violation.take(), counts: self.counts.clone(), ..earlier.clone() };
        self.counts.restores += 1;
        self.forget_probations();
    }

    pub fn require(&mut self, holds: bool, invariant: Invariant, what: impl FnOnce() -> String) {
        if !holds {
            self.violate(invariant, what);
        }
    }

    /// Records a violation, if it is the first.
    pub fn violate(&mut self, invariant: Invariant, what: impl FnOnce() -> String) {
        self.violation.get_or_insert_with(|| (invariant, what()));
    }

    pub fn announce(&mut self, nodes: &[NodeId], vms: &BTreeSet<VmName>) {
        self.announced.extend(nodes.iter().flat_map(|node| vms.iter().map(|vm| (*node, vm.clone()))));
    }

    /// Probation is measured by the wall clock, so a jump may end it.
    pub fn forget_probations(&mut self) {
        self.probations.clear();
    }

    pub fn knowledge(&self, state: &State, hosts: &[Host], command: &Command, now: u64) -> Knowledge {
        if let Command::Report { node, vms, .. } = command {
            let host = hosts.iter().find(|host| host.id == *node).expect("a host reports");
            let up_since = |report: &VmReport| host.guests.get(&report.instance)?.up_since;
            return Knowledge { reported: vms.iter().map(up_since).collect(), ..Knowledge::default() };
        }
        let Some(id) = subject(command) else { return Knowledge::default() };
        let min_healthy_ms = u64::from(self.declared[vm_index(&id.vm)].min_healthy_seconds) * 1000;
        let is_reachable = |id: &InstanceId| placement(state, id).is_some_and(|placed| state.is_alive(placed.node));
        let up = self.up.iter().filter(|(other, _)| other.vm == id.vm && is_reachable(other));
        let up = up.map(|(other, since)| (other.replica, now - since >= min_healthy_ms));
        // If a host's report of a restart was lost and the guest is back, the cluster rightly sees no change.
        let guests = hosts.iter().flat_map(|host| &host.guests).filter(|(other, guest)| {
            let is_running = |placed: &Placement| placed.phase == InstancePhase::Running && placed.unit == guest.unit;
            other.vm == id.vm && !self.up.contains_key(*other) && placement(state, other).is_some_and(is_running)
        });
        let back = guests.filter_map(|(other, guest)| Some((other.replica, now - guest.up_since? >= min_healthy_ms)));
        let up = up.chain(back).collect();
        let has_capacity = matches!(command, Command::Unplace { .. }) && Self::has_capacity(state, id);
        Knowledge { up, has_capacity, reported: Vec::new() }
    }

    /// Returns whether `id` has exited for good, or a CPU is left for it after the other instances that need one.
    fn has_capacity(state: &State, id: &InstanceId) -> bool {
        let can_move = |id: &InstanceId| {
            let spec = state.desired_spec(id);
            state.volumes_on(id).is_none()
                && spec.is_some_and(|spec| spec.vcpus == 1 && state.start_blocker(id, &spec).is_none())
        };
        // An automatic instance cannot take a CPU of a host that has no lease, so such CPUs may be left for others.
        let all_armed = state.nodes().values().all(|node| node.lease.arming().is_some());
        // The previous specs of two VMs may have the same runner, which only one of their instances will get.
        let runner = |id: &InstanceId| state.desired_spec(id)?.runners.get(usize::from(id.replica)).cloned();
        let is_contested = |id: &InstanceId| {
            let mut others = state.instances().keys().filter(|other| other.vm != id.vm);
            state.uses_previous_spec(id) && others.any(|other| runner(other) == runner(id))
        };
        let is_waiting = |other: &&InstanceId| match placement(state, other) {
            Some(placed) => placed.stopping && !placed.is_finished(),
            None => state.unplaced_instances(None).any(|(_, unplaced)| unplaced == *other),
        };
        let waiting = state
            .instances()
            .keys()
            .filter(is_waiting)
            .filter(|other| all_armed && can_move(other) && !is_contested(other))
            .filter(|other| !state.is_subject_to_rules(&other.vm) && !state.needs_admission(other))
            .filter(|other| state.nodes().keys().all(|node| !lacks_something(state, other, *node)))
            .count();
        let free = |node: &NodeId| free_cpus(state, *node) as usize;
        let has_host = state.nodes().keys().any(|node| free(node) > 0 && !lacks_something(state, id, *node));
        let is_left = has_host && state.nodes().keys().map(free).sum::<usize>() > waiting;
        placement(state, id).is_some_and(Placement::is_finished) || (can_move(id) && is_left)
    }

    /// Returns the node and the runner of the instance that a command may stop, unless it is stopping already.
    pub fn before(state: &State, command: &Command) -> Option<(NodeId, StorePath)> {
        let placed = placement(state, subject(command)?).filter(|placed| !placed.stopping)?;
        Some((placed.node, placed.unit.runner.clone()))
    }

    /// Checks an entry that was applied without a refusal.
    pub fn after(&mut self, state: &State, appended: &Appended, before: Option<(NodeId, StorePath)>, now: u64) {
        self.counts.entries += 1;
        let command = &appended.entry.command;
        if let Some(id) = subject(command) {
            let kept = placement(state, id).filter(|placed| !placed.stopping).map(|placed| &placed.unit.runner);
            if kept != before.as_ref().map(|(_, runner)| runner) {
                before.inspect(|(node, _)| self.check_stop(state, id, *node, appended));
                kept.inspect(|runner| self.check_start(id, runner));
                self.up.remove(id);
            }
        }
        match command {
            Command::Report { vms, .. } => {
                for (report, up_since) in vms.iter().zip(&appended.knowledge.reported) {
                    self.record_report(state, report, *up_since, now);
                }
            }
            Command::StepRollout { vm, step: RolloutStep::Ready(replica), .. } => {
                let id = InstanceId { vm: vm.clone(), replica: *replica };
                let declared = self.declared[vm_index(vm)];
                let is_new = |placed: &&Placement| declared.runners().contains(&placed.unit.runner);
                let is_update = state.rollout(vm).is_some_and(|rollout| {
                    rollout.phase == RolloutPhase::Progressing
                        && !rollout.last_good.runners.contains(&declared.runners()[0])
                });
                if is_update
                    && declared.release.fits
                    && let Some(placed) = placement(state, &id).filter(is_new)
                {
                    // The entry may have been appended before a jump of the clock.
                    let is_current = appended.entry.at.0.abs_diff(placed.phase_since.0) < 30_000;
                    self.probations.extend(is_current.then_some((id, (now, placed.restarts))));
                }
            }
            Command::StepRollout { step: RolloutStep::Fail { .. }, .. } => self.counts.failed_releases += 1,
            _ => {}
        }
        self.up.retain(|id, _| placement(state, id).is_some_and(|placed| !placed.stopping));
        self.follow_releases(state, appended);
        self.follow_reboots(state, command);
    }

    fn record_report(&mut self, state: &State, report: &VmReport, up_since: Option<u64>, now: u64) {
        let id = &report.instance;
        if placement(state, id).is_none_or(|placed| placed.unit.generation != report.generation) {
            return;
        }
        match up_since {
            Some(since) if report.phase == InstancePhase::Running => _ = self.up.insert(id.clone(), since),
            // After a restore, a guest may serve with another runner than its placement has, and is about to be replaced.
            _ if !state.absent().is_empty() && placement(state, id).is_some_and(|placed| !placed.keeps_running) => {
                self.up.remove(id);
            }
            // A change that needs no restart is reported as a start, while the guest keeps serving.
            since if since.as_ref() == self.up.get(id) => {}
            _ => _ = self.up.remove(id),
        }
        let is_on_probation = |(since, restarts): &(u64, u32)| {
            report.restarts > *restarts
                && report.last_exit.is_some()
                && now - since < u64::from(PROBATION_SECONDS) * 1000
        };
        if self.probations.get(id).is_some_and(is_on_probation) && self.crashed.insert(id.clone()) {
            self.counts.probation_crashes += 1;
        }
    }

    fn check_stop(&mut self, state: &State, id: &InstanceId, node: NodeId, appended: &Appended) {
        let command = &appended.entry.command;
        let knowledge = &appended.knowledge;
        let is_evicted = matches!(command, Command::Unplace { .. }) && state.is_evacuating(node);
        let is_announced = self.announced.contains(&(node, id.vm.clone()));
        if is_evicted && !state.is_withheld(id) && !state.runs_everywhere(&id.vm) {
            self.counts.evictions += 1;
            let what = || format!("{id} was evicted from {node}, and no other host can run it");
            self.require(knowledge.has_capacity || is_announced, Invariant::AnnouncedDowntime, what);
        }
        let was_up = self.up.contains_key(id) && knowledge.up.iter().any(|(replica, _)| *replica == id.replica);
        if !was_up || matches!(command, Command::Restart { force: true, .. }) {
            return;
        }
        self.counts.stops += 1;
        let declared = self.declared[vm_index(&id.vm)];
        let replica = |replica| InstanceId { vm: id.vm.clone(), replica };
        // A replica that has failed since then was not known to be down. One that was told to stop was.
        let was_stopped = |other: u16| {
            placement(state, &replica(other)).is_some_and(|placed| {
                let was_updated_live = placed.in_place && placed.phase == InstancePhase::Running;
                placed.stopping || (!placed.replaced_runners.is_empty() && !was_updated_live)
            })
        };
        let ready =
            knowledge.up.iter().filter(|(other, is_ready)| *is_ready && *other != id.replica && !was_stopped(*other));
        let rolled_back = self.rolled_back[vm_index(&id.vm)].as_ref();
        let all_but_one = rolled_back.map_or(declared.replicas, |runners| runners.len().min(declared.replicas)) - 1;
        let needed = (0..).take(declared.replicas).map(replica).filter(|other| other == id || !state.is_spare(other));
        let all_but_one = all_but_one.min(needed.count().saturating_sub(1));
        let mut least = declared.min_available.map_or(all_but_one, |least| all_but_one.min(least.into()));
        if state.is_evacuating(node) && is_announced {
            // The plan has said that the replicas which can run only on this host will be down.
            let is_any_open =
                state.nodes().values().any(|node| node.availability == Availability::Active && !node.leaving);
            let can_run = |other: &InstanceId| match placement(state, other) {
                Some(placed) if !state.is_evacuating(placed.node) => true,
                _ => is_any_open && state.volumes_on(other) != Some(node),
            };
            least = least.min((0..).take(declared.replicas).map(replica).filter(can_run).count());
        }
        let ready = ready.count();
        self.require(ready >= least, Invariant::MinAvailable, || {
            format!("{id} was stopped with {ready} of {least} others ready")
        });
    }

    fn check_start(&mut self, id: &InstanceId, runner: &StorePath) {
        let allowed = self.rolled_back[vm_index(&id.vm)].as_ref();
        let is_allowed = allowed.is_none_or(|runners| runners.get(usize::from(id.replica)) == Some(runner));
        self.require(is_allowed, Invariant::StaysAway, || format!("{id} was placed with {runner} after a rollback"));
    }

    fn follow_releases(&mut self, state: &State, appended: &Appended) {
        for (vm, name) in NAMES.iter().enumerate() {
            let is_changed =
                appended.declared.is_some_and(|declared| declared[vm].release != self.declared[vm].release);
            let is_retried = match &appended.entry.command {
                Command::ControlRollout { vm, back: false } => vm == name && !self.ignores_retries,
                _ => false,
            };
            if is_changed || is_retried {
                self.rolled_back[vm] = None;
            }
            // A hold or another update policy begins the rollout again, with no replica on probation.
            let is_held =
                matches!(&appended.entry.command, Command::ReportHold { instance, .. } if instance.vm == *name);
            let has_other_policy = appended.declared.is_some_and(|new| new[vm].policy != self.declared[vm].policy);
            if is_changed || is_retried || is_held || has_other_policy {
                self.probations.retain(|id, _| id.vm != *name);
            }
            if let Some(rollout) = state.rollout(name).filter(|rollout| rollout.phase == RolloutPhase::RollingBack) {
                self.rolled_back[vm].get_or_insert_with(|| rollout.last_good.runners.clone());
            }
        }
        self.declared = appended.declared.unwrap_or(self.declared);
        // A probation ends with the guest's run, and with any verdict on the release.
        let has_failed = |id: &InstanceId| {
            let phase = state.rollout(&id.vm).map(|rollout| rollout.phase);
            matches!(phase, Some(RolloutPhase::Halted | RolloutPhase::RollingBack))
        };
        let runs = |id: &InstanceId| {
            placement(state, id).is_some_and(|placed| !placed.stopping && state.is_alive(placed.node))
        };
        let restarted = subject(&appended.entry.command);
        self.probations.retain(|id, _| runs(id) && !has_failed(id) && Some(id) != restarted);
        self.crashed.retain(|id| self.probations.contains_key(id));
    }

    /// Checks, when the leader has nothing left to decide, that it has overlooked no crash.
    pub fn check_probations(&mut self, state: &State) {
        let crashed = self.crashed.first().filter(|id| self.probations.contains_key(*id)).cloned();
        let phase = |id: &InstanceId| state.rollout(&id.vm).map(|rollout| rollout.phase);
        let what = || format!("{crashed:?} crashed on probation; rollout: {:?}", crashed.as_ref().map(phase));
        self.require(crashed.is_none(), Invariant::Probation, what);
    }

    fn follow_reboots(&mut self, state: &State, command: &Command) {
        match command {
            Command::BeginReboots { nodes } if !nodes.is_empty() => self.may_reboot.extend(nodes),
            Command::BeginReboots { .. } if !self.is_rebooting => self.may_reboot.extend(state.nodes().keys()),
            Command::HaltReboots { why: None } => self.may_reboot.clear(),
            Command::RegisterNode { node, boot, .. } if self.boots.insert(*node, *boot) != Some(*boot) => {
                self.may_reboot.remove(node);
                self.up.retain(|id, _| placement(state, id).is_some_and(|placed| placed.node != *node));
            }
            _ => {}
        }
        self.is_rebooting = state.rolling_reboot().is_some();
        let queued =
            state.rolling_reboot().into_iter().flat_map(|reboots| reboots.pending.iter().chain(&reboots.current));
        let requested = state.nodes().iter().filter(|(_, node)| node.reboot_requested).map(|(id, _)| id);
        let extra = queued.chain(requested).find(|node| !self.may_reboot.contains(node)).copied();
        self.require(extra.is_none(), Invariant::RebootsOnce, || format!("{extra:?} is queued without a request"));
    }

    /// Checks a reboot that a host is about to perform at the cluster's request.
    pub fn check_reboot(&mut self, state: &State, node: NodeId) {
        self.counts.reboots += 1;
        let is_active = state.rolling_reboot().is_some_and(|reboots| reboots.halted.is_none());
        let is_requested = is_active && self.may_reboot.contains(&node);
        self.require(is_requested, Invariant::RebootsOnce, || format!("{node} reboots without a request"));
        let others = (1..=3).map(NodeId).filter(|server| *server != node && state.is_alive(*server)).count();
        self.require(node.0 > 3 || others == 2, Invariant::Quorum, || format!("{node} reboots while a server is down"));
    }

    pub fn check_runners(&mut self, hosts: &[Host]) {
        let guests = || hosts.iter().flat_map(|host| host.guests.values());
        let units = || guests().filter(|guest| guest.stage != Stage::Exited).map(|guest| &guest.unit);
        let twice =
            units().enumerate().find(|(place, unit)| units().take(*place).any(|other| other.runner == unit.runner));
        self.require(twice.is_none(), Invariant::RunnerOnce, || {
            format!("{:?} runs twice", twice.map(|(_, unit)| &unit.runner))
        });
    }
}
