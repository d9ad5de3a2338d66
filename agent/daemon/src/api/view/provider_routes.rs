//! Describes the providers' [routes] that a drain waits for.

use std::net::Ipv4Addr;

use blixard_core::schedule::LeaderClock;
pub use blixard_core::schedule::maintenance::routes::RouteReports as Reported;
use blixard_core::schedule::maintenance::routes::{self, RouteWait};
use blixard_core::state::State;
use blixard_host::net::exchange::route_unit;
use blixard_model::types::NodeId;
use blixard_proto::api::AwaitedRoute;

/// Returns the routes that the drain or removal of `node` waits for.
pub fn awaited(state: &State, reported: &Reported, node: NodeId, clock: LeaderClock) -> Vec<AwaitedRoute> {
    let waits = routes::awaited(state, reported, node, clock).into_iter();
    let described = waits.map(|(address, wait)| AwaitedRoute {
        address: address.to_string(),
        reason: reason(state, address, &wait),
        has_failed: wait.has_failed(),
    });
    described.collect()
}

fn reason(state: &State, address: Ipv4Addr, wait: &RouteWait) -> String {
    match wait {
        RouteWait::Unassigned => format!("the floating address {address} has no new host yet"),
        RouteWait::Unreported(holder) => {
            format!("{} has not reported whether it serves {address}", state.name_of(*holder))
        }
        RouteWait::Unrouted(holder) => {
            format!("the provider has not routed {address} to {} yet", state.name_of(*holder))
        }
        RouteWait::HolderAway(holder) | RouteWait::HolderLost(holder) => {
            format!("{} is unreachable, and its provider may not have routed {address} to it", state.name_of(*holder))
        }
        RouteWait::CallFailed { holder, error } => {
            let unit = route_unit(address);
            format!("{} cannot get {address} from its provider: {error} (see {unit} there)", state.name_of(*holder))
        }
    }
}
