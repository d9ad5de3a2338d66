//! The rules of the table `ip blixard-firewall`, which check a connection that will have this host's address at the tap.
//!
//! That applies to services, to NAT, and to the host's unprivileged programs, such as tasks and guests with user networking.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_model::firewall::{FirewallDirectory, FirewallPolicy};
use blixard_model::manifest::Direction::Inbound;
use blixard_model::types::{AddressSet, Interval, NetworkName, VmName};

use super::rules::{self, PeerField};
use crate::plan::ruleset::{Ruleset, addresses, braced, each};
use crate::plan::services::sources::Sources;

const CLIENT: PeerField = PeerField { family: "ip", expression: "ct original ip saddr" };

/// Returns the rules for the time in which the services change. They keep the checks that only `previous` has.
pub fn transitional(
    previous: &BTreeMap<VmName, FirewallPolicy>,
    directory: &FirewallDirectory,
    sources: &Sources,
) -> Ruleset {
    let mut both = directory.clone();
    for (vm, before) in previous {
        if both.policies.get(vm).is_none_or(|policy| policy.translated.is_empty()) {
            both.policies.insert(vm.clone(), before.clone());
        }
    }
    ruleset(&both, sources)
}

pub fn ruleset(directory: &FirewallDirectory, sources: &Sources) -> Ruleset {
    let mut table = Ruleset::default();
    let mut owners = BTreeMap::new();
    for (vm, policy) in directory.policies.iter().filter(|(_, policy)| !policy.translated.is_empty()) {
        rules::add_counters(&mut table, vm, policy);
        let chain = rules::chain_name(vm, Inbound);
        let by_port =
            rules::add_peer_chains(&mut table, vm, &with_holder_as_host(policy, sources), Inbound, &[CLIENT], "accept");
        table.chain(&chain, by_port + &rules::final_drop(vm, Inbound));
        owners.extend(policy.translated.iter().map(|ip| (ip, format!("{ip} : goto {chain}"))));
    }

    let Some((guests, chains)) = braced(owners.keys()).zip(braced(owners.values())) else { return table };
    let check = format!(
        "ct state established tcp flags & (syn | ack) != syn accept
        ct state related accept
        ct direction reply accept
        ip daddr vmap {chains}"
    );
    table.chain("check", check);

    let forged = each(addresses(&directory.private_subnets, "ip"), |subnets| {
        let bridges = NetworkName::BRIDGE_PREFIX;
        format!("ct direction original ip saddr {subnets} iifname != \"{bridges}*\" ip daddr {guests} drop")
    });
    table.chain("published", forged + "goto check");

    // Each hook directly follows that of a translation.
    table.base_chain("prerouting", "filter hook prerouting priority -99", "ct status dnat goto published");
    table.base_chain("output", "filter hook output priority -99", "meta skuid != 0 goto check");
    table.base_chain(
        "postrouting",
        "filter hook postrouting priority 101",
        "ct status & (snat | dnat) == snat goto check",
    );
    table
}

/// Returns `policy` with rules that treat this host's floating addresses like its own. Only its programs can have them
/// as their source here: the kernel discards such packets from other machines, and a guest still has its private one.
fn with_holder_as_host(policy: &FirewallPolicy, sources: &Sources) -> FirewallPolicy {
    let mut policy = policy.clone();
    for rule in policy.rules.get_mut(&Inbound).into_iter().flatten() {
        for (&floating, &own) in &sources.host_addresses {
            let floating: AddressSet = [Interval::from(IpAddr::V4(floating))].into_iter().collect();
            rule.addresses = if rule.addresses.contains(IpAddr::V4(own)) {
                rule.addresses.intervals().chain(floating.intervals()).collect()
            } else {
                rule.addresses.without(&floating)
            };
        }
    }
    policy
}
