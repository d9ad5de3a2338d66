//! The floating addresses that keep a drained host busy, because their provider may still route them to it.
//!
//! Only a new holder learns that the route has changed, and nobody knows where it led before. So until the holder reports
//! that, every host that can get the address counts as its target.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use blixard_core::schedule::floating::successor;
use blixard_core::state::{FailoverState, State};
use blixard_host::net::exchange::route_unit;
use blixard_model::manifest::Service;
use blixard_model::service::floating::Holder;
use blixard_model::types::{Failover, NodeId};
use blixard_proto::api::{self as proto, AwaitedRoute};

/// The routes in the current report of each host.
pub type Reported = BTreeMap<String, Vec<proto::ProviderRoute>>;

/// Adds the awaited routes to the hosts that are being drained or removed.
pub fn show(state: &State, reported: &Reported, nodes: &mut [proto::Node]) {
    for node in nodes {
        node.awaited_routes = awaited_by(state, reported, NodeId(node.id));
        node.held += super::count(node.awaited_routes.len());
    }
}

/// Names the route that a rolling reboot waits for, unless it has another reason.
pub fn explain_reboot(reply: &mut proto::StatusReply) {
    if let Some(reboots) = reply.reboots.as_mut().filter(|all| all.reason.is_empty())
        && let Some(node) = reply.nodes.iter().find(|node| node.name == reboots.now)
        && let Some(route) = node.awaited_routes.first()
    {
        reboots.reason.clone_from(&route.reason);
    }
}

/// Returns the routes that the drain or removal of `node` waits for.
pub fn awaited_by(state: &State, reported: &Reported, node: NodeId) -> Vec<AwaitedRoute> {
    if state.shutdown().is_some() || !state.is_alive(node) || !state.is_evacuating(node) {
        return Vec::new();
    }

    let own = addresses_of(&state.name_of(node), state, reported);
    own.into_iter().filter_map(|address| awaited(state, reported, node, address)).collect()
}

/// Returns the addresses that `host` can get from a provider. A server that has just started must assume that of all.
fn addresses_of(host: &str, state: &State, reported: &Reported) -> BTreeSet<Ipv4Addr> {
    match reported.get(host) {
        Some(routes) => routes.iter().filter_map(|route| route.address.parse().ok()).collect(),
        None => state.services().values().flat_map(Service::floating_addresses).collect(),
    }
}

/// Returns why the provider may still route `address` to the `drained` host, unless no other host would take it.
fn awaited(state: &State, reported: &Reported, drained: NodeId, address: Ipv4Addr) -> Option<AwaitedRoute> {
    let Some(holder) = state.holders().get(&address) else { return awaited_successor(state, drained, address) };
    if holder.node == drained {
        // The address is still one of the host's workloads.
        return None;
    }

    let host = state.name_of(holder.node);
    let routes = reported.get(&host);
    let route = routes.into_iter().flatten().find(|route| route.address == address.to_string());
    let current = route.filter(|route| route.attempt == holder.attempt.0);

    // A host that reports no route has the address on its LAN.
    let has_no_provider = routes.is_some() && route.is_none();
    if has_no_provider || current.is_some_and(|route| route.is_routed) {
        return None;
    }

    if !state.is_alive(holder.node) {
        return awaited_from_lost_holder(state, drained, address, holder);
    }
    if routes.is_none() {
        return Some(pending(address, format!("{host} has not reported whether it serves {address}")));
    }

    let Some(error) = current.map(|route| &route.error).filter(|error| !error.is_empty()) else {
        return Some(pending(address, format!("the provider has not routed {address} to {host} yet")));
    };
    let unit = route_unit(address);
    Some(failed(address, format!("{host} cannot get {address} from its provider: {error} (see {unit} there)")))
}

/// Like [`awaited`], for an unreachable `holder` that has not reported the route.
fn awaited_from_lost_holder(
    state: &State,
    drained: NodeId,
    address: Ipv4Addr,
    holder: &Holder,
) -> Option<AwaitedRoute> {
    let is_frozen = matches!(state.failover_state(), FailoverState::Frozen { .. });
    if holder.failover() == Failover::Automatic && !is_frozen {
        return awaited_successor(state, drained, address);
    }

    let host = state.name_of(holder.node);
    Some(failed(address, format!("{host} is unreachable, and its provider may not have routed {address} to it")))
}

/// Like [`awaited`], for an address that needs a new holder.
fn awaited_successor(state: &State, drained: NodeId, address: Ipv4Addr) -> Option<AwaitedRoute> {
    let has_successor = state.absent().is_empty() && successor(state, address, Some(drained)).is_some();
    has_successor.then(|| pending(address, format!("the floating address {address} has no new host yet")))
}

fn pending(address: Ipv4Addr, reason: String) -> AwaitedRoute {
    AwaitedRoute { address: address.to_string(), reason, has_failed: false }
}

