//! The cluster: a log whose entries commit after a delay, a leader, and the hosts.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::LazyLock;

use blixard_core::schedule::maintenance::admission::InFlight;
use blixard_core::schedule::schedule;
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, Term, Timestamp};
use blixard_testkit::fixture::{self, SEALED_KEY};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::History;

use super::host::{Host, Part};
use super::invariants::{Checker, Invariant};
use super::migration::Migrations;
use super::mutations::Mutation;
use super::network::Network;

/// The instance whose volumes are copied.
pub static DB: LazyLock<InstanceId> = LazyLock::new(|| "db-0".parse().unwrap());

const TERM: Term = Term(1);
const EPOCH_MS: u64 = 1_000_000_000_000;
const ROUND_MS: u64 = 500;
/// The number of rounds after which the leader looks at an unchanged state again.
const POLL_ROUNDS: u64 = 8;

pub struct World {
    pub state: State,
    pub hosts: Vec<Host>,
    pub network: Network,
    /// The operator's declaration of the VM.
    pub spec: VmSpec,
    pub checker: Checker,
    pub mutation: Mutation,
    pub migrations: Migrations,
    pub random: Random,
    /// The time, in rounds. In one round, each actor may take one step.
    pub round: u64,
    /// The chance in percent that an actor sits out a round. At 0, nothing fails by itself either.
    pub slowness: u64,
    /// Whether a stop waits for the guest's writes, as a clean shutdown does.
    pub stops_gracefully: bool,
    pub trace: Option<String>,
    /// Reports on copies and migrations that are on their way to the leader.
    pub reports: Vec<Command>,
    pub log: VecDeque<Command>,
    pub applied: u64,
    /// The round until which the servers have no quorum.
    pub stalled_until: u64,
    /// The round of the last entry.
    pub last_change: u64,
    /// An earlier state and its log index, from which the cluster can be restored.
    pub backup: Option<(State, u64)>,
    /// The last number given to a process or a write.
    serial: u32,
    is_dirty: bool,
}

