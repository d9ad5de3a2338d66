//! The plan of a drain, a rolling reboot or the removal of a host: what happens to each instance in a [`Forecast`].
//!
//! The scheduler stops an instance that has no other host only if the operator has accepted its downtime. The forecast
//! therefore accepts the downtime of whatever holds the drain up. That changes the order of the evictions, so it then
//! starts again with all of it accepted, as the real operation will.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{Command, Downtime};
use blixard_model::manifest::LiveMode;
use blixard_model::migration::BlockedReason;
use blixard_model::types::{Availability, Hash, InstanceId, NodeId, VmName};

use super::{Forecast, ForecastError, History, IDLE_STEPS_MS, Preemption};
use crate::schedule::maintenance::migrations::{blocked_reason, live_mode, target_blocked_reason};
use crate::schedule::{DisruptionBudgets, DrainWait, DrainWaits, Shortfall, awaited_vm, eviction_beyond_budget};
use crate::state::{Placement, State};

/// An operation that empties nodes.
#[derive(Clone, Debug)]
pub struct Drain {
    pub kind: DrainKind,
    pub volumes: DrainedVolumes,
    pub live: LiveMode,
}

#[derive(Clone, Debug)]
pub enum DrainKind {
    Drain(NodeId),
    /// A rolling reboot of these nodes, in this order.
    Reboot(Vec<NodeId>),
    Remove(NodeId),
    /// An operator confirms that the node is dead, or removes it as dead.
    ConfirmDead(NodeId),
}

/// What a drain does with volumes that have no standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DrainedVolumes {
    /// They stay, unless their VM has `moveOnDrain`.
    Stay,
    Move,
    Abandon,
}

impl Drain {
    /// Returns the drain of one node, without options.
    pub const fn of(node: NodeId) -> Self {
        Self { kind: DrainKind::Drain(node), volumes: DrainedVolumes::Stay, live: LiveMode::Auto }
    }
}

pub struct DrainPlan {
    /// By drained node, and then by instance.
    pub departures: Vec<PlannedDeparture>,
    /// The VMs whose downtime the operator must accept for the operation to go as planned.
    pub down: BTreeSet<VmName>,
    /// The last hosts of a rolling reboot that takes too long to predict.
    pub unplanned: Vec<NodeId>,
    /// The cluster after the operation.
    pub future: Forecast,
}

/// An instance that has to leave its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedDeparture {
    pub instance: InstanceId,
    /// The node whose drain causes the departure. It differs from `from` for the victim of a preemption.
    pub drained: NodeId,
    pub from: NodeId,
    pub outcome: DrainOutcome,
    pub preempted_by: Option<InstanceId>,
    /// Why the instance does not migrate live, although its mode allows that.
    pub not_live: Option<BlockedReason>,
    /// Why the disruption budget does not allow the stop yet. The outcome is what happens once it does.
    pub shortfall: Option<Shortfall>,
}

