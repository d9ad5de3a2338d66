//! The rules of the table `netdev blixard-services`, which passes guests' TCP packets unchanged to a replica.
//!
//! The replica responds directly, so only the client's host knows of the connection. It remembers its choice in `flows`.
//! A host that does not, such as the target of the client's migration, repeats the choice. That gives the same replica
//! unless the connection's first choice was not ready, or the number of replicas has changed.

use std::fmt::Write as _;

use blixard_model::network::Directory;
use blixard_model::service::Backends;

use super::COUNTER_PREFIX;
use crate::facts::links::NetworkLinks;
use crate::plan::ruleset::{Ruleset, braced};

/// How long `flows` keeps a connection from its start.
pub const FLOW_SECONDS: u64 = 5 * 24 * 3600;
/// How long `flows` keeps a connection after the client has closed it.
pub const CLOSED_FLOW_SECONDS: u64 = 120;

const FLOW: &str = "ip saddr . tcp sport . ip daddr . tcp dport";
const SYN: &str = "tcp flags & (syn | ack) == syn";
const CLOSING: &str = "tcp flags & (fin | rst)";

pub fn ruleset(directory: &Directory, links: &NetworkLinks) -> Ruleset {
    let mut table = Ruleset::default();
    let timeout = format!("{}d", FLOW_SECONDS / (24 * 3600));
    table.dynamic_set("flows", "ipv4_addr . inet_service . ipv4_addr . inet_service : ipv4_addr", &timeout, 262_144);

    for name in directory.networks.keys() {
        let bridge = name.bridge();
        let services: Vec<_> = directory.services.internal(name.as_str()).collect();
        let addresses = braced(services.iter().map(|(_, ip)| ip));
        let Some((index, addresses)) = links.index(&bridge).zip(addresses) else { continue };

        let mut rules = format!(
            "ip daddr != {addresses} accept
            {SYN} delete @flows {{ {FLOW} : 0.0.0.0 }}
            {CLOSING} == 0 fwd ip to {FLOW} map @flows device \"{bridge}\"\n"
        );
        for (vm, ip) in services {
            let own = format!("{COUNTER_PREFIX}{vm}");
            _ = writeln!(rules, "ip daddr {ip} ip protocol tcp goto {own}");
            table.chain(&own, of_service(&directory.services.by_vm[vm], &own, &bridge));
            table.counter(own);
        }

        // A recreated bridge has no rules, so the chain is named after its index: a new index changes the ruleset,
        // which is then installed again.
        table.base_chain(
            format!("bridge{index}"),
            &format!("filter hook ingress device \"{bridge}\" priority 0"),
            rules,
        );
    }
    table
}

/// The kernel ignores a new value for a known flow, so the earliest choice counts. If `flows` is full, the last rules
/// make the same choice for each packet.
fn of_service(service: &Backends, counter: &str, bridge: &str) -> String {
    let mut replicas: Vec<_> = service.replicas.iter().filter(|replica| replica.has_address).collect();
    let mut text = format!("{SYN} reject with tcp reset\n");
    if replicas.iter().any(|replica| replica.is_ready) {
        replicas.retain(|replica| replica.is_ready);
        text = format!("{SYN} counter name \"{counter}\"\n");
    }

    let first: Vec<_> = replicas.iter().map(|replica| (usize::from(replica.number), replica.ip)).collect();
    let second = replicas.iter().map(|replica| replica.ip).enumerate().collect();
    let mut unrecorded = String::new();
    for (seed, count, choices) in [(1, service.declared, first), (2, replicas.len(), second)] {
        let hash = format!("jhash ip saddr . tcp sport mod {count} seed {seed}");
        text.extend(choices.iter().map(|(value, ip)| format!("{hash} == {value} add @flows {{ {FLOW} : {ip} }}\n")));
        let map = braced(choices.iter().map(|(value, ip)| format!("{value} : {ip}")));
        unrecorded.extend(map.map(|map| format!("fwd ip to {hash} map {map} device \"{bridge}\"\n")));
    }

    if let Some(any) = replicas.first() {
        _ = writeln!(text, "{CLOSING} != 0 update @flows {{ {FLOW} timeout {CLOSED_FLOW_SECONDS}s : {} }}", any.ip);
    }

    format!(
        "{text}fwd ip to {FLOW} map @flows device \"{bridge}\"\n{unrecorded}meta l4proto tcp reject with tcp reset\n"
    )
}
