//! The moves that `blixard rebalance` proposes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blixard_model::command::InstancePhase;
use blixard_model::types::InstanceId;

use super::making_room;
use super::relocation::{self, Goal, Loads, Relocation};
use crate::schedule::Clock;
use crate::schedule::maintenance::budget::Budget;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::start_order;
use crate::state::State;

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
    clock: Clock,
) -> Vec<Relocation> {
    let mut search = Search::new(state);
    let mut budget = Budget::new(state, clock);
    let mut moves = Vec::new();
    search.reserve_for_moves();
    let pending = state.unplaced_instances(None).map(|(_, id)| id).filter(|id| !state.is_spare(id));
    for id in pending.take(MAX_PENDING) {
        if moves.len() < max_moves && !search.is_selected(id) && !state.needs_admission(id) {
            moves.extend(
                making_room::moves_for(&mut search, &mut budget, id, max_moves - moves.len()).into_iter().flatten(),
            );
        }
    }
    let mut loads = Loads { instances: cpu_usage, nodes: BTreeMap::new() };
    for (id, load) in &loads.instances {
        if let Some(placement) = state.running_placement(id) {
            *loads.nodes.entry(search.tentative.nodes.get(id).copied().unwrap_or(placement.node)).or_default() += load;
        }
    }
    while moves.len() < max_moves {
        let found = state.instances().keys().filter_map(|id| {
            let placement = relocation::settled_placement(state, id).filter(|_| !search.is_selected(id))?;
            let is_running = placement.phase == InstancePhase::Running;
            let found = is_running.then(|| relocation::find(&mut search, id, placement, Goal::Rebalance(&loads)))??;
            let may_restart = budget.check(id).err().is_none_or(|shortfall| shortfall.is_temporary)
                && start_order::unready_vm(state, id, found.to, clock).is_none();
            let is_allowed = found.is_live || may_restart;
            let fullness = (loads.level(state, found.from, 0), search.capacity.room(found.from)?.utilisation());
            let size = (loads.instances.get(id).copied(), placement.reserved.memory_mib);
            is_allowed.then_some(((found.reason, !found.is_live, Reverse((fullness, size))), found, placement))
        });
        let Some((_, found, placement)) = found.min_by_key(|(order, ..)| *order) else { break };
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
