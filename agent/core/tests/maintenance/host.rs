//! A simulated host: its guests, and an agent that runs the real reconciler.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::reconcile::{self, KnownAttempts, UnitAction};
use blixard_core::state::{Absence, State};
use blixard_model::command::{Command, ManifestOrigin, NodeInfo, RunnerInventory};
use blixard_model::runner_history::{NextUse, RunnerHistory};
use blixard_model::types::{
    ClusterEpoch, Exit, Failover, Hash, Hypervisor, InstanceId, Need, NodeId, Nonce, Resources, RestartPolicy,
    StorePath,
};
use blixard_model::unit::{CrashLoop, ExitRecord, Observed, ObservedVm, UnitChange, UnitPhase, Unready, VmUnit};
use blixard_testkit::fixture;

use super::data::Disks;
use super::mutations::Mutation;
use super::releases::{Behaviour, CPUS, Check, NEEDS, SHARED_STORAGE, data_directory};
use super::rules::rack;
use super::systems::System;

const BOOT_MS: u64 = 3_000;
const SLOW_BOOT_MS: u64 = 90_000;
const STOP_MS: u64 = 2_000;
/// How long a guest that fails later serves first.
const LIFETIME_MS: u64 = 35_000;
/// A guest that has exited this often stays in its backoff, so that histories come to rest.
const MAX_RESTARTS: u32 = 4;
/// How long after its last exit a guest counts as recovered.
const RECOVERY_MS: u64 = 600_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    Booting,
    Serving,
    Unready,
    Backoff,
    /// The guest has exited, and its policy does not restart it.
    Exited,
    Stopping,
}

#[derive(Clone, Debug)]
pub struct RunningGuest {
    pub unit: VmUnit,
    pub stage: Stage,
    /// When the stage ends by itself.
    pub until: Option<u64>,
    /// Since when the guest passes its check or, without one, its hypervisor runs.
    pub up_since: Option<u64>,
    pub restarts: u32,
    last_exit: Option<ExitRecord>,
    /// The exits in a row with this release, and when they are forgotten.
    exits: u32,
    recovers_at: Option<u64>,
}

impl RunningGuest {
    fn new(unit: VmUnit, now: u64) -> Self {
        let mut guest = Self {
            unit,
            stage: Stage::Booting,
            until: None,
            up_since: None,
            restarts: 0,
            last_exit: None,
            exits: 0,
            recovers_at: None,
        };
        guest.boot(now);
        guest
    }

    fn boot(&mut self, now: u64) {
        let takes = match Behaviour::of(&self.unit.runner) {
            Behaviour::BootsSlowly => Some(SLOW_BOOT_MS),
            Behaviour::NeverReady => None,
            _ => Some(BOOT_MS),
        };
        self.stage = Stage::Booting;
        self.until = takes.map(|ms| now + ms);
        self.up_since = self.unit.ready.is_none().then_some(now);
    }

    /// Gives the guest another unit. A live update goes unnoticed only from a guest that serves to one that works.
    fn update(&mut self, unit: VmUnit, now: u64) {
        let is_switch = unit.runner != self.unit.runner;
        if !unit.is_same_release(&self.unit) {
            self.exits = 0;
        }
        self.unit = unit;
        if self.stage == Stage::Serving {
            self.check(now);
        }
        if is_switch && self.stage == Stage::Serving && Behaviour::of(&self.unit.runner) == Behaviour::Good {
            self.until = None;
        } else if is_switch {
            self.boot(now);
        }
    }

    /// Runs the check of a guest that serves.
    fn check(&mut self, now: u64) {
        let is_wrong = self.unit.ready == Some(Check::Wrong.declared());
        self.up_since = if is_wrong { None } else { self.up_since.or(Some(now)) };
    }

    pub fn crash(&mut self, now: u64) {
        self.last_exit = Some(ExitRecord { generation: self.unit.generation, exit: Exit::Exited(1) });
        if self.unit.restart == RestartPolicy::Never {
            self.stage = Stage::Exited;
            self.until = None;
            self.up_since = None;
            return;
        }
        self.restarts += 1;
        self.exits += 1;
        self.recovers_at = Some(now + RECOVERY_MS);
        let is_broken = matches!(Behaviour::of(&self.unit.runner), Behaviour::CrashesAtBoot | Behaviour::CrashesLater);
        let retries = !is_broken || self.restarts < MAX_RESTARTS;
        self.stage = Stage::Backoff;
        self.until = retries.then_some(now + 1_000);
        self.up_since = None;
    }