impl PlannedDeparture {
    fn new(instance: InstanceId, drained: NodeId, from: NodeId, outcome: DrainOutcome) -> Self {
        Self { instance, drained, from, outcome, preempted_by: None, not_live: None, shortfall: None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DrainOutcome {
    Migrates(NodeId),
    /// The instance restarts on this node.
    Moves(NodeId),
    /// The instance restarts on this node with empty volumes.
    MovesWithoutVolumes(NodeId),
    /// The instance restarts on this node once its volumes have been copied there.
    MovesWithVolumes(NodeId),
    /// The instance stops without a node, and starts on this one after it has preempted others.
    DownUntilPreempting(NodeId),
    /// The instance moves to this node, and waits there for a VM of its `after` list.
    DownUntilStartOrder(NodeId),
    /// The instance stays down until the node returns, because its volumes are there.
    DownWithVolumes,
    /// The instance stays down until the node returns, because it is pinned there.
    DownPinned,
    /// The instance stays down until some node can run it.
    DownNoHost,
    /// The instance stops, because its VM runs on every other eligible node already.
    Stops,
    /// The instance keeps running, and the drain does not finish.
    Stays(DrainWait),
}

impl DrainOutcome {
    pub const fn is_down(&self) -> bool {
        matches!(
            self,
            Self::DownUntilPreempting(_)
                | Self::DownUntilStartOrder(_)
                | Self::DownWithVolumes
                | Self::DownPinned
                | Self::DownNoHost
        )
    }

    /// Returns the node on which the instance runs afterwards, if that is another one.
    pub const fn target(&self) -> Option<NodeId> {
        match *self {
            Self::Migrates(node)
            | Self::Moves(node)
            | Self::MovesWithoutVolumes(node)
            | Self::MovesWithVolumes(node)
            | Self::DownUntilStartOrder(node)
            | Self::DownUntilPreempting(node) => Some(node),
            _ => None,
        }
    }
}

impl DrainPlan {
    pub fn downtime(&self) -> Downtime {
        downtime(&self.down)
    }
}

fn downtime(vms: &BTreeSet<VmName>) -> Downtime {
    if vms.is_empty() { Downtime::None } else { Downtime::Vms(vms.clone()) }
}

/// Returns what `drain` does to the cluster in `start`. An unreachable node is assumed to return for its drain, after its
/// failover.
///
/// # Errors
/// The operation would be refused, or takes too long to predict.
pub fn drain_plan(start: &Forecast, drain: &Drain) -> Result<DrainPlan, ForecastError> {
    let mut down = BTreeSet::new();
    loop {
        let mut run =
            Run { drain, future: start.clone(), down: down.clone(), departures: Vec::new(), unplanned: Vec::new() };
        run.perform()?;
        if run.down == down || matches!(drain.kind, DrainKind::ConfirmDead(_)) {
            let Run { departures, down, unplanned, future, .. } = run;
            return Ok(DrainPlan { departures, down, unplanned, future });
        }
        down = run.down;
    }
}

/// One forecast of the whole operation.
struct Run<'a> {
    drain: &'a Drain,
    future: Forecast,
    down: BTreeSet<VmName>,
    departures: Vec<PlannedDeparture>,
    unplanned: Vec<NodeId>,
}

/// An instance before the drain of its node.
struct Before {
    placement: Placement,
    has_volumes: bool,
    /// The standby, if its copy is current.
    copy: Option<NodeId>,
    not_live: Option<BlockedReason>,
}

impl Run<'_> {
    fn perform(&mut self) -> Result<(), ForecastError> {
        let abandon_volumes = self.drain.volumes == DrainedVolumes::Abandon;
        match self.drain.kind {
            DrainKind::Drain(node) => self
                .empty(node, Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes }),
            DrainKind::Remove(node) => self.empty(node, Command::RemoveNode { node, dead: false, abandon_volumes }),
            DrainKind::ConfirmDead(node) => {
                let before = self.instances_on(node);
                // A removal is also allowed where a confirmation is not: after an earlier one, or without a lease.
                if self.future.require(Command::ConfirmDead { node, abandon_volumes }).is_err() {
                    self.future.require(Command::RemoveNode { node, dead: true, abandon_volumes })?;
                }
                self.future.run(&IDLE_STEPS_MS[..1])?;
                self.record(node, before, &BTreeMap::new());
                Ok(())
            }
            DrainKind::Reboot(ref nodes) => self.reboot(nodes),
        }
    }

    fn reboot(&mut self, nodes: &[NodeId]) -> Result<(), ForecastError> {
        for (position, &node) in nodes.iter().enumerate() {
            let state = &self.future.state;
            if state.nodes()[&node].leaving {
                continue;
            }

            let current = state.rolling_reboot().and_then(|reboots| reboots.current);
            if current.is_some_and(|current| current != node) {
                // The plan says what that host waits for, and continues as if an operator had skipped it.
                self.future.execute(Command::HaltReboots { why: None });
            }

            let begin = Command::BeginReboots { nodes: nodes[position..].iter().copied().collect() };
            self.future.request(begin.clone())?;
            let command = if current == Some(node) { begin } else { Command::RebootNode { node } };
            match self.empty(node, command) {
                Err(ForecastError::TooLong) if position > 0 => {
                    self.unplanned = nodes[position..].to_vec();
                    return Ok(());
                }
                result => result?,
            }
            if self.future.state.placed_on(node).next().is_some() {
                continue;
            }

            let boot = Hash::of(&self.future.index.to_be_bytes());
            self.future.register(node, |known, _| *known = boot);
            if self.future.state.nodes()[&node].has_fence() {
                self.future.arm(node);
            }
            // If the work limit is reached here, the drain of the next host reaches it too, and handles the error.
            _ = self.future.run(&IDLE_STEPS_MS[..1]);
        }
        Ok(())
    }

