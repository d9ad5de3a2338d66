//! The sweep over running instances, which enforces rules that were added or broken later, replaces unfit standbys,
//! fails back, and rebalances.
//!
//! It is the last stage of a pass and the least urgent, so the next pass may interrupt it and then continues it. Moves
//! that no required rule demands happen one at a time, and only in a cluster that is otherwise quiet.

use std::ops::Bound;

use blixard_model::command::{Command, InstancePhase, RelocationReason, SchedulingDecision};
use blixard_model::replication::StandbyDecision;
use blixard_model::types::{InstanceId, NodeId};

use super::anchor_recall;
use super::new_cluster::LateHosts;
use super::relocation::{self, Goal, Loads, Relocation};
use crate::schedule::maintenance::budget::{DisruptionBudgets, ReplicaReadiness, readiness};
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{Neighbours, PlacementRole, Tenancy};
use crate::schedule::placement::start_order;
use crate::schedule::placement::unfit_standbys::UnfitStandbys;
use crate::schedule::{LeaderClock, stop_for};
use crate::state::{Placement, State};

/// How long a node must have been up and reachable to receive an optional move.
const STABLE_MS: u64 = 60 * 1000;
/// The time until a move that has not reached its target, or was undone by a failure, is tried again.
const RETRY_MS: u64 = 5 * 60 * 1000;
/// The minimum time between two moves of one instance for balance.
const BALANCE_INTERVAL_MS: u64 = 60 * 60 * 1000;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sweep {
    after: Option<InstanceId>,
    /// Whether the state has changed since the instances up to `after` were examined.
    is_stale: bool,
    /// Whether a move is postponed, so that the mere passing of time may allow it.
    pub is_waiting: bool,
    pub is_finished: bool,
    pub late_hosts: LateHosts,
    pub unfit_standbys: UnfitStandbys,
}

/// A move is wanted, but not yet.
struct Postponed;

impl Sweep {
    pub fn is_needed(&self, state: &State) -> bool {
        state.next_enforced_vm(None).is_some() || state.next_with_standby(None).is_some() || self.covers_all_vms(state)
    }

    fn covers_all_vms(&self, state: &State) -> bool {
        state.settings().scheduling.rebalance || self.late_hosts.exist(state)
    }

    /// Returns the sweep of the next pass.
    pub fn continued(&self) -> Self {
        let after = if self.is_finished { None } else { self.after.clone() };
        Self {
            is_stale: after.is_some(),
            after,
            late_hosts: self.late_hosts,
            unfit_standbys: self.unfit_standbys.clone(),
            ..Self::default()
        }
    }

    /// Examines instances until one needs a decision, or the budget is used up.
    pub fn decide(&mut self, search: &mut Search<'_>, clock: LeaderClock, budget: usize) -> Option<Command> {
        let is_quiet = is_quiet(search.state);
        while search.examined < budget {
            search.examined += 1;
            self.after = self
                .next(search.state)
                .into_iter()
                .chain(search.state.next_with_standby(self.after.as_ref()))
                .min()
                .cloned();
            if let Some(decision) = self.after.as_ref().and_then(|id| self.unfit_standbys.decide(search, id, clock)) {
                return Some(decision);
            }
            match self.after.as_ref().map(|id| decide(search, id, is_quiet, self.late_hosts, clock)) {
                Some(Ok(None)) => {}
                Some(Ok(decision)) => return decision,
                Some(Err(Postponed)) => self.is_waiting = true,
                None if std::mem::take(&mut self.is_stale) => {}
                None => {
                    self.is_finished = true;
                    break;
                }
            }
        }
        None
    }

    fn next<'a>(&self, state: &'a State) -> Option<&'a InstanceId> {
        let from = self.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let (next, _) = state.instances().range::<InstanceId, _>((from, Bound::Unbounded)).next()?;
        let vm = self.after.as_ref().map(|id| &id.vm);
        if self.covers_all_vms(state) || vm == Some(&next.vm) {
            return Some(next);
        }
        state.instances_of(state.next_enforced_vm(vm)?).next().map(|(id, _)| id)
    }
}

/// Returns whether no instance is moving, and no host is being rebooted.
fn is_quiet(state: &State) -> bool {
    let is_reachable =
        |id: &InstanceId| state.instances()[id].placement.as_ref().is_some_and(|placed| state.is_alive(placed.node));
    state.migrating_instances(None).next().is_none()
        && !state.stopping_instances().any(is_reachable)
        && state.rolling_reboot().is_none_or(|reboots| reboots.halted.is_some())
}

fn decide(
    search: &mut Search<'_>,
    id: &InstanceId,
    is_quiet: bool,
    late_hosts: LateHosts,
    clock: LeaderClock,
) -> Result<Option<Command>, Postponed> {
    let state = search.state;
    let Some(placement) = relocation::settled_placement(state, id) else { return recall_anchor(search, id, clock) };

    if state.rules(&id.vm).is_some() {
        let neighbours = search.ranking(id, PlacementRole::Bound, None).neighbours;
        if neighbours.violation(placement.node).is_some() {
            return enforce(search, id, placement, clock);
        }
        if let Some(decision) = replace_standby(search, id, placement, &neighbours) {
            return Ok(Some(decision));
        }
    }

    if !is_quiet
        || placement.phase != InstancePhase::Running
        || state.scheduling_record(id).chosen_node == Some(placement.node)
    {
        return Ok(None);
    }
    let Some(found) = optional_move(search, id, placement, late_hosts) else { return Ok(None) };

    let is_ready = state.vm(&id.vm).is_some_and(|vm| readiness(state, id, &vm.spec, clock) == ReplicaReadiness::Ready);
    if !is_ready || !is_stable(state, found.to, clock) {
        return Err(Postponed);
    }
    start(state, found, placement, clock).map(Some)
}

