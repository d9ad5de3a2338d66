//! The private networks of hosts, and the faults of the tunnels between them.

use std::collections::BTreeMap;

use blixard_core::state::State;
use blixard_model::network::PathFault;
use blixard_model::types::{HostSlot, Need, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

pub fn problems(state: &State) -> Vec<Problem> {
    let overlaps = state.private_networks().iter().filter_map(|(name, network)| {
        let host = &state.host_within(network.subnet)?.name;
        let problem = Problem::new(
            ProblemCode::NetworkUnavailable,
            Subject::Cluster,
            format!("the subnet {} of the private network {name} contains the address of host {host}", network.subnet),
            format!("change networks.{name}.private.subnet, or the address of {host}"),
        );
        Some(Problem { resource: name.to_string(), ..problem })
    });
    overlaps.chain(tunnel_problems(state)).collect()
}

/// Returns one problem for each host and fault. A pair belongs to its end with more faults, the likely cause.
fn tunnel_problems(state: &State) -> Vec<Problem> {
    let faults = state.path_faults();
    let mut counts = BTreeMap::<NodeId, usize>::new();
    faults.keys().flatten().for_each(|end| *counts.entry(*end).or_default() += 1);
    let mut grouped = BTreeMap::<_, Vec<NodeId>>::new();
    for (mut pair, fault) in faults {
        pair.sort_by_key(|end| counts[end]);
        grouped.entry((pair[1], fault)).or_default().push(pair[0]);
    }
    grouped.iter().map(|((node, fault), peers)| tunnel_problem(state, *node, peers, *fault)).collect()
}

fn tunnel_problem(state: &State, node: NodeId, peers: &[NodeId], fault: PathFault) -> Problem {
    let host = state.name_of(node);
    let others = peers.iter().map(|peer| state.name_of(*peer)).collect::<Vec<_>>().join(", ");
    let lower = |fits: u16| {
        let larger = state.private_networks().iter().filter(|(_, network)| network.mtu > fits);
        format!(
            "set {}",
            larger.map(|(name, _)| format!("networks.{name}.private.mtu = {fits}")).collect::<Vec<_>>().join(", ")
        )
    };
    let (code, effect, hint) = match fault {
        PathFault::Blocked => {
            let mut ports: Vec<_> = peers
                .iter()
                .chain([&node])
                .filter_map(|end| Some(state.tunnel(*end)?.endpoint.port.to_string()))
                .collect();
            ports.dedup();
            let hint = format!(
                "allow UDP port {} between these hosts, with services.blixard.openFirewall and in the provider's firewall, \
                 and check that no VPN takes the route to {}",
                ports.join(", "),
                HostSlot::TUNNEL_SUBNET
            );
            (ProblemCode::TunnelBroken, "carries no packets, so their VMs cannot reach each other".to_owned(), hint)
        }
        PathFault::Narrow(fits) => {
            (ProblemCode::TunnelBroken, format!("loses packets of more than {fits} bytes"), lower(fits))
        }
        PathFault::Fragmented(fits) => (
            ProblemCode::TunnelFragments,
            format!("fragments packets of more than {fits} bytes, which is slow"),
            lower(fits),
        ),
    };
    Problem::new(code, Subject::Host(&host), format!("the tunnel between {host} and {others} {effect}"), hint)
}

/// Returns each private network, with the address of `node` if it has set that network up.
pub fn of_host(state: &State, node: NodeId) -> Vec<proto::Attachment> {
    let slot = state.nodes().get(&node).and_then(|member| member.slot);
    let mut attachments = Vec::new();
    for (name, network) in state.private_networks() {
        let is_set_up =
            state.node_info(node).is_some_and(|info| info.capabilities.contains(&Need::Network(name.clone())));
        let mut addresses = Vec::new();
        if is_set_up && let Some(slot) = slot {
            addresses.push(format!("{}/{}", network.subnet.host(slot), network.subnet.prefix()));
        }
        attachments.push(proto::Attachment { network: name.to_string(), addresses, dns_name: String::new() });
    }
    attachments
}
