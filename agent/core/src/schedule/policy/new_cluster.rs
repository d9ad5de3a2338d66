//! Spreading of replicas while the hosts of a new cluster join one after another.
//!
//! A second replica briefly waits for hosts that are expected. If a host joins later, the sweep moves replicas to it
//! that were already sharing a host. `spread` cannot do this, because `apply` records no time for a host's first boot.

use std::cell::LazyCell;

use blixard_model::command::RelocationReason;
use blixard_model::types::{Failover, InstanceId, NodeId};

use super::relocation::{self, Goal, Relocation};
use super::spread::{WAIT_MS, WINDOW_MS};
use crate::schedule::LeaderClock;
use crate::schedule::placement::host_selection::Search;
use crate::state::{EpochPhase, Node, Placement, State};

/// Returns whether a listed server has yet to join, or a host that has just joined cannot run the instance yet.
pub(crate) fn awaits_hosts(state: &State, id: &InstanceId, clock: LeaderClock) -> bool {
    let lacks_servers = state.unjoined_servers() > 0;
    let needs_lease =
        LazyCell::new(|| state.desired_spec(id).is_some_and(|spec| state.failover(&spec) == Failover::Automatic));
    // `no_fence` is not final: a host whose agent starts before its fence first registers without one.
    let is_starting =
        |member: &Node| member.info.is_none() || (member.lease.phase == EpochPhase::Unarmed && *needs_lease);
    joined_within(state, WAIT_MS, clock).any(|member| lacks_servers || is_starting(member))
}

/// Returns the hosts that have joined in the last `limit_ms`, if the cluster is new.
pub(crate) fn joined_within(state: &State, limit_ms: u64, clock: LeaderClock) -> impl Iterator<Item = &Node> {
    let is_new = is_new(state, clock);
    state.nodes().values().rev().take_while(move |member| is_new && clock.elapsed_ms(member.joined_at) < limit_ms)
}

fn is_new(state: &State, clock: LeaderClock) -> bool {
    state.cluster().is_some_and(|cluster| clock.elapsed_ms(cluster.bootstrapped_at) < WINDOW_MS)
}

/// The hosts that have joined a new cluster that already had VMs.
///
/// A leader counts only joins during its own term, so that an upgrade of the agents moves nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LateHosts {
    /// The newest node that is not late. Ids are allocated in order.
    after: Option<NodeId>,
}

impl LateHosts {
    pub fn update(&mut self, state: &State, clock: LeaderClock) {
        let may_move = is_new(state, clock) && !state.instances().is_empty();
        if self.after.is_none() || !may_move {
            self.after = state.nodes().keys().next_back().copied();
        }
    }

    pub fn exist(self, state: &State) -> bool {
        state.nodes().keys().next_back().is_some_and(|newest| self.contains(*newest))
    }

    fn contains(self, node: NodeId) -> bool {
        self.after.is_some_and(|after| node > after)
    }

    /// Returns the move of a replica without volumes to a late host, if that improves the spread.
    pub fn find_move(self, search: &mut Search<'_>, id: &InstanceId, placement: &Placement) -> Option<Relocation> {
        let state = search.state;
        if !self.exist(state) || placement.request.disk_mib > 0 || state.replicas_on(placement.node, &id.vm) < 2 {
            return None;
        }
        let found = relocation::find(search, id, placement, Goal::Failback)?;
        // A replica that came here although the target had joined was probably moved by an operator.
        let joined_at = state.nodes()[&found.to].joined_at;
        let mut placements = state.instances_of(&id.vm).filter_map(|(_, instance)| instance.placement.as_ref());
        let predates_target = placements.all(|other| other.node != placement.node || other.placed_at <= joined_at);
        (found.reason == RelocationReason::Spread && self.contains(found.to) && predates_target).then_some(found)
    }
}

#[cfg(test)]
mod tests;