pub fn index_of(node: NodeId) -> usize {
    usize::try_from(node.0 - 1).unwrap()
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
    /// Returns a cluster of hosts with these numbers of CPUs, which are admitted and have yet to register.
    pub fn new(cpus: &[u32], spec: VmSpec, random: Random) -> Self {
        let mut world = Self {
            state: State::default(),
            hosts: (1..).zip(cpus).map(|(id, cpus)| Host::new(NodeId(id), *cpus)).collect(),
            network: Network::default(),
            spec,
            checker: Checker::default(),
            mutation: Mutation::None,
            migrations: Migrations::default(),
            random,
            round: 0,
            slowness: 0,
            stops_gracefully: false,
            trace: None,
            reports: Vec::new(),
            log: VecDeque::new(),
            applied: 0,
            stalled_until: 0,
            last_change: 0,
            backup: None,
            serial: 0,
            is_dirty: true,
        };
        world.log.extend(fixture::found(world.hosts.iter().map(|host| fixture::lan_host(host.id)), 3, &SEALED_KEY));
        world.commit_all();
        world
    }

    pub fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            writeln!(trace, "{:>5} {}", self.round, text()).unwrap();
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(EPOCH_MS + self.round * ROUND_MS)
    }

    pub fn next_serial(&mut self) -> u32 {
        self.serial += 1;
        self.serial
    }

    /// Returns true with this chance, but only while faults are being injected.
    pub fn fails(&mut self, percent: u64) -> bool {
        self.slowness > 0 && self.random.percent(percent)
    }

    pub fn fail(&mut self, host: usize, part: Part, rounds: u64) {
        self.note(|| format!("node{} loses {part:?} for {rounds} rounds", host + 1));
        let host = &mut self.hosts[host];
        match part {
            Part::Power => host.lose_power(&mut self.random),
            Part::Relay => host.relay = super::host::Relay::default(),
            _ => {}
        }
        host.faults.push((part, self.round.saturating_add(rounds)));
        if part == Part::Power {
            self.survey_disks();
        }
    }

    /// Lets each actor take a step, in a rotating order.
    pub fn run_round(&mut self) {
        self.round += 1;
        let now = self.round;
        for host in 0..self.hosts.len() {
            let was_suspended = self.hosts[host].is_suspended();
            self.hosts[host].faults.retain(|(_, until)| *until > now);
            if was_suspended && !self.hosts[host].is_suspended() {
                self.end_suspension(host);
            }
        }
        let actors = self.hosts.len() * 3 + 3;
        let first = self.random.index(actors);
        for actor in (first..actors).chain(0..first) {
            if self.random.percent(self.slowness) {
                continue;
            }
            let host = actor / 3;
            match (self.hosts.get(host).map(|host| host.has(Part::Power)), actor % 3) {
                (Some(false), _) => continue,
                (Some(true), 0) => self.run_agent(host),
                (Some(true), 1) => self.run_relay(host),
                (Some(true), _) => self.run_process(host),
                (None, _) if now < self.stalled_until => continue,
                (None, 0) => self.lead(),
                (None, 1) => self.deliver_report(),
                (None, _) => (0..3).for_each(|_| self.commit()),
            }
            self.check_survival();
            self.check_data();
            self.check_boot();
        }
    }

    /// Appends any one of the delayed reports, and sometimes keeps a duplicate.
    fn deliver_report(&mut self) {
        if self.reports.is_empty() || (self.reports.len() < 4 && self.fails(40)) {
            return;
        }
        let index = if self.slowness > 0 { self.random.index(self.reports.len()) } else { 0 };
        let report = if self.fails(30) { self.reports[index].clone() } else { self.reports.remove(index) };
        self.log.push_back(report);
    }

    pub fn commit_all(&mut self) {
        while !self.log.is_empty() {
            self.commit();
        }
    }

    fn commit(&mut self) {
        let Some(command) = self.log.pop_front() else { return };
        let command = self.mutation.change_command(&self.state, command);
        let command = self.migrations.mutation.change_command(&self.state, command);
        let entry = fixture::entry(command, TERM, self.now());
        let before = self.copy_locations();
        let phase = self.migration_phase();
        self.applied += 1;
        let outcome = self.state.apply(self.applied, TERM, &entry);
        let refusal = outcome.answer.reply.refusal();
        let index = self.applied;
        self.note(|| {
            let command = match &entry.command {
                Command::PutVm { name, spec, .. } => format!("PutVm {name} {:?} {:?}", spec.volumes, spec.runners),
                Command::RegisterNode { node, .. } => format!("RegisterNode {node}"),
                command => format!("{command:?}"),
            };
            format!("#{index} {command}{}", refusal.map_or_default(|why| format!(": refused: {why}")))
        });
        self.check_entry(&entry.command, before);
        if outcome.answer.reply.refusal().is_none() {
            self.record_entry(&entry.command, phase);
        }
        let sender = entry.command.required_sender();
        for host in self.hosts.iter_mut().filter(|host| host.view.is_some()) {
            if outcome.nodes.contains(&host.id) || sender == Some(host.id) {
                host.assignments.push_back(self.state.assignment(host.id, self.applied));
            }
        }
        self.is_dirty = true;
        self.last_change = self.round;
    }

    /// Appends the leader's decisions, once its earlier ones are applied.
    fn lead(&mut self) {
        if self.log.iter().any(Command::is_decision) {
            return;
        }
        (0..self.hosts.len()).for_each(|host| self.detect_failure(host));
        if !std::mem::take(&mut self.is_dirty) && !self.round.is_multiple_of(POLL_ROUNDS) {
            return;
        }
        let mut in_flight = InFlight::default();
        self.log.iter().for_each(|command| in_flight.record(0, command));
        let mut decisions = schedule(&self.state, self.now());
        decisions.retain(|decision| !in_flight.delays(decision));
        self.check_decisions(&decisions);
        decisions.extend(self.state.removable_nodes().map(|node| Command::ForgetNode { node }));
        self.log.extend(decisions);
    }

    fn detect_failure(&mut self, host: usize) {
        let node = self.hosts[host].id;
        let Some(lease) = self.state.nodes().get(&node).map(|member| member.lease) else { return };
        if self.hosts[host].reaches_cluster() || self.fails(60) {
            return;
        }
        if self.state.is_alive(node) {
            self.log.push_back(Command::SetNodeAlive { node, alive: false });
        } else if lease.live_arming().is_some() && !self.fails(50) {
            self.hosts[host].lose_lease();
            self.log.push_back(Command::Fence { node, epoch: lease.epoch });
        }
    }

    pub fn require(&mut self, holds: bool, invariant: Invariant, what: impl FnOnce(&Self) -> String) {
        if !holds {
            self.violate(invariant, what);
        }
    }

    /// Records a violation, if it is the first.
    pub fn violate(&mut self, invariant: Invariant, what: impl FnOnce(&Self) -> String) {
        if self.checker.violation.is_none() {
            self.checker.violation = Some((invariant, what(self)));
        }
    }
}
