//! The cluster: a log whose entries commit after a delay, a leader, and the hosts.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;

use blixard_core::predict::forecast::Forecast;
use blixard_core::schedule::maintenance::admission::{InFlight, check_request};
use blixard_core::schedule::maintenance::reboots;
use blixard_core::schedule::{self, ClockMonitor, LeaderClock, Pass};
use blixard_core::state::{RolloutPhase, State};
use blixard_model::command::{Command, LogEntry, ManifestReply, Reply};
use blixard_model::manifest::{AdoptionPolicy, Manifest, SchedulingPolicy};
use blixard_model::types::{Hash, NodeId, Term, Timestamp};
use blixard_testkit::fixture::{self, SEALED_KEY};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::History;

use super::data::Disks;
use super::holds::UpdateStops;
use super::host::{AgentStep, Host};
use super::intent::{Intent, ManifestEvent};
use super::invariants::{Checker, Invariant, Knowledge};
use super::mutations::Mutation;
use super::releases::Declaration;
use super::restores::Backup;
use super::systems::System;

/// The time from a host's failure until it counts as unreachable, and until its lease has certainly expired.
const UNREACHABLE_MS: u64 = 3_000;
const FENCE_MS: u64 = 16_000;
/// The leader's wall clock at the start, far enough from 0 for any jump back.
const EPOCH_MS: u64 = 1_000_000_000_000;
/// A real leader looks every second. Here the interval grows while nothing happens.
const MIN_POLL_MS: u64 = 7_000;

/// An entry that is appended and not yet applied.
#[derive(Clone)]
pub struct Appended {
    pub entry: LogEntry,
    /// What the cluster could know when the entry was appended.
    pub knowledge: Knowledge,
    /// The declarations that are current after the entry, if it is about a manifest and has been applied.
    pub declared: Option<[Declaration; 2]>,
    /// The host whose agent waits for the entry.
    sender: Option<NodeId>,
    /// See [`ManifestEvent::is_repeated`].
    is_repeated: bool,
}

/// A manifest that someone has built.
#[derive(Clone)]
pub struct BuiltManifest {
    hash: Hash,
    manifest: Arc<Manifest>,
    pub declared: [Declaration; 2],
}

/// The state of a leader that lasts for one term.
#[derive(Clone, Default)]
struct Leader {
    monitor: ClockMonitor,
    in_flight: InFlight,
    /// The scheduler's last pass.
    pass: Option<Pass>,
    /// Whether anything has changed since that pass began.
    is_dirty: bool,
    /// The index of the last decision, or of the last entry of an earlier term.
    awaited: u64,
    /// The index of the last entry of an earlier term.
    inherited: u64,
    is_idle: bool,
}

#[derive(Clone)]
pub struct World {
    pub state: State,
    pub hosts: Vec<Host>,
    pub declared: [Declaration; 2],
    pub policy: SchedulingPolicy,
    pub adopt: AdoptionPolicy,
    pub manifests: Vec<BuiltManifest>,
    /// The number of releases that the history has built.
    pub builds: usize,
    pub disks: Disks,
    pub backups: Vec<Arc<Backup>>,
    pub intent: Intent,
    pub update_stops: UpdateStops,
    pub checker: Checker,
    pub mutation: Mutation,
    /// True time, which is also every host's monotonic clock.
    pub now: u64,
    /// The leader's wall clock at true time 0.
    pub wall_offset: u64,
    /// The highest value that `wall_offset` has had.
    pub max_wall_offset: u64,
    pub trace: Option<String>,
    /// The work of one slice of the scheduler. Entries commit between slices.
    pub slice_budget: usize,
    log: VecDeque<Appended>,
    pub applied: u64,
    term: Term,
    leader: Leader,
    had_quorum: bool,
    /// When each host went down.
    down_since: Vec<u64>,
    last_change: u64,
}

impl History for World {
    type Invariant = Invariant;

    fn violation(&self) -> Option<&(Invariant, String)> {
        self.checker.violation.as_ref()
    }

    fn trace(&self) -> Option<&str> {
        self.trace.as_deref()
    }
}