/// Returns the decision that brings an anchor to the node of a pending instance.
fn recall_anchor(search: &mut Search<'_>, id: &InstanceId, clock: LeaderClock) -> Result<Option<Command>, Postponed> {
    let state = search.state;
    // A request for a migration reserves nothing, so a second one could count on the same capacity.
    if state.migrating_instances(None).next().is_some() {
        return Ok(None);
    }

    let Some(found) = anchor_recall::next_move(search, id) else { return Ok(None) };
    let Some(placement) = state.placement(&found.instance) else { return Ok(None) };
    start(state, found, placement, clock).map(Some)
}

/// Returns a move that no required rule demands: a failback, a move to a late host, or one for spread or balance.
fn optional_move(
    search: &mut Search<'_>,
    id: &InstanceId,
    placement: &Placement,
    late_hosts: LateHosts,
) -> Option<Relocation> {
    let fails_back = search.state.rules(&id.vm).is_some_and(|rules| rules.failback);
    if fails_back && let Some(found) = relocation::find(search, id, placement, Goal::Failback) {
        return Some(found);
    }
    late_hosts.find_move(search, id, placement).or_else(|| rebalance(search, id, placement))
}

/// Returns whether a node has been up and reachable for long enough to receive an optional move.
fn is_stable(state: &State, node: NodeId, clock: LeaderClock) -> bool {
    let reachable_since = state.node_liveness(node).map(|liveness| liveness.since);
    let booted_at = state.nodes()[&node].booted_at;
    [reachable_since, booted_at].into_iter().flatten().all(|since| clock.least_elapsed_ms(since) >= STABLE_MS)
}

/// Returns a move for spread or balance that causes no outage.
fn rebalance(search: &mut Search<'_>, id: &InstanceId, placement: &Placement) -> Option<Relocation> {
    let state = search.state;
    if !state.settings().scheduling.rebalance {
        return None;
    }

    let found = relocation::find(search, id, placement, Goal::Rebalance(&Loads::default()))?;
    let others_serve = || state.vm(&id.vm).is_some_and(|vm| vm.spec.max_unavailable() < vm.spec.runners.len());
    (found.is_live || others_serve()).then_some(found)
}

/// Returns the decision for an instance whose node violates a required rule.
fn enforce(
    search: &mut Search<'_>,
    id: &InstanceId,
    placement: &Placement,
    clock: LeaderClock,
) -> Result<Option<Command>, Postponed> {
    let state = search.state;
    search.reserve_for_moves();
    match relocation::find(search, id, placement, Goal::Rule) {
        // A request for a migration reserves nothing, so a second one could count on the same capacity.
        Some(_) if state.migrating_instances(None).next().is_some() => Ok(None),
        Some(found) => start(state, found, placement, clock).map(Some),
        None if state.runs_everywhere(&id.vm) && placement.request.disk_mib == 0 => {
            DisruptionBudgets::new(state, clock).check(id).map_err(|_| Postponed)?;
            Ok(Some(stop_for(state, id, placement, None)))
        }
        None => Ok(None),
    }
}

/// Returns the decision that replaces a standby on which its instance could not start, because of the anti-affinity of
/// `id`. That is either its own standby, or another instance's on its node.
fn replace_standby(
    search: &mut Search<'_>,
    id: &InstanceId,
    placement: &Placement,
    neighbours: &Neighbours<'_>,
) -> Option<Command> {
    let state = search.state;
    let is_blocked =
        |node| neighbours.conflict(node, PlacementRole::Bound).is_some_and(|(tenancy, _)| tenancy == Tenancy::Running);
    let owner = match neighbours.conflict(placement.node, PlacementRole::Free) {
        Some((Tenancy::Standby, other)) => other,
        _ => state.standby(id).filter(|standby| is_blocked(standby.node)).map(|_| id)?,
    };
    let primary = relocation::settled_placement(state, owner)?.node;
    let spec = state.desired_spec(owner)?;
    let node = spec.volumes.is_replicated().then(|| search.for_standby(owner, &spec, primary))??;
    Some(Command::DecideStandby { instance: owner.clone(), decision: StandbyDecision::Assign(node) })
}

fn start(state: &State, found: Relocation, placement: &Placement, clock: LeaderClock) -> Result<Command, Postponed> {
    let Relocation { instance, from, to, reason, is_live, .. } = found;
    let is_too_soon = state.scheduling_record(&instance).last_relocation.is_some_and(|(target, at)| match reason {
        RelocationReason::Balance | RelocationReason::Load => clock.elapsed_ms(at) < BALANCE_INTERVAL_MS,
        _ => target != from && clock.elapsed_ms(at) < RETRY_MS,
    });
    let may_restart = || {
        DisruptionBudgets::new(state, clock).check(&instance).is_ok()
            && start_order::unready_vm(state, &instance, to, clock).is_none()
    };
    if is_too_soon || !(is_live || may_restart()) {
        return Err(Postponed);
    }
    let decision = SchedulingDecision::Relocate { generation: placement.unit.generation, to, reason, is_live };
    Ok(Command::DecideScheduling { instance, decision })
}
