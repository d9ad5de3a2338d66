//! The rules of the table `ip blixard-firewall`, which check a connection that will have this host's address at the tap.
//!
//! That applies to services, to NAT, and to the host's unprivileged programs, such as tasks and guests with user networking.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use blixard_core::firewall::FirewallDirectory;
use blixard_core::manifest::Direction::Inbound;
use blixard_core::types::NetworkName;

use super::rules::{self, PeerField};
use crate::net::nft::{self, braced};

const CLIENT: PeerField = PeerField { family: "ip", expression: "ct original ip saddr" };

pub fn table(directory: &FirewallDirectory) -> String {
    let mut text = String::new();
    let mut owners = BTreeMap::new();
    for (vm, policy) in directory.policies.iter().filter(|(_, policy)| !policy.translated.is_empty()) {
        text += &rules::declare_counters(vm, policy);
        text += &rules::chains(vm, policy, Inbound, &[CLIENT], "accept");
        let chain = rules::chain_name(vm, Inbound);
        _ = writeln!(text, "chain {chain} {{\n{}\n}}", rules::final_drop(vm, Inbound));
        owners.extend(policy.translated.iter().map(|ip| (ip, format!("{ip} : goto {chain}"))));
    }
    let Some((guests, chains)) = braced(owners.keys()).zip(braced(owners.values())) else { return String::new() };
    let forged = nft::addresses(&directory.private_subnets, "ip").map(|subnets| {
        format!(
            "ct direction original ip saddr {subnets} iifname != \"{}*\" ip daddr {guests} drop",
            NetworkName::BRIDGE_PREFIX
        )
    });
    // Each hook directly follows that of a translation.
    format!(
        "{text}chain check {{
            ct state established tcp flags & (syn | ack) != syn accept
            ct state related accept
            ct direction reply accept
            ip daddr vmap {chains}
        }}
        chain published {{
            {forged}
            goto check
        }}
        chain prerouting {{
            type filter hook prerouting priority -99;
            ct status dnat goto published
        }}
        chain output {{
            type filter hook output priority -99;
            meta skuid != 0 goto check
        }}
        chain postrouting {{
            type filter hook postrouting priority 101;
            ct status & (snat | dnat) == snat goto check
        }}\n",
        forged = forged.unwrap_or_default()
    )
}
