//! What-if analysis: a change is applied to a copy of the state, and the real scheduler runs until it has nothing left to
//! decide. The hosts are ideal: every guest stops and becomes ready, and every copy and migration succeeds.

use std::collections::BTreeSet;

use crate::command::{Command, Entry, ManifestOrigin, NewNode, NodeInfo, Reply};
use crate::lease::freeze_decision;
use crate::manifest::Manifest;
use crate::schedule::{DrainedVolumes, drain_plan, schedule};
use crate::state::{Downtime, FailoverState, State};
use crate::types::{
    Availability, ClusterId, Hash, InstanceId, Level, NodeEpoch, NodeId, NodeName, NodeRole, Nonce, Term, Timestamp,
};

mod hosts;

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
pub struct Forecast {
    state: State,
    index: u64,
    now: Timestamp,
    /// The nodes that may have something to report.
    affected: BTreeSet<NodeId>,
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
        Self { affected: state.nodes().keys().copied().collect(), state, index: applied, now }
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
        let is_lost = |node| nodes.contains(&node) || !self.state.is_alive(node);
        let is_frozen = match freeze_decision(&self.state, is_lost) {
            Some(decision) => decision == Command::SetFailoverFrozen { is_frozen: true },
            None => matches!(self.state.failover_state(), FailoverState::Frozen { .. }),
        };
        self.execute(Command::SetFailoverFrozen { is_frozen: false });
        for &node in nodes {
            self.execute(Command::SetNodeAlive { node, alive: false });
        }
        is_frozen
    }

    /// Drains a node as `blixard node drain` does, which accepts the downtime that its plan shows.
    ///
    /// # Errors
    /// The drain would be refused.
    pub fn drain(&mut self, node: NodeId) -> Result<(), ForecastError> {
        let down =
            drain_plan(&self.state, node, DrainedVolumes::Stay).into_iter().filter(|(_, outcome)| outcome.is_down());
        let downtime = Downtime::Vms(down.map(|(id, _)| id.vm).collect());
        self.require(Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes: false })?;
        self.require(Command::AcceptDowntime { node: Some(node), downtime }).map(drop)
    }

    /// Lets a new host join.
    ///
    /// # Errors
    /// The host would be refused.
    pub fn add(&mut self, name: &NodeName, role: NodeRole, worker: NodeInfo) -> Result<(), ForecastError> {
        let (key, understands) = (Hash::of(name.as_str().as_bytes()), self.state.level().unwrap_or(Level::NEWEST));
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
        self.require(Command::RegisterNode { node, address, understands, role, worker, secrets: None, boot: key })?;
        self.require(Command::Arm { node, expected: NodeEpoch(0), nonce: Nonce([0; 16]), machine: None }).map(drop)
    }

    /// # Errors
    /// The manifest would be refused.
    pub fn apply(&mut self, manifest: Manifest) -> Result<(), ForecastError> {
        self.execute(Command::RaiseLevel { level: Level::NEWEST });
        self.require(Command::OfferManifest { manifest, from: ManifestOrigin::User(String::new()) }).map(drop)
    }

    /// Runs the scheduler and the hosts until nothing is left to do. Unreachable hosts do not return.
    ///
    /// # Errors
    /// [`ForecastError::TooLong`].
    pub fn settle(&mut self) -> Result<(), ForecastError> {
        let lost = self.state.nodes().iter().filter(|(node, _)| !self.state.is_alive(**node));
        for fence in lost.map(|(&node, member)| Command::Fence { node, epoch: member.lease.epoch }).collect::<Vec<_>>()
        {
            self.execute(fence);
        }
        let mut idle_steps = IDLE_STEPS_MS.iter();
        for _ in 0..MAX_ROUNDS.min(MAX_WORK / (self.state.instances().len() + 1)) {
            let mut is_changed = false;
            // Tasks keep their capacity, because nothing tells when they will end.
            let concerns_task = |command: &Command| {
                matches!(command, Command::PlaceTask { .. } | Command::ExpireTask { .. } | Command::RemoveTask { .. })
            };
            for decision in schedule(&self.state, self.now).into_iter().filter(|decision| !concerns_task(decision)) {
                is_changed |= self.execute(decision).refusal().is_none();
            }
            for node in std::mem::take(&mut self.affected) {
                for report in hosts::reports(&self.state, node) {
                    is_changed |= self.execute(report).refusal().is_none();
                }
            }
            if is_changed {
                idle_steps = IDLE_STEPS_MS.iter();
            } else {
                let Some(step) = idle_steps.next() else { return Ok(()) };
                self.now.0 += step;
            }
        }
        Err(ForecastError::TooLong)
    }

    /// Returns how the instances differ from those in `before`.
    pub fn changes_since(&self, before: &State) -> Vec<Change> {
        let running = |state: &State, id: &InstanceId| {
            let placement =
                state.running_placement(id).filter(|placed| state.is_alive(placed.node) && !placed.is_finished());
            placement.map(|placement| (placement.node, placement.unit.runner.clone()))
        };
        let ids: BTreeSet<_> = before.instances().keys().chain(self.state.instances().keys()).collect();
        let change = |id: &InstanceId| {
            let (was, is) = (running(before, id), running(&self.state, id));
            let is_new = self.state.is_queued(id) && !before.is_desired(id);
            let node = |running: Option<(NodeId, _)>| running.map(|(node, _)| node);
            (was != is || is_new).then(|| Change { instance: id.clone(), from: node(was), to: node(is) })
        };
        ids.into_iter().filter_map(change).collect()
    }

    fn execute(&mut self, command: Command) -> Reply {
        (self.index, self.now) = (self.index + 1, Timestamp(self.now.0 + 1));
        let entry = Entry { at: self.now, decided_in: command.is_decision().then_some(TERM), request: None, command };
        let outcome = self.state.apply(self.index, TERM, &entry);
        self.affected.extend(outcome.nodes);
        outcome.answer.reply
    }

    fn require(&mut self, command: Command) -> Result<Reply, ForecastError> {
        let reply = self.execute(command);
        match reply.refusal() {
            Some(reason) => Err(ForecastError::Refused(reason.to_string())),
            None => Ok(reply),
        }
    }
}

#[cfg(test)]
mod tests;
