//! A drain, removal or reboot waits while a provider may still route a floating address to its host.
//!
//! 1. Only a new holder learns that the route has changed, and nobody knows where it led before. So until the holder
//!    reports that, every host that can get the address counts as its target.
//! 2. A host forwards, and calls its provider, without its agent. So an unreachable agent neither ends nor fails the
//!    wait, until its host is confirmed dead or [`ABSENCE_TIMEOUT_MS`] has passed.
//! 3. Nothing waits for an address that no other host would take.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use blixard_model::manifest::Service;
use blixard_model::types::{Attempt, NodeId};

use crate::schedule::LeaderClock;
use crate::schedule::floating::{Unfit, unfit};
use crate::state::State;

/// How long an unreachable host is expected to return.
const ABSENCE_TIMEOUT_MS: u64 = 5 * 60 * 1000;

/// The latest report of each host, which is not in the log. It does not expire, because it names its assignment.
pub type RouteReports = BTreeMap<NodeId, HostRoutes>;

/// The floating addresses that a host can get from its provider.
pub type HostRoutes = BTreeMap<Ipv4Addr, RouteReport>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteReport {
    /// The assignment for which the host has called its provider.
    pub attempt: Attempt,
    pub is_routed: bool,
    /// Why the last call has failed.
    pub error: Option<String>,
}

/// Why the provider may still route an address to its former host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RouteWait {
    /// The address has no holder yet.
    Unassigned,
    /// The holder has sent no report to this server.
    Unreported(NodeId),
    /// The holder's call has not ended.
    Unrouted(NodeId),
    /// The holder is unreachable, and expected to return.
    HolderAway(NodeId),
    /// The holder is no longer expected to return.
    HolderLost(NodeId),
    /// The holder's last call has failed.
    CallFailed { holder: NodeId, error: String },
}

impl RouteWait {
    /// Returns whether the wait needs an operator. That fails a drain, and halts a rolling reboot.
    pub const fn has_failed(&self) -> bool {
        matches!(self, Self::HolderLost(_) | Self::CallFailed { .. })
    }
}

/// Returns whether the `reported` routes of a host replace those that are `known`.
///
/// A host that has just booted lists none until its network service has started, and would seem to need no provider.
#[must_use]
pub fn replaces(known: Option<&HostRoutes>, reported: &HostRoutes, is_report_complete: bool) -> bool {
    known.is_none_or(|known| known != reported && (is_report_complete || !reported.is_empty()))
}

/// Returns the routes that the drain or removal of `node` waits for.
#[must_use]
pub fn awaited(
    state: &State,
    reports: &RouteReports,
    node: NodeId,
    clock: LeaderClock,
) -> BTreeMap<Ipv4Addr, RouteWait> {
    if state.shutdown().is_some() || !state.is_evacuating(node) || is_lost(state, node, clock) {
        return BTreeMap::new();
    }

    // A server that has just started must assume that the host can get every address.
    let addresses: BTreeSet<_> = match reports.get(&node) {
        Some(routes) => routes.keys().copied().collect(),
        None => state.services().values().flat_map(Service::floating_addresses).collect(),
    };
    addresses.into_iter().filter_map(|address| Some((address, wait(state, reports, node, address, clock)?))).collect()
}

fn wait(
    state: &State,
    reports: &RouteReports,
    drained: NodeId,
    address: Ipv4Addr,
    clock: LeaderClock,
) -> Option<RouteWait> {
    let Some(holder) = state.holders().get(&address) else {
        return expects_holder(state, drained, address, clock).then_some(RouteWait::Unassigned);
    };
    if holder.node == drained {
        // The address is still one of the host's workloads.
        return None;
    }

    let routes = reports.get(&holder.node);
    let route = routes.and_then(|routes| routes.get(&address));
    let current = route.filter(|route| route.attempt == holder.attempt);

    // A host that reports no route has the address on its LAN.
    let has_no_provider = routes.is_some() && route.is_none();
    if has_no_provider || current.is_some_and(|route| route.is_routed) {
        return None;
    }

    Some(if is_lost(state, holder.node, clock) {
        RouteWait::HolderLost(holder.node)
    } else if !state.is_alive(holder.node) {
        RouteWait::HolderAway(holder.node)
    } else if routes.is_none() {
        RouteWait::Unreported(holder.node)
    } else if let Some(error) = current.and_then(|route| route.error.clone()) {
        RouteWait::CallFailed { holder: holder.node, error }
    } else {
        RouteWait::Unrouted(holder.node)
    })
}

/// Returns whether a host other than `drained` can take `address`, now or once its agent is back and has its lease.
fn expects_holder(state: &State, drained: NodeId, address: Ipv4Addr, clock: LeaderClock) -> bool {
    if !state.absent().is_empty() || state.floating_service(address).is_none() {
        return false;
    }

    let mut others = state.nodes().iter().filter(|(node, _)| **node != drained);
    others.any(|(&node, member)| match unfit(state, node, address) {
        None => true,
        Some(Unfit::Unreachable) => {
            let was_attached = state.service_report(node).is_some_and(|report| report.attached.contains(&address));
            was_attached && !state.is_evacuating(node) && !is_lost(state, node, clock)
        }
        Some(Unfit::NoLease) => member.has_fence() && has_changed_recently(state, node, clock),
        Some(_) => false,
    })
}

fn is_lost(state: &State, node: NodeId, clock: LeaderClock) -> bool {
    !state.is_alive(node) && (state.is_confirmed_dead(node) || !has_changed_recently(state, node, clock))
}

/// Returns whether `node` has become reachable or unreachable within [`ABSENCE_TIMEOUT_MS`].
fn has_changed_recently(state: &State, node: NodeId, clock: LeaderClock) -> bool {
    state.node_liveness(node).is_some_and(|liveness| clock.least_elapsed_ms(liveness.since) < ABSENCE_TIMEOUT_MS)
}

#[cfg(test)]
mod tests;
