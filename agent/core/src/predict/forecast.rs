//! What-if analysis: a change is applied to a copy of the state, and the real scheduler runs until it has nothing left to
//! decide. The hosts are ideal: every guest stops and becomes ready, and every copy and migration succeeds. They lack only
//! what they are known to lack.
//!
//! Every plan takes its outcome from here. Only the survival check has a faster way; see `schedule::policy::loss`.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{
    Command, ImageDigests, LogEntry, ManifestOrigin, NewNode, NodeInfo, Reply, SchedulingDecision,
};
use blixard_model::manifest::Manifest;
use blixard_model::migration::{self, Mobility};
use blixard_model::types::{
    ClusterId, Hash, InstanceId, Level, Need, NodeId, NodeName, NodeRole, Nonce, StorePath, Term, Timestamp,
};

use crate::lease::is_frozen_without;
use crate::schedule::Pass;
use crate::state::State;

mod drain_plan;
mod hosts;

pub use drain_plan::{Drain, DrainKind, DrainOutcome, DrainPlan, DrainedVolumes, PlannedDeparture, drain_plan};

const TERM: Term = Term(1);
/// The time that passes when nothing happens: enough for the default waits, for the timeouts of rollouts, and for any.
const IDLE_STEPS_MS: [u64; 3] = [61 * 1000, 10 * 60 * 1000, 24 * 60 * 60 * 1000];
/// Maximum number of instances, times the rounds of decisions and reports.
const MAX_WORK: usize = 200_000_000;
const MAX_ROUNDS: usize = 20_000;

/// Why there is no forecast.
#[derive(Debug, thiserror::Error)]
pub enum ForecastError {
    #[error("{0}")]
    Refused(String),
    #[error("the change takes too many steps to predict")]
    TooLong,
}

/// A copy of the state, and its future.
#[derive(Clone)]
pub struct Forecast {
    state: State,
    index: u64,
    now: Timestamp,
    /// The nodes that may have something to report.
    affected: BTreeSet<NodeId>,
    /// What hosts have reported about each runner. Another host would find the same.
    mobility: BTreeMap<StorePath, Mobility>,
    /// See [`Self::with_images`].
    images: ImageDigests,
    history: History,
    work_left: usize,
}

/// The decisions whose kind cannot be told from the resulting state.
#[derive(Clone, Default)]
struct History {
    migrated: BTreeSet<InstanceId>,
    preemptions: Vec<Preemption>,
}

#[derive(Clone)]
struct Preemption {
    victim: InstanceId,
    node: NodeId,
    by: InstanceId,
}

/// An instance that is somewhere else in the end, or has been restarted. A node of `None` means that it is not running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub instance: InstanceId,
    pub from: Option<NodeId>,
    pub to: Option<NodeId>,
}

impl Forecast {
    /// Starts from `state`, whose last entry is `applied`.
    pub fn new(state: State, applied: u64, now: Timestamp) -> Self {
        let placements = state.instances().values().filter_map(|instance| instance.placement.as_ref());
        let mobility = placements.filter_map(|placed| placed.mobility.map(|known| (placed.unit.runner.clone(), known)));
        Self {
            affected: state.nodes().keys().copied().collect(),
            mobility: mobility.collect(),
            state,
            index: applied,
            now,
            images: ImageDigests::new(),
            history: History::default(),
            work_left: MAX_WORK,
        }
    }

    /// Gives up after this many instances times rounds, for a caller that can do without the result.
    #[must_use]
    pub fn with_work_limit(self, limit: usize) -> Self {
        Self { work_left: limit, ..self }
    }

    /// Tells the hosts what they will find in new runners of disk images. Any other is assumed to require a restart.
    #[must_use]
    pub fn with_images(self, images: ImageDigests) -> Self {
        Self { images, ..self }
    }

