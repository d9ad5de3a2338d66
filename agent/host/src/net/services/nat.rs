//! The rules of the table `ip blixard-services`, which translates connections to ready replicas in turn.
//!
//! The host's firewall needs no open port: these connections are forwarded, and all others are refused before it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use blixard_core::manifest::PublishedPort;
use blixard_core::network::Directory;

use super::COUNTER_PREFIX;
use super::frontend::{Entry, Frontend};
use crate::net::nft::braced;

const CHAINS: &str = "
    chain refuse {
        meta l4proto tcp reject with tcp reset
        reject
    }
    chain internal { }
    chain on-hosts { }
    chain published {
        ip daddr { 127.0.0.0/8, 169.254.0.0/16 } accept
    }
    chain prerouting {
        type nat hook prerouting priority -100;
    }
    chain output {
        type nat hook output priority -100;
        jump internal
        fib daddr type local goto published
    }
    chain postrouting {
        type nat hook postrouting priority 100;
    }
";

pub fn table(directory: &Directory, frontends: &[Frontend]) -> String {
    if frontends.is_empty() {
        return String::new();
    }
    let vms: BTreeSet<_> = frontends.iter().map(|frontend| &frontend.vm).collect();
    let mut text = CHAINS.to_owned();
    text.extend(vms.iter().map(|vm| format!("counter {COUNTER_PREFIX}{vm} {{ }}\n")));
    let mut append = |chain: &str, rule: &str| _ = writeln!(text, "chain {chain} {{\n{rule}\n}}");
    for (name, network) in &directory.networks {
        let subnet = network.settings.subnet;
        let from_guest = format!("iifname \"{}\"", name.bridge());
        append("published", &format!("ip daddr {subnet} accept"));
        append("prerouting", &format!("{from_guest} ip daddr {subnet} goto internal"));
        if !network.settings.nat {
            append("prerouting", &format!("{from_guest} accept"));
        } else if let Some(hosts) =
            braced(directory.protected_addresses().filter(IpAddr::is_ipv4).collect::<BTreeSet<_>>())
        {
            // A guest cannot reach other hosts, so its own takes their place. Only that knows the client for a firewall.
            append("prerouting", &format!("{from_guest} ip daddr {hosts} goto published"));
        }
    }
    append("prerouting", "fib daddr type local goto published");
    let mut floating = BTreeSet::new();
    for frontend in frontends {
        let action = action(frontend);
        match frontend.entry {
            Entry::Internal(ip) => append("internal", &format!("ip daddr {ip} {action}")),
            Entry::Published(PublishedPort { address: Some(ip), protocol, port, .. }) => {
                floating.insert(ip);
                append("published", &format!("ip daddr {ip} {protocol} dport {port} {action}"));
            }
            Entry::Published(PublishedPort { protocol, port, .. }) => {
                append("on-hosts", &format!("{protocol} dport {port} {action}"));
            }
        }
    }
    if let Some(floating) = braced(floating) {
        append("published", &format!("ip daddr {floating} meta l4proto != icmp goto refuse"));
    }
    append("published", "goto on-hosts");
    // A private network masquerades by itself.
    let on_lans = directory.services.by_vm.values().filter(|service| !service.is_private);
    if let Some(replicas) =
        braced(on_lans.flat_map(|service| &service.replicas).map(|one| one.ip).collect::<BTreeSet<_>>())
    {
        append("postrouting", &format!("ct status dnat ip daddr {replicas} masquerade"));
    }
    text
}

fn action(Frontend { vm, entry, targets }: &Frontend) -> String {
    let Some(numbered) = braced(targets.iter().enumerate().map(|(index, ip)| format!("{index} : {ip}"))) else {
        return "goto refuse".to_owned();
    };
    let port = if let Entry::Published(port) = entry { format!(" : {}", port.guest_port) } else { String::new() };
    format!("counter name \"{COUNTER_PREFIX}{vm}\" dnat to numgen inc mod {} map {numbered}{port}", targets.len())
}