impl World {
    /// Returns a cluster whose hosts are admitted and have yet to register.
    pub fn new(hosts: u64, declared: [Declaration; 2]) -> Self {
        let mut world = Self {
            state: State::default(),
            hosts: (1..=hosts).map(|id| Host::new(NodeId(id))).collect(),
            declared,
            policy: SchedulingPolicy::default(),
            adopt: AdoptionPolicy::default(),
            manifests: Vec::new(),
            builds: 0,
            disks: Disks::new(declared.map(|vm| vm.storage)),
            backups: Vec::new(),
            intent: Intent::default(),
            update_stops: UpdateStops::default(),
            checker: Checker::new(declared),
            mutation: Mutation::None,
            now: 0,
            wall_offset: EPOCH_MS,
            max_wall_offset: EPOCH_MS,
            trace: None,
            slice_budget: usize::MAX,
            log: VecDeque::new(),
            applied: 0,
            term: Term(1),
            leader: Leader::default(),
            had_quorum: true,
            down_since: (0..hosts).map(|_| 0).collect(),
            last_change: 0,
        };
        for command in fixture::found((1..=hosts).map(NodeId).map(fixture::lan_host), 3, &SEALED_KEY) {
            world.append(command);
        }
        while !world.log.is_empty() {
            world.commit();
        }
        world
    }