    /// Starts the drain of `node` with `command`, and runs until the node is empty or nothing more can leave it.
    fn empty(&mut self, node: NodeId, command: Command) -> Result<(), ForecastError> {
        let before = self.instances_on(node);
        let arriving = arriving_instances(&self.future.state, node);

        // The guests of an unreachable host fail over, or may be gone by the time that it returns.
        let is_reachable = self.future.state.is_alive(node);
        let mode = if is_reachable { self.drain.live } else { LiveMode::Never };
        self.future.history = History::default();
        if !is_reachable {
            self.future.run(&[])?;
        }
        self.future.execute(Command::SetNodeAlive { node, alive: true });

        let scope = if matches!(self.drain.kind, DrainKind::Reboot(_)) { None } else { Some(node) };
        self.future.require(command)?;
        if self.drain.volumes == DrainedVolumes::Move {
            self.future.request(Command::DrainVolumes { node: scope })?;
        }
        self.future.execute(Command::DrainLive { node: scope, mode });

        let mut shortfalls = BTreeMap::new();
        loop {
            self.future.execute(Command::AcceptDowntime { node: scope, downtime: downtime(&self.down) });
            self.future.run(&IDLE_STEPS_MS[..1])?;
            if let Some((id, shortfall)) = self.evict_beyond_budget(node) {
                shortfalls.insert(id, shortfall);
            } else if !self.accept_downtime(node) {
                self.record(node, before, &shortfalls);
                self.record_stranded(node, arriving);
                return Ok(());
            }
        }
    }

    /// Evicts an instance that waits only for the disruption budget, and returns it with the reason for that wait.
    fn evict_beyond_budget(&mut self, node: NodeId) -> Option<(InstanceId, Shortfall)> {
        let state = &self.future.state;
        let clock = self.future.now.into();
        let eviction = eviction_beyond_budget(state, node, clock)?;
        let Command::Unplace { instance, .. } = &eviction else { return None };
        let waiting = (instance.clone(), DisruptionBudgets::new(state, clock).check(instance).err()?);
        self.future.require(eviction).ok().map(|_| waiting)
    }

    /// Accepts the downtime of the instances that hold the drain up for lack of a node. Returns whether there were any.
    fn accept_downtime(&mut self, node: NodeId) -> bool {
        let state = &self.future.state;
        let mut waits = DrainWaits::beyond_budget(state, self.future.now.into());
        let waiting = state.placed_on(node).filter(|id| !self.down.contains(&id.vm));
        let waiting: Vec<_> = waiting.filter_map(|id| Some((&id.vm, waits.of(id)?))).collect();
        let vms = |is_cause: fn(&DrainWait) -> bool| {
            waiting.iter().filter(|(_, wait)| is_cause(wait)).map(|(vm, _)| (*vm).clone()).collect::<Vec<_>>()
        };
        // A dependent may be able to follow its anchor once that has stopped.
        let mut accepted = vms(|wait| *wait == DrainWait::NoHost);
        if accepted.is_empty() {
            accepted = vms(|wait| matches!(wait, DrainWait::Anchor(_) | DrainWait::StartOrder(_) | DrainWait::Copy));
        }
        self.down.extend(accepted.iter().cloned());
        !accepted.is_empty()
    }

    /// Returns the instances that run on `node` and should keep running.
    fn instances_on(&self, node: NodeId) -> Vec<(InstanceId, Before)> {
        let state = &self.future.state;
        let mut instances = Vec::new();
        for id in state.placed_on(node) {
            // A dead host has carried out no stop, such as that for a restart. So its stopping instances count too.
            let placement = match self.drain.kind {
                DrainKind::ConfirmDead(_) => state.placement(id),
                _ => state.running_placement(id),
            };
            let Some(placement) = placement else { continue };
            if !state.is_desired(id) || placement.is_finished() {
                continue;
            }

            let standby = state.failover_standby(id).map(|standby| standby.node);
            let before = Before {
                placement: placement.clone(),
                has_volumes: state.volumes_on(id).is_some(),
                copy: if state.has_current_copy(id) { standby } else { None },
                not_live: blocked_reason(state, id),
            };
            instances.push((id.clone(), before));
        }
        instances
    }