    /// Starts from a new cluster of these hosts.
    ///
    /// # Errors
    /// The hosts cannot form a cluster.
    pub fn of_hosts(hosts: Vec<(NodeName, NodeRole, NodeInfo)>) -> Result<Self, ForecastError> {
        let mut forecast = Self::new(State::default(), 0, Timestamp(0));
        hosts.into_iter().try_for_each(|(name, role, info)| forecast.add(&name, role, info))?;
        Ok(forecast)
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Lets these nodes fail together. Returns whether failover would be frozen until an operator resumes it; the
    /// forecast continues as if one did.
    pub fn lose(&mut self, nodes: &BTreeSet<NodeId>) -> bool {
        let is_frozen = is_frozen_without(&self.state, |node| nodes.contains(&node));
        self.execute(Command::SetFailoverFrozen { is_frozen: false });
        for &node in nodes {
            self.execute(Command::SetNodeAlive { node, alive: false });
        }
        is_frozen
    }

    /// Issues a user's command.
    ///
    /// # Errors
    /// The command would be refused.
    pub fn request(&mut self, command: Command) -> Result<(), ForecastError> {
        self.execute(Command::RaiseLevel { level: command.since() });
        self.require(command).map(drop)
    }

    /// Lets a new host join.
    ///
    /// # Errors
    /// The host would be refused.
    pub fn add(&mut self, name: &NodeName, role: NodeRole, info: NodeInfo) -> Result<(), ForecastError> {
        let key = Hash::of(name.as_str().as_bytes());
        let understands = self.state.level().unwrap_or(Level::NEWEST);
        let address = format!("{name}.invalid:1").parse().expect("a host name is a DNS label");
        let host = NewNode { name: name.clone(), address, key, understands, role };
        let address = host.address.clone();
        self.require(match (self.state.cluster(), self.state.declared_nodes().get(name)) {
            (None, _) => Command::Bootstrap {
                cluster: ClusterId::from_bytes([0; 16]),
                ca_certificate: Vec::new(),
                sealed_ca_key: Vec::new(),
                first: host,
                listed_servers: 1,
            },
            (_, Some(declared)) => Command::AdmitDeclared { key: declared.public_key, host, was_in: None },
            _ => Command::Admit(host),
        })?;
        let (node, _) = self.state.node_named(name).expect("the host has joined");
        self.require(Command::RegisterNode { node, address, understands, role, info, secrets: None, boot: key })?;
        self.arm(node);
        Ok(())
    }

    fn arm(&mut self, node: NodeId) {
        let expected = self.state.nodes()[&node].lease.epoch;
        let nonce = Nonce(u128::from(self.index).to_be_bytes());
        self.execute(Command::Arm { node, expected, nonce, machine: None });
    }

    /// Registers a node again, after `change` has been made to its boot or its description.
    fn register(&mut self, node: NodeId, change: impl FnOnce(&mut Hash, &mut NodeInfo)) {
        let member = self.state.nodes()[&node].clone();
        let Some((mut boot, mut info)) = member.boot.zip(member.info) else { return };
        change(&mut boot, &mut info);
        self.execute(Command::RegisterNode {
            node,
            address: member.address,
            understands: self.state.level().unwrap_or(member.supported_level),
            role: member.role,
            info,
            secrets: member.secrets,
            boot,
        });
    }

    /// Applies a manifest. Returns the needs that no host has checked yet, which every host is assumed to meet.
    ///
    /// # Errors
    /// The manifest would be refused.
    pub fn apply(&mut self, manifest: Manifest) -> Result<BTreeSet<Need>, ForecastError> {
        let mut checked = self.state.needs().clone();
        // An earlier version of a VM may need a network that no host has tried to set up, because it is not declared.
        checked
            .retain(|need| !matches!(need, Need::Network(name) if !self.state.private_networks().contains_key(name)));
        self.execute(Command::RaiseLevel { level: Level::NEWEST });
        self.require(Command::OfferManifest { manifest, from: ManifestOrigin::User(String::new()) })?;
        let unchecked = self.state.needs() - &checked;
        if !unchecked.is_empty() {
            for node in self.state.alive_nodes().collect::<Vec<_>>() {
                self.register(node, |_, info| info.capabilities.extend(unchecked.iter().cloned()));
            }
        }
        self.compare_runners();
        Ok(unchecked)
    }

    /// Registers the digests of the new runners of disk images.
    fn compare_runners(&mut self) {
        for node in self.state.alive_nodes().collect::<Vec<_>>() {
            let runners = self.state.placed_on(node).filter_map(|id| self.state.uncompared_runner(id));
            let found: Vec<_> =
                runners.map(|runner| (runner.clone(), self.images.get(&runner).copied().unwrap_or_default())).collect();
            if !found.is_empty() {
                self.register(node, |_, info| info.runners.get_or_insert_default().images.extend(found));
            }
        }
    }

    /// Runs the scheduler and the hosts until nothing is left to do. Unreachable hosts do not return.
    ///
    /// # Errors
    /// [`ForecastError::TooLong`].
    pub fn settle(&mut self) -> Result<(), ForecastError> {
        self.run(&IDLE_STEPS_MS)
    }

    /// Like [`Self::settle`], and lets only the times in `waits_ms` pass while nothing happens.
    fn run(&mut self, waits_ms: &[u64]) -> Result<(), ForecastError> {
        let lost = self.state.nodes().iter().filter(|(node, _)| !self.state.is_alive(**node));
        let fences: Vec<_> = lost.map(|(&node, member)| Command::Fence { node, epoch: member.lease.epoch }).collect();
        for fence in fences {
            self.execute(fence);
        }

        let mut idle_steps = waits_ms.iter();
        for _ in 0..MAX_ROUNDS {
            self.work_left = self.work_left.checked_sub(self.state.instances().len()).ok_or(ForecastError::TooLong)?;

            let mut is_changed = self.run_pass();
            for node in std::mem::take(&mut self.affected) {
                is_changed |= self.release_floating(node);
                for report in hosts::reports(&self.state, &self.mobility, node) {
                    is_changed |= self.execute(report).refusal().is_none();
                }
            }

            if is_changed {
                idle_steps = waits_ms.iter();
            } else {
                let Some(step) = idle_steps.next() else { return Ok(()) };
                self.now.0 += step;
            }
        }
        Err(ForecastError::TooLong)
    }

    /// Reports the releases that `node` owes. Returns whether there were any.
    fn release_floating(&mut self, node: NodeId) -> bool {
        let owed = self.state.floating_on(node).filter(|(_, holder)| holder.is_releasing && self.state.is_alive(node));
        let owed: Vec<_> = owed.collect();
        for (address, holder) in &owed {
            self.register(node, |_, info| {
                let report = info.services.get_or_insert_default();
                report.held.remove(address);
                report.released.insert(holder.attempt);
            });
        }
        !owed.is_empty()
    }

    /// Runs one pass of the scheduler, as the leader does. Returns whether it has changed anything.
    fn run_pass(&mut self) -> bool {
        // Tasks keep their capacity, because nothing tells when they will end.
        let concerns_task = |command: &Command| {
            matches!(command, Command::PlaceTask { .. } | Command::ExpireTask { .. } | Command::RemoveTask { .. })
        };
        let mut pass = Pass::at(self.now);
        let mut is_changed = false;
        while !pass.may_restart() {
            pass.set_clock(self.now.into());
            for decision in pass.decide(&self.state, usize::MAX).into_iter().filter(|one| !concerns_task(one)) {
                is_changed |= self.execute(decision).refusal().is_none();
            }
        }
        is_changed
    }

    /// Returns how the instances differ from those in `before`.
    pub fn changes_since(&self, before: &State) -> Vec<Change> {
        let ids: BTreeSet<_> = before.instances().keys().chain(self.state.instances().keys()).collect();

        let mut changes = Vec::new();
        for id in ids {
            let old = node_and_runner(before, id);
            let new = node_and_runner(&self.state, id);

            // An instance that was moving or is new may run in neither state. Its lack of a node is still a change.
            let was_moving =
                before.instances().get(id).is_some_and(|one| one.placement.is_some() && one.next_node().is_some());
            let is_stranded = self.state.is_queued(id) && (was_moving || !before.is_desired(id));

            if old != new || is_stranded {
                let from = old.map(|(node, _)| node);
                let to = new.map(|(node, _)| node);
                changes.push(Change { instance: id.clone(), from, to });
            }
        }
        changes
    }

    fn execute(&mut self, command: Command) -> Reply {
        self.index += 1;
        self.now = Timestamp(self.now.0 + 1);
        let entry =
            LogEntry { at: self.now, decided_in: command.is_decision().then_some(TERM), request: None, command };
        let outcome = self.state.apply(self.index, TERM, &entry);
        self.affected.extend(outcome.nodes);
        if outcome.answer.reply.refusal().is_none() {
            self.record(entry.command);
        }
        outcome.answer.reply
    }

    fn record(&mut self, command: Command) {
        match command {
            Command::DecideMigration { instance, decision: migration::MigrationDecision::Start { .. } } => {
                self.history.migrated.insert(instance);
            }
            Command::DecideScheduling { instance, decision: SchedulingDecision::Preempt { by, .. } } => {
                let node = self.state.instances()[&instance].placement.as_ref().map(|placement| placement.node);
                self.history.preemptions.extend(node.map(|node| Preemption { victim: instance, node, by }));
            }
            _ => {}
        }
    }

    /// Returns the instance for which `id` was stopped, if it was preempted.
    pub fn preemptor_of(&self, id: &InstanceId) -> Option<&InstanceId> {
        self.history.preemptions.iter().find(|preemption| preemption.victim == *id).map(|preemption| &preemption.by)
    }

    fn require(&mut self, command: Command) -> Result<Reply, ForecastError> {
        let reply = self.execute(command);
        match reply.refusal() {
            Some(reason) => Err(ForecastError::Refused(reason.to_string())),
            None => Ok(reply),
        }
    }
}

/// Returns the node and the runner of an instance that is running.
fn node_and_runner<'a>(state: &'a State, id: &InstanceId) -> Option<(NodeId, &'a StorePath)> {
    let placement = state.observed_placement(id).filter(|placed| !placed.is_finished())?;
    Some((placement.node, &placement.unit.runner))
}

#[cfg(test)]
mod tests;