    /// Ends the current stage. Returns whether the guest still exists.
    fn advance(&mut self, now: u64) -> bool {
        match (self.stage, Behaviour::of(&self.unit.runner)) {
            (Stage::Stopping | Stage::Exited, _) => return false,
            (Stage::Backoff, _) => self.boot(now),
            (Stage::Booting, Behaviour::CrashesAtBoot) | (Stage::Serving, Behaviour::CrashesLater) => self.crash(now),
            (Stage::Booting, behaviour) => {
                let fails = matches!(behaviour, Behaviour::CrashesLater | Behaviour::TurnsUnready);
                self.stage = Stage::Serving;
                self.until = fails.then_some(now + LIFETIME_MS);
                self.check(now);
            }
            (Stage::Serving | Stage::Unready, _) => {
                self.stage = Stage::Unready;
                self.until = None;
                if self.unit.ready.is_some() {
                    self.up_since = None;
                }
            }
        }
        true
    }
}

#[derive(Clone, Debug)]
pub struct Host {
    pub id: NodeId,
    /// When the host boots, if it is down.
    pub down_until: Option<u64>,
    /// When the agent starts again, if it is restarting.
    pub agent_down_until: Option<u64>,
    pub guests: BTreeMap<InstanceId, RunningGuest>,
    /// Whether the agent has something to look at.
    pub is_dirty: bool,
    /// Whether one of the agent's commands is in the log and not yet applied.
    pub is_waiting: bool,
    pub gaps: Option<Gaps>,
    /// A host without this record declares no manifest, and reports no volumes.
    pub system: Option<System>,
    /// The starts, updates and stops that have yet to be checked.
    pub performed: Vec<UnitAction>,
    /// The starts that have failed for one of the gaps.
    attempts: KnownAttempts,
    boots: u8,
    /// Changes whenever the fence loses its lease.
    nonce: u8,
}

/// What a host lacks. A host without this record has no needs to check, and registers no inventory.
#[derive(Clone, Debug, Default)]
pub struct Gaps {
    pub needs: BTreeSet<Need>,
    pub runners: BTreeSet<StorePath>,
}

/// What an agent does after one pass.
#[expect(clippy::large_enum_variant, reason = "the value is consumed at once")]
pub enum AgentStep {
    Idle,
    Propose(Command),
    Offer(Hash, ManifestOrigin),
    Reboot,
}

impl Host {
    pub fn new(id: NodeId) -> Self {
        let guests = BTreeMap::new();
        Self {
            id,
            down_until: None,
            agent_down_until: None,
            guests,
            is_dirty: true,
            is_waiting: false,
            gaps: None,
            system: None,
            performed: Vec::new(),
            attempts: KnownAttempts::default(),
            boots: 0,
            nonce: 0,
        }
    }

    pub fn is_up(&self) -> bool {
        self.down_until.is_none()
    }

    pub fn can_act(&self) -> bool {
        self.is_dirty && !self.is_waiting && self.is_up() && self.agent_down_until.is_none()
    }

    pub fn power_off(&mut self, until: u64) {
        self.guests.clear();
        self.down_until = Some(until);
        self.agent_down_until = None;
        self.boots += 1;
        self.lose_lease();
        self.system.iter_mut().for_each(System::boot);
    }

    pub fn system(&mut self) -> &mut System {
        self.system.as_mut().expect("the hosts of this history declare manifests")
    }

    /// Stops the agent until the time `until`.
    pub fn restart_agent(&mut self, until: u64) {
        self.agent_down_until = Some(until);
        self.system().start_agent();
    }

    pub fn lose_lease(&mut self) {
        self.guests.retain(|_, guest| guest.unit.failover == Failover::Manual);
        self.nonce += 1;
        self.is_dirty = true;
    }

    pub fn next_timer(&self) -> Option<u64> {
        let guests = self.guests.values().flat_map(|guest| [guest.until, guest.recovers_at]).flatten();
        guests.chain(self.down_until).chain(self.agent_down_until).min()
    }

    pub fn advance(&mut self, now: u64) {
        self.is_dirty |= self.next_timer().is_some_and(|at| at <= now);
        self.down_until.take_if(|at| *at <= now);
        self.agent_down_until.take_if(|at| *at <= now);
        for guest in self.guests.values_mut() {
            if guest.recovers_at.take_if(|at| *at <= now).is_some() {
                guest.exits = 0;
            }
        }
        self.guests.retain(|_, guest| guest.until.is_none_or(|at| at > now) || guest.advance(now));
    }

