//! Replaces a standby that has its copy but could not run its instance: after its timeout, once the primary must leave,
//! before its host is removed, or when its host becomes a witness.
//!
//! The old copy stays in sync until the new one is. A reboot of the standby is never a reason.

use std::collections::BTreeMap;

use blixard_model::command::{Command, Downtime};
use blixard_model::replication::StandbyDecision;
use blixard_model::types::{Availability, InstanceId, NodeId, Timestamp};

use super::host_selection::Search;
use super::unfit::{PlacementRequest, UnfitReason};
use crate::schedule::LeaderClock;
use crate::state::State;

/// How long a host that has booted may lack its networks, mounts and runners.
const BOOT_MS: u64 = 60 * 1000;

/// Since when the leader has seen each standby unfit. A new leader starts the timeouts again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct UnfitStandbys(BTreeMap<InstanceId, (NodeId, Timestamp)>);

impl UnfitStandbys {
    /// Forgets the standbys that have been replaced or dropped.
    pub fn prune(&mut self, state: &State) {
        self.0.retain(|id, (node, _)| state.standby(id).is_some_and(|standby| standby.node == *node));
    }

    pub fn is_waiting(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn decide(&mut self, search: &mut Search<'_>, id: &InstanceId, clock: LeaderClock) -> Option<Command> {
        let state = search.state;
        let node = state.standby(id)?.node;
        if !is_unfit(search, id) {
            self.0.remove(id);
            return None;
        }

        let (_, since) = *self.0.entry(id.clone()).or_insert((node, clock.now));
        let member = &state.nodes()[&node];
        let is_booting = member.availability == Availability::Active
            && member.booted_at.is_some_and(|at| clock.elapsed_ms(at) < BOOT_MS);
        let must_leave = state.is_evacuating(state.volumes_on(id)?) && state.is_desired(id);
        let is_overdue = clock.least_elapsed_ms(since) >= state.next_spec(id)?.volumes.standby_timeout_ms();
        let is_permanent = member.leaving || state.offers_no_cpus(node);
        if !is_permanent && (is_booting || !(must_leave || is_overdue)) {
            return None;
        }

        search.reserve_for_moves();
        let decision = StandbyDecision::Assign(replacement(search, id)?);
        Some(Command::DecideStandby { instance: id.clone(), decision })
    }
}

/// Returns the node that would replace an instance's standby, if that is unfit.
pub(crate) fn replacement(search: &mut Search<'_>, id: &InstanceId) -> Option<NodeId> {
    let state = search.state;
    let standby = state.standby(id)?;
    let is_busy =
        standby.handover.is_some() || state.is_migrating(id) || state.instances()[id].incoming_copy().is_some();
    if is_busy || !(standby.copy.is_behind() || state.keeps_replaced_standby(id)) {
        return None;
    }
    candidate(search, id)
}

/// Returns the instances whose copies must leave `node` before it is removed. Without a spare host, there are none.
pub fn awaited_copies(state: &State, node: NodeId) -> impl Iterator<Item = &InstanceId> {
    let mut search = None;
    state.copies_on(node).filter(move |id| {
        if !state.is_alive(node) || state.standby_on(id, node).is_none() {
            return false;
        }

        match state.standby(id) {
            None => false,
            // An operator ends the wait for a copy that fails by cordoning its host.
            Some(next) if next.node != node => state.nodes()[&next.node].availability != Availability::Cordoned,
            Some(own) => {
                own.copy.is_current() && candidate(search.get_or_insert_with(|| Search::new(state)), id).is_some()
            }
        }
    })
}

/// Like [`replacement`], also while another operation delays it.
fn candidate(search: &mut Search<'_>, id: &InstanceId) -> Option<NodeId> {
    let state = search.state;
    let primary = state.volumes_on(id).filter(|primary| state.is_alive(*primary) && is_unfit(search, id))?;
    let spec = state.volume_spec(id)?;
    let node = search.standby_candidate(id, &spec, primary)?;
    // A candidate may lack the runner or a device too. That is an improvement only over losing the copy.
    let mut request = PlacementRequest::of(state, id, &state.next_spec(id)?);
    if state.nodes()[&state.standby(id)?.node].leaving {
        request.requirements.relax_for_standby();
    }
    search.fits_without_rules(id, node, &request).then_some(node)
}

/// Unreachable and faulty standbys have their own rules, in [`super::standbys`].
fn is_unfit(search: &Search<'_>, id: &InstanceId) -> bool {
    let state = search.state;
    let Some((standby, spec)) = state.standby(id).zip(state.next_spec(id)) else { return false };
    let is_up = state.is_alive(standby.node)
        && state.rolling_reboot().is_none_or(|reboots| reboots.current != Some(standby.node))
        && *state.accepted_downtime(Some(standby.node)) != Downtime::All;
    let mut lasting = |reason| match reason {
        // A resync may be the cause of a stall, and would stall the next standby too. A hang makes the copy faulty.
        UnfitReason::Rebooting | UnfitReason::NotArmed | UnfitReason::NotRegistered | UnfitReason::DiskStalled => {
            Ok(())
        }
        reason => Err(reason),
    };
    let request = PlacementRequest::of(state, id, &spec);
    is_up
        && spec.volumes.is_replicated()
        && (state.offers_no_cpus(standby.node)
            || search.capacity.check_instance(state, id, standby.node, &request, &mut lasting).is_err())
}

#[cfg(test)]
mod tests;