    /// Records what has become of the instances of `node`, and of those that they have preempted.
    fn record(
        &mut self,
        node: NodeId,
        before: Vec<(InstanceId, Before)>,
        shortfalls: &BTreeMap<InstanceId, Shortfall>,
    ) {
        let state = &self.future.state;
        let mut departures = Vec::new();
        for (id, before) in before {
            let outcome = self.outcome(node, &id, &before);
            let not_live = self.why_not_live(&id, before, &outcome);
            let shortfall = shortfalls.get(&id).filter(|shortfall| !shortfall.is_temporary).cloned();
            departures.push(PlannedDeparture { not_live, shortfall, ..PlannedDeparture::new(id, node, node, outcome) });
        }
        for Preemption { victim, node: from, by } in &self.future.history.preemptions {
            let outcome = match state.running_placement(victim) {
                Some(placement) => DrainOutcome::Moves(placement.node),
                None => outcome_without_node(state, victim),
            };
            if departures.iter().all(|known| known.instance != *victim) {
                let departure = PlannedDeparture::new(victim.clone(), node, *from, outcome);
                departures.push(PlannedDeparture { preempted_by: Some(by.clone()), ..departure });
            }
        }
        self.down.extend(departures.iter().filter(|one| one.outcome.is_down()).map(|one| one.instance.vm.clone()));
        self.departures.extend(departures);
    }

    /// Records those of the instances that were stopping for `node` which have found no other. Each has its source.
    fn record_stranded(&mut self, node: NodeId, arriving: Vec<(InstanceId, NodeId)>) {
        for (instance, from) in arriving.into_iter().filter(|(id, _)| self.future.state.is_queued(id)) {
            self.down.insert(instance.vm.clone());
            let outcome = outcome_without_node(&self.future.state, &instance);
            self.departures.push(PlannedDeparture::new(instance, node, from, outcome));
        }
    }

    fn outcome(&self, node: NodeId, id: &InstanceId, before: &Before) -> DrainOutcome {
        let Forecast { state, history, now, .. } = &self.future;
        let Some(to) = state.running_placement(id).map(|placement| placement.node) else {
            return outcome_without_node(state, id);
        };
        if to == node {
            let wait = DrainWaits::beyond_budget(state, (*now).into()).of(id);
            DrainOutcome::Stays(wait.unwrap_or(DrainWait::NoHost))
        } else if history.migrated.contains(id) {
            DrainOutcome::Migrates(to)
        } else if !before.placement.is_held && awaited_vm(state, id, (*now).into()).is_some() {
            DrainOutcome::DownUntilStartOrder(to)
        } else if state.is_alive(node) && history.preemptions.iter().any(|preemption| preemption.by == *id) {
            DrainOutcome::DownUntilPreempting(to)
        } else if !before.has_volumes || before.copy == Some(to) {
            DrainOutcome::Moves(to)
        } else if self.drain.volumes == DrainedVolumes::Abandon && before.copy.is_none() {
            DrainOutcome::MovesWithoutVolumes(to)
        } else {
            DrainOutcome::MovesWithVolumes(to)
        }
    }

    fn why_not_live(&self, id: &InstanceId, before: Before, outcome: &DrainOutcome) -> Option<BlockedReason> {
        let state = &self.future.state;
        match outcome {
            _ if live_mode(state, id, self.drain.live) == LiveMode::Never || state.runs_everywhere(&id.vm) => None,
            DrainOutcome::Migrates(_) => None,
            DrainOutcome::Stays(DrainWait::NotLive(reason)) => Some(reason.clone()),
            DrainOutcome::MovesWithoutVolumes(_) => before.not_live.or(Some(BlockedReason::LocalVolumes)),
            _ => before.not_live.or_else(|| match outcome.target() {
                Some(to) => target_blocked_reason(state, &before.placement, to),
                None => Some(BlockedReason::NoTarget),
            }),
        }
    }
}

/// Returns the instances that are leaving another node for `node`, each with that other node.
fn arriving_instances(state: &State, node: NodeId) -> Vec<(InstanceId, NodeId)> {
    let mut arriving = Vec::new();
    for id in state.instances_in_transit() {
        let instance = &state.instances()[id];
        if let Some(placement) = &instance.placement
            && placement.node != node
            && instance.next_node() == Some(node)
        {
            arriving.push((id.clone(), placement.node));
        }
    }
    arriving
}

fn outcome_without_node(state: &State, id: &InstanceId) -> DrainOutcome {
    if state.runs_everywhere(&id.vm) {
        DrainOutcome::Stops
    } else if state.desired_spec(id).is_some_and(|spec| spec.host.is_some()) {
        DrainOutcome::DownPinned
    } else if state.volumes_on(id).is_some() {
        DrainOutcome::DownWithVolumes
    } else {
        DrainOutcome::DownNoHost
    }
}

#[cfg(test)]
mod tests;