    /// Runs one pass of the agent.
    pub fn run_agent(&mut self, state: &State, disks: &mut Disks, now: u64, mutation: Mutation) -> AgentStep {
        self.is_dirty = false;
        let node = self.id;
        let Some(member) = state.nodes().get(&self.id) else { return AgentStep::Idle };
        if state.absent().get(&node) == Some(&Absence::Away) {
            return AgentStep::Propose(Command::Rejoin { host: fixture::lan_host(node), was_in: ClusterEpoch::FIRST });
        }
        let boot = Hash::from_bytes([self.boots; 32]);
        let nonce = Nonce([self.nonce; 16]);
        let has_changed = self.gaps.is_some() && member.info.as_ref() != Some(&self.info(state));
        if let Some(report) = reconcile::report_lost_guests(node, state, boot) {
            return AgentStep::Propose(report);
        }
        if member.boot != Some(boot) || !state.is_alive(node) || has_changed {
            return AgentStep::Propose(fixture::register(node, fixture::lan_host(node), self.info(state), boot));
        }
        if member.lease.arming().is_none_or(|arming| arming.nonce != nonce) {
            self.guests.retain(|_, guest| guest.unit.failover == Failover::Manual);
            return AgentStep::Propose(Command::Arm { node, expected: member.lease.epoch, nonce, machine: None });
        }
        if let Some(system) = &mut self.system {
            if let Some(from) = system.next_offer(node, state, mutation != Mutation::ForgetsManifestNumbers) {
                return AgentStep::Offer(system.declared(), from);
            }
            system.remember_number(state);
        }

        let attempts = self.attempts.clone();
        let mut observed = Observed { armed: Some(member.lease.epoch), ..self.observe() };
        self.observe_data(state, disks, &mut observed);
        mutation.change_observation(node, state, &mut observed);
        let mut actions = reconcile::reconcile(node, state, &observed, &attempts);
        self.fail_starts(state, &mut actions);
        let directories = disks.directories_on(node);
        let has_returned = reconcile::should_report_return(node, state, &actions, &directories);
        for action in actions {
            self.perform(action, disks, now);
        }

        let checks_quorum = mutation != Mutation::RebootsWithoutQuorumCheck;
        let skips_check =
            || !checks_quorum && state.is_reboot_requested(node) && state.is_empty(node) && self.guests.is_empty();
        if reconcile::should_reboot(node, state, &[], &observed) || skips_check() {
            return AgentStep::Reboot;
        }
        // As on a real host, the report describes the units from before the actions.
        let (vms, tasks) = reconcile::report(node, state, &observed, &attempts);
        let report = reconcile::report_hold(node, state, &observed)
            .or_else(|| (!vms.is_empty()).then_some(Command::Report { node, vms, tasks }))
            .or_else(|| self.system.as_ref().and_then(|_| reconcile::report_volumes(node, state, &directories)))
            .or_else(|| has_returned.then_some(Command::ReturnNode { node }));
        report.map_or(AgentStep::Idle, AgentStep::Propose)
    }

    fn info(&self, state: &State) -> NodeInfo {
        let resources = Resources { cpus: CPUS, memory_mib: 4096, disk_mib: 4096 };
        let labels = [("rack".to_owned(), rack(self.id).to_string())].into_iter().collect();
        let mut info =
            NodeInfo { hypervisors: vec![Hypervisor::Qemu], labels, ..NodeInfo::new(resources, "x86_64-linux") };
        if self.system.is_some() {
            info.capabilities = SHARED_STORAGE.iter().chain(&NEEDS).map(|need| need.parse().unwrap()).collect();
        }
        if let Some(gaps) = &self.gaps {
            let examined = state.runners_digest();
            info.capabilities = state.needs() - &gaps.needs;
            let unavailable =
                gaps.runners.iter().filter(|runner| state.vm_of_runner(runner).is_some()).cloned().collect();
            info.runners = Some(Box::new(RunnerInventory { examined, unavailable, ..RunnerInventory::default() }));
        }
        info
    }