    pub fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            writeln!(trace, "{:>9} {}", self.now, text()).unwrap();
        }
    }

    pub fn has_quorum(&self) -> bool {
        self.hosts[..3].iter().filter(|host| host.is_up()).count() >= 2
    }

    pub fn clock(&mut self) -> LeaderClock {
        let wall = Timestamp(self.wall_offset + self.now);
        if self.mutation == Mutation::TrustsWallClock { wall.into() } else { self.leader.monitor.read(wall, self.now) }
    }

    /// Returns a forecast that starts from the applied entries.
    pub fn forecast(&self) -> Forecast {
        Forecast::new(self.state.clone(), self.applied, Timestamp(self.wall_offset + self.now))
    }

    /// Remembers that `manifest` has the operator's current declarations, and returns its hash.
    pub fn catalogue(&mut self, manifest: &Manifest) -> Hash {
        let hash = manifest.hash();
        self.manifests.push(BuiltManifest { hash, manifest: manifest.clone().into(), declared: self.declared });
        hash
    }

    fn built(&self, hash: Hash) -> &BuiltManifest {
        self.manifests.iter().rfind(|built| built.hash == hash).expect("every manifest is catalogued")
    }

    pub fn append(&mut self, command: Command) {
        let index = self.applied + self.log.len() as u64 + 1;
        if self.mutation != Mutation::IgnoresUnappliedEntries {
            self.leader.in_flight.record(index, &command);
        }
        if command.is_decision() || matches!(command, Command::HaltReboots { why: Some(_) }) {
            self.leader.awaited = index;
        }
        let knowledge = self.checker.knowledge(&self.state, &self.hosts, &command, self.now);
        let entry = fixture::entry(command, self.term, Timestamp(self.wall_offset + self.now));
        self.log.push_back(Appended { entry, knowledge, declared: None, sender: None, is_repeated: false });
    }

    /// Appends a command of a host's agent, which then waits for it.
    fn propose(&mut self, host: usize, command: Command) {
        self.check_hold_report(&command);
        self.append(command);

        let host = &mut self.hosts[host];
        host.is_waiting = true;
        let appended = self.log.back_mut().expect("the command was just appended");
        appended.sender = Some(host.id);
        appended.is_repeated = host.system.as_ref().is_some_and(System::has_seen_applied);
    }

    /// Submits a move or a restart, which the leader checks first.
    pub fn request(&mut self, command: Command) {
        while self.applied < self.leader.inherited || self.leader.in_flight.delays(&command) {
            self.commit();
        }
        let clock = self.clock();
        if self.mutation == Mutation::SkipsRequestCheck || check_request(&self.state, &command, clock).is_ok() {
            self.append(command);
        } else {
            self.checker.counts.refused += 1;
        }
    }

    pub fn commit(&mut self) {
        let mut appended = self.log.pop_front().expect("the log has an unapplied entry");
        self.applied += 1;
        let before = Checker::before(&self.state, &appended.entry.command);
        let phase = self.controlled_phase(&appended.entry.command);
        let entry = self.mutation.change_entry(&self.state, &appended.entry);
        let outcome = self.state.apply(self.applied, entry.decided_in.unwrap_or(self.term), &entry);
        self.leader.in_flight.settle(self.applied);
        let refusal = outcome.answer.reply.refusal();
        match (&outcome.answer.reply, &refusal) {
            (Reply::Manifest { result, hash }, _) => self.follow_manifest(&mut appended, *result, *hash),
            (_, Some(why)) => self.note(|| format!("{:?}: refused: {why}", appended.entry.command)),
            _ => self.note(|| format!("{:?}", appended.entry.command)),
        }
        if refusal.is_none() {
            if let Command::ControlRollout { vm, back } = &appended.entry.command {
                self.intent.follow_control(&self.state, vm, *back, phase);
            }
            self.checker.after(&self.state, &appended, before, self.now);
            self.check_entry_for_holds(&appended.entry.command);
        }
        let sender = appended.sender;
        // Any change of a node can change the quorum that a host needs for its reboot.
        let concerns_all = self.state.rolling_reboot().is_some();
        for host in &mut self.hosts {
            host.is_dirty |= concerns_all || sender == Some(host.id) || outcome.nodes.contains(&host.id);
            host.is_waiting &= sender != Some(host.id);
        }
        self.leader.is_idle = false;
        self.leader.is_dirty = true;
        self.last_change = self.now;
    }

    /// Returns the phase of the rollout that `command` starts or reverses.
    fn controlled_phase(&self, command: &Command) -> Option<RolloutPhase> {
        let Command::ControlRollout { vm, .. } = command else { return None };
        self.state.rollout(vm).map(|rollout| rollout.phase)
    }

    /// Passes the reply to a command about the manifest `hash` to the checks and to the offering host.
    fn follow_manifest(&mut self, appended: &mut Appended, result: ManifestReply, hash: Hash) {
        let command = &appended.entry.command;
        let declared = self.built(hash).declared;
        self.note(|| match command {
            Command::OfferManifest { from, .. } => format!("{from:?}: {result:?} {} {declared:?}", hash.short()),
            _ => format!("{command:?}: {result:?} {} {declared:?}", hash.short()),
        });
        self.intent.follow_manifest(&ManifestEvent {
            command,
            hash,
            result,
            is_repeated: appended.is_repeated,
            hosts: self.hosts.len(),
            has_absent_hosts: !self.state.absent().is_empty(),
            declared,
            replaced: self.checker.declared,
        });

        if result == ManifestReply::Held {
            self.checker.counts.pending_manifests += 1;
        } else {
            appended.declared = Some(declared);
        }
        if let Some(host) = self.hosts.iter_mut().find(|host| Some(host.id) == appended.sender) {
            host.system().receive_reply(result, self.applied);
        }
    }

    /// Elects another leader. Of the unapplied entries, only the first `kept` survive.
    pub fn change_leader(&mut self, kept: usize) {
        self.note(|| "another leader".to_owned());
        self.log.truncate(kept);
        let inherited = self.applied + self.log.len() as u64;
        self.leader = Leader { awaited: inherited, inherited, ..Leader::default() };
        self.term = Term(self.term.0 + 1);
        self.last_change = self.now;
        for host in &mut self.hosts {
            host.is_waiting = self.log.iter().any(|appended| appended.sender == Some(host.id));
            host.is_dirty = true;
        }
    }

    pub fn jump_clock(&mut self, by_ms: i64) {
        self.note(|| format!("the clock jumps by {by_ms} ms"));
        self.wall_offset = self.wall_offset.checked_add_signed(by_ms).unwrap();
        self.max_wall_offset = self.max_wall_offset.max(self.wall_offset);
        self.leader.is_idle = false;
        self.last_change = self.now;
        self.checker.forget_probations();
    }

    pub fn power_off(&mut self, host: usize, for_ms: u64) {
        self.note(|| format!("node{} is down for {for_ms} ms", host + 1));
        if self.hosts[host].is_up() {
            self.down_since[host] = self.now;
        }
        self.hosts[host].power_off(self.now + for_ms);
        if self.had_quorum && !self.has_quorum() {
            self.had_quorum = false;
            self.change_leader(0);
            self.hosts.iter_mut().for_each(Host::lose_lease);
        }
    }

    /// Performs one action that takes no time. Returns false if there is none.
    pub fn act(&mut self, random: &mut Random) -> bool {
        if !self.has_quorum() {
            return false;
        }
        let hosts = self.hosts.len();
        let first = random.index(hosts + 2);
        let is_enabled = |actor: &usize| match self.hosts.get(*actor) {
            Some(host) => host.can_act(),
            None if *actor == hosts => !self.log.is_empty(),
            None => !self.leader.is_idle && self.applied >= self.leader.awaited,
        };
        match (first..hosts + 2).chain(0..first).find(is_enabled) {
            Some(host) if host < hosts => self.run_agent(host, random),
            Some(actor) if actor == hosts => self.commit(),
            Some(_) => self.lead(),
            None => return false,
        }
        true
    }

    fn run_agent(&mut self, host: usize, random: &mut Random) {
        let step = self.hosts[host].run_agent(&self.state, &mut self.disks, self.now, self.mutation);
        self.check_guest_changes(host);
        match step {
            AgentStep::Idle => {}
            AgentStep::Propose(command) => self.propose(host, command),
            AgentStep::Offer(hash, from) => {
                let manifest = Manifest::clone(&self.built(hash).manifest);
                self.propose(host, Command::OfferManifest { manifest, from });
            }
            AgentStep::Reboot => {
                self.checker.check_reboot(&self.state, self.hosts[host].id);
                // Some hosts take so long that the rolling reboot halts.
                self.power_off(host, if random.percent(10) { 3_000_000 } else { 20_000 });
            }
        }
        self.checker.check_runners(&self.hosts);
        self.check_start_order();
    }

    fn lead(&mut self) {
        self.leader.is_idle = true;
        let clock = self.clock();
        let mut decisions: Vec<_> = (0..self.hosts.len()).filter_map(|host| self.detect_failure(host)).collect();
        if decisions.is_empty() {
            let leader = self.hosts.iter().find(|host| host.is_up()).expect("there is a quorum").id;
            decisions.extend(reboots::next(&self.state, leader, |_| true, clock));
        }
        if decisions.is_empty() {
            decisions = self.schedule(clock);
        }
        decisions.retain(|decision| !self.leader.in_flight.delays(decision));
        for decision in decisions {
            self.append(decision);
        }
    }

    /// Returns the decisions of the scheduler's next slices, up to the first that has any.
    fn schedule(&mut self, clock: LeaderClock) -> Vec<Command> {
        let mut pass = self.leader.pass.take().unwrap_or_else(Pass::finished);
        if pass.is_finished() || (pass.may_restart() && self.leader.is_dirty) {
            self.leader.is_dirty = false;
            pass.restart(clock);
            pass.set_jobs(Vec::new());
        }
        pass.set_clock(clock);
        let mut decisions = Vec::new();
        while decisions.is_empty() && !pass.is_finished() {
            decisions = pass.decide(&self.state, self.slice_budget);
        }
        self.mutation.change_decisions(&self.state, &mut decisions);
        self.check_evictions(&decisions);
        self.check_decisions(&decisions);
        for decision in &decisions {
            self.check_rollout_decision(decision);
        }
        self.leader.is_idle = pass.is_finished() && !self.leader.is_dirty;
        self.leader.pass = Some(pass);
        if self.leader.is_idle && decisions.is_empty() && self.log.is_empty() {
            self.checker.check_probations(&self.state);
        }
        decisions
    }

    fn detect_failure(&self, host: usize) -> Option<Command> {
        if self.hosts[host].is_up() {
            return None;
        }

        let node = self.hosts[host].id;
        let lease = self.state.nodes().get(&node)?.lease;
        match self.now - self.down_since[host] {
            UNREACHABLE_MS.. if self.state.is_alive(node) => Some(Command::SetNodeAlive { node, alive: false }),
            FENCE_MS.. => lease.live_arming().map(|_| Command::Fence { node, epoch: lease.epoch }),
            _ => None,
        }
    }

    /// Returns the time of the next timer of a host, a guest or the failure detector.
    pub fn next_timer(&self) -> Option<u64> {
        let down = self.hosts.iter().zip(&self.down_since).filter(|(host, _)| !host.is_up());
        let detections = down.flat_map(|(_, since)| [since + UNREACHABLE_MS, since + FENCE_MS]);
        self.hosts.iter().filter_map(Host::next_timer).chain(detections.filter(|at| *at > self.now)).min()
    }

    /// Returns the time of the leader's next periodic pass, if it may have anything to decide.
    pub fn next_poll(&mut self) -> Option<u64> {
        let clock = self.clock();
        let polls = schedule::depends_on_time(&self.state, clock)
            || self.state.rolling_reboot().is_some()
            || self.leader.pass.as_ref().is_some_and(Pass::has_postponed_move);
        (polls && self.mutation != Mutation::HasNoTimers).then(|| self.now + MIN_POLL_MS.max(2 * self.idle_ms()))
    }

    /// Returns the time since the last entry, election or jump of the clock.
    pub fn idle_ms(&self) -> u64 {
        self.now - self.last_change
    }

    pub fn advance_to(&mut self, at: u64) {
        self.now = at;
        self.hosts.iter_mut().for_each(|host| host.advance(at));
        if !self.had_quorum && self.has_quorum() {
            self.had_quorum = true;
            self.change_leader(0);
            self.down_since.fill(at);
        }
        self.leader.is_idle = false;
    }
}
