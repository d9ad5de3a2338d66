//! The moves that `blixard rebalance` proposes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blixard_model::command::InstancePhase;
use blixard_model::types::InstanceId;

use super::making_room;
use super::relocation::{self, Goal, Loads, Relocation};
use crate::schedule::LeaderClock;
use crate::schedule::maintenance::budget::DisruptionBudgets;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::start_order;
use crate::state::{Placement, State};

/// Maximum number of pending instances for which moves are sought.
const MAX_PENDING: usize = 100;

/// Returns up to `max_moves` moves, to be made one after another. `cpu_usage` is in thousandths of a CPU.
///
/// Moves that let a pending instance start come first, then spread, preferences, load and balance. Among equals, a live
/// migration beats a restart, and the fullest node is relieved first, by its largest instance.
#[must_use]
pub fn rebalance(
    state: &State,
    cpu_usage: BTreeMap<InstanceId, u64>,
    max_moves: usize,
    clock: LeaderClock,
) -> Vec<Relocation> {
    let mut search = Search::new(state);
    let mut budget = DisruptionBudgets::new(state, clock);
    search.reserve_for_moves();

    let mut moves = moves_for_pending(&mut search, &mut budget, max_moves);

    let mut loads = loads_after_moves(&search, cpu_usage);
    while moves.len() < max_moves {
        let candidates =
            state.instances().keys().filter_map(|id| candidate(&mut search, &mut budget, &loads, id, clock));
        let Some(Candidate { relocation: found, placement, .. }) = candidates.min_by_key(Candidate::order) else {
            break;
        };

        // The reservation of an instance with volumes stays behind, for its standby.
        if placement.request.disk_mib == 0 {
            search.release(found.from, placement.reserved);
        }
        search.select(&found.instance, found.to, placement.reserved);

        let load = loads.instances.get(&found.instance).copied().unwrap_or_default();
        *loads.nodes.entry(found.from).or_default() -= load;
        *loads.nodes.entry(found.to).or_default() += load;
        moves.push(found);
    }
    moves
}

/// Returns up to `max_moves` moves that let pending instances start, and reserves their capacity.
fn moves_for_pending(search: &mut Search<'_>, budget: &mut DisruptionBudgets<'_>, max_moves: usize) -> Vec<Relocation> {
    let state = search.state;
    let pending = state.unplaced_instances(None).map(|(_, id)| id).filter(|id| !state.is_spare(id));

    let mut moves = Vec::new();
    for id in pending.take(MAX_PENDING) {
        if moves.len() < max_moves && !search.is_selected(id) && !state.needs_admission(id) {
            let found = making_room::moves_for(search, budget, id, max_moves - moves.len());
            moves.extend(found.unwrap_or_default());
        }
    }
    moves
}

/// Returns the loads with each running instance on the node that `search` expects it on.
fn loads_after_moves(search: &Search<'_>, cpu_usage: BTreeMap<InstanceId, u64>) -> Loads {
    let mut loads = Loads { instances: cpu_usage, nodes: BTreeMap::new() };
    for (id, load) in &loads.instances {
        if let Some(placement) = search.state.running_placement(id) {
            let node = search.tentative.nodes.get(id).copied().unwrap_or(placement.node);
            *loads.nodes.entry(node).or_default() += load;
        }
    }
    loads
}

/// The best move of one instance, with what ranks it among those of the others.
struct Candidate<'a> {
    relocation: Relocation,
    placement: &'a Placement,
    /// The load and the utilisation of the node that the instance would leave.
    fullness: (u64, u32),
    /// The CPU usage and the reserved memory of the instance.
    size: (Option<u64>, u64),
}

impl Candidate<'_> {
    /// Returns the key by which candidates are compared. The lowest is the best.
    fn order(&self) -> impl Ord + use<> {
        (self.relocation.reason, !self.relocation.is_live, Reverse(self.fullness), Reverse(self.size))
    }
}

/// Returns the best move of an instance, if it is running and may make that move.
fn candidate<'a>(
    search: &mut Search<'a>,
    budget: &mut DisruptionBudgets<'_>,
    loads: &Loads,
    id: &InstanceId,
    clock: LeaderClock,
) -> Option<Candidate<'a>> {
    let state = search.state;
    let placement = relocation::settled_placement(state, id)?;
    if search.is_selected(id) || placement.phase != InstancePhase::Running {
        return None;
    }

    let found = relocation::find(search, id, placement, Goal::Rebalance(loads))?;
    let may_restart = budget.check(id).err().is_none_or(|shortfall| shortfall.is_temporary)
        && start_order::unready_vm(state, id, found.to, clock).is_none();
    if !found.is_live && !may_restart {
        return None;
    }

    let source = search.capacity.room(found.from)?;
    let fullness = (loads.level(state, found.from, 0), source.utilisation());
    let size = (loads.instances.get(id).copied(), placement.reserved.memory_mib);
    Some(Candidate { relocation: found, placement, fullness, size })
}