    /// Drops the actions for each instance that needs something which this host lacks, and records their failure.
    fn fail_starts(&mut self, state: &State, actions: &mut Vec<UnitAction>) {
        let Some(gaps) = &self.gaps else { return };
        let lacks = |unit: &VmUnit| {
            let mut needs =
                state.running_placement(&unit.instance).into_iter().flat_map(|placed| &placed.constraints.needs);
            gaps.runners.contains(&unit.runner) || needs.any(|need| gaps.needs.contains(need))
        };
        let failed = actions.iter().filter_map(|action| match &action.change {
            UnitChange::StartVm(unit, ..) if lacks(unit) => Some((unit.instance.clone(), unit.generation)),
            _ => None,
        });
        let failed: BTreeMap<_, _> = failed.collect();
        actions.retain(|action| match &action.change {
            UnitChange::StartVm(VmUnit { instance, .. }, ..) | UnitChange::StopVm(instance) => {
                !failed.contains_key(instance)
            }
            _ => true,
        });
        self.is_dirty |= failed != self.attempts.failed_generations;
        self.attempts.failures =
            failed.keys().map(|id| (id.to_string(), "the host lacks something".to_owned())).collect();
        self.attempts.failed_generations = failed;
    }

    fn perform(&mut self, action: UnitAction, disks: &mut Disks, now: u64) {
        match action.change.clone() {
            UnitChange::RecordRunner(id, runner, choice, _) => {
                let data = disks.open(&id, self.id).expect("only data has a history");
                let history = data.history.as_ref();
                assert!(history.is_none_or(|known| known.admits(&runner, choice)), "{history:?} refuses {runner}");
                data.history = Some(RunnerHistory::following(history, &runner, choice));
                self.is_dirty = true;
            }
            UnitChange::StopVm(id) if self.guests.get(&id).is_some_and(|guest| guest.stage == Stage::Exited) => {
                self.guests.remove(&id);
                self.is_dirty = true;
            }
            UnitChange::StopVm(id) => {
                if let Some(guest) = self.guests.get_mut(&id).filter(|guest| guest.stage != Stage::Stopping) {
                    guest.stage = Stage::Stopping;
                    guest.until = Some(now + STOP_MS);
                    guest.up_since = None;
                    self.performed.push(action);
                }
            }
            UnitChange::StartVm(unit, _, volumes)
                if self.guests.get(&unit.instance).is_none_or(|guest| guest.stage == Stage::Exited) =>
            {
                if let Some((volumes, data)) = volumes.zip(disks.open(&unit.instance, self.id)) {
                    data.since = Some(volumes.since);
                }
                self.guests.insert(unit.instance.clone(), RunningGuest::new(unit, now));
                self.performed.push(action);
                self.is_dirty = true;
            }
            UnitChange::UpdateVm(unit, _) => {
                let guest = self.guests.get_mut(&unit.instance).expect("only a running unit is updated");
                guest.update(unit, now);
                self.performed.push(action);
                self.is_dirty = true;
            }
            _ => {}
        }
    }

    /// Adds what the host reads from the data of the instances that are placed on it.
    fn observe_data(&self, state: &State, disks: &Disks, observed: &mut Observed) {
        for NextUse { instance, runner, .. } in reconcile::next_uses(self.id, state) {
            let Some(history) = disks.find(&instance, self.id).and_then(|data| data.history.as_ref()) else { continue };
            observed.runner_histories.insert(instance.clone(), history.clone());

            let directory = data_directory(&history.runner);
            if directory != data_directory(&runner) {
                observed.unused_directories.insert(instance, (runner, directory.to_owned()));
            }
        }
    }

    fn observe(&self) -> Observed {
        let mut observed = Observed::default();
        for (id, guest) in &self.guests {
            let phase = match guest.stage {
                Stage::Stopping => UnitPhase::Stopping,
                Stage::Backoff => UnitPhase::Starting,
                Stage::Exited => UnitPhase::Inactive,
                _ => UnitPhase::Running,
            };
            if phase == UnitPhase::Running && guest.up_since.is_none() {
                let unready = Unready {
                    why: "no response".to_owned(),
                    was_ready: guest.stage == Stage::Unready,
                    serves: None,
                    is_unreached: false,
                };
                observed.unready.insert(id.clone(), unready);
            }
            if guest.exits > 0 {
                observed.crash_loops.insert(id.clone(), CrashLoop { exits: guest.exits, backoff_seconds: 0 });
            }
            let installed = Some(guest.unit.clone());
            let restarts = guest.restarts;
            let last_exit = guest.last_exit;
            observed.vms.insert(id.clone(), ObservedVm { phase, installed, restarts, last_exit });
        }
        observed
    }
}