fn failed(address: Ipv4Addr, reason: String) -> AwaitedRoute {
    AwaitedRoute { has_failed: true, ..pending(address, reason) }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use blixard_model::command::{Command, LogEntry, ManifestOrigin, NewNode, NodeInfo};
    use blixard_model::service::ServiceReport;
    use blixard_model::service::floating::FloatingDecision;
    use blixard_model::types::{Availability, ClusterId, Hash, Level, NodeRole, Resources, Term, Timestamp};
    use serde_json::json;

    use super::*;
    use crate::api::view::instances::tests::spec;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
    const LEVEL: Level = Level(10);

    fn apply(state: &mut State, command: Command) {
        static INDEX: AtomicU64 = AtomicU64::new(1);
        let index = INDEX.fetch_add(1, Ordering::Relaxed);
        let entry = LogEntry {
            at: Timestamp(index),
            decided_in: command.is_decision().then_some(Term(1)),
            request: None,
            command,
        };
        let reply = state.apply(index, Term(1), &entry).answer.reply;
        assert!(reply.refusal().is_none(), "{reply:?}");
    }

    fn add_host(state: &mut State, id: u64) {
        let address = "127.0.0.1:1".parse().unwrap();
        let name = format!("node{id}").parse().unwrap();
        let first =
            NewNode { name, address, key: Hash::of(&id.to_be_bytes()), understands: LEVEL, role: NodeRole::Auto };
        let address = first.address.clone();
        let cluster = ClusterId::from_bytes([7; 16]);
        apply(
            state,
            match id {
                1 => Command::Bootstrap {
                    cluster,
                    ca_certificate: vec![1],
                    sealed_ca_key: vec![2],
                    first,
                    listed_servers: 1,
                },
                _ => Command::Admit(first),
            },
        );

        let services = Some(Box::new(ServiceReport { attached: [ADDRESS].into(), ..<_>::default() }));
        let info = NodeInfo {
            services,
            ..NodeInfo::new(Resources { cpus: 4, memory_mib: 4096, disk_mib: 0 }, "x86_64-linux")
        };
        let boot = Hash::of(b"a boot");
        apply(
            state,
            Command::RegisterNode {
                node: NodeId(id),
                address,
                understands: LEVEL,
                role: NodeRole::Auto,
                info,
                secrets: None,
                boot,
            },
        );
    }

    /// Returns a cluster whose only host is being drained, and in which no host has the address.
    fn draining() -> State {
        let mut state = State::default();
        add_host(&mut state, 1);
        let mut web = spec("web", 1);
        web.ready = Some("tcp://192.0.2.1:80".parse().unwrap());
        let service = json!({"publish": [{"address": ADDRESS, "port": 80, "guestPort": 80}], "failover": "manual"});
        let manifest = serde_json::from_value(json!({"version": 1, "vms": {"web": web}, "services": {"web": service}}));
        apply(
            &mut state,
            Command::OfferManifest { manifest: manifest.unwrap(), from: ManifestOrigin::User("admin".to_owned()) },
        );
        apply(
            &mut state,
            Command::SetAvailability { node: NodeId(1), availability: Availability::Draining, abandon_volumes: false },
        );
        state
    }

    /// Returns whether each route that the first host awaits has failed, if the second host has this report.
    fn failures(state: &State, of_second: Option<Vec<proto::ProviderRoute>>) -> Vec<bool> {
        let own = proto::ProviderRoute { address: ADDRESS.to_string(), ..<_>::default() };
        let mut reported = Reported::from([("node1".to_owned(), vec![own])]);
        reported.extend(of_second.map(|routes| ("node2".to_owned(), routes)));
        let mut nodes = [proto::Node { id: 1, ..<_>::default() }];

        show(state, &reported, &mut nodes);
        assert_eq!(nodes[0].held as usize, nodes[0].awaited_routes.len());
        nodes[0].awaited_routes.iter().map(|route| route.has_failed).collect()
    }

    #[test]
    fn a_drain_waits_for_the_route_of_a_successor_that_can_report_it() {
        let mut state = draining();
        assert!(failures(&state, None).is_empty(), "there is no successor");
        add_host(&mut state, 2);
        assert_eq!(failures(&state, None), [false]);

        apply(
            &mut state,
            Command::DecideFloating {
                address: ADDRESS,
                decision: FloatingDecision::Assign(NodeId(2), Failover::Manual),
            },
        );
        let current = state.holders()[&ADDRESS].attempt.0;
        let report = |attempt, is_routed, error: &str| {
            Some(vec![proto::ProviderRoute {
                address: ADDRESS.to_string(),
                attempt,
                is_routed,
                error: error.to_owned(),
            }])
        };
        assert_eq!(failures(&state, None), [false]);
        assert_eq!(failures(&state, report(current - 1, true, "")), [false], "the report is of an earlier assignment");
        assert_eq!(failures(&state, report(current, false, "refused")), [true]);
        assert!(failures(&state, report(current, true, "")).is_empty());
        assert!(failures(&state, Some(Vec::new())).is_empty(), "the address is on the LAN");
        assert_eq!(addresses_of("node1", &state, &Reported::new()), [ADDRESS].into(), "the server has just started");

        apply(&mut state, Command::SetNodeAlive { node: NodeId(2), alive: false });
        assert_eq!(failures(&state, None), [true]);
        apply(&mut state, Command::BeginShutdown { timeout_seconds: 60 });
        assert!(failures(&state, None).is_empty());
    }

    #[test]
    fn a_removal_waits_for_a_route_only_while_the_host_is_reachable() {
        let mut state = draining();
        add_host(&mut state, 2);
        apply(
            &mut state,
            Command::SetAvailability { node: NodeId(1), availability: Availability::Active, abandon_volumes: false },
        );
        assert!(failures(&state, None).is_empty());

        apply(&mut state, Command::RemoveNode { node: NodeId(1), dead: false, abandon_volumes: false });
        assert_eq!(failures(&state, None), [false]);
        apply(&mut state, Command::SetNodeAlive { node: NodeId(1), alive: false });
        assert!(failures(&state, None).is_empty());
    }
}
