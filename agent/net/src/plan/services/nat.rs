//! The rules of the table `ip blixard-services`, which translates connections to ready replicas in turn.
//!
//! The host's firewall needs no open port: these connections are forwarded, and all others are refused before it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use blixard_model::manifest::PublishedPort;
use blixard_model::network::Directory;
use blixard_model::types::NetworkName;

use super::return_routes::ReturnRoutes;
use super::{COUNTER_PREFIX, Frontend, ServiceEntry, ServicePlan};
use crate::plan::ruleset::{Ruleset, braced, each};

/// The first translation of a connection is final, so these rules precede Docker's, which have -100.
const DNAT_PRIORITY: i32 = -105;
const TO_THIS_HOST: &str = "fib daddr type local goto published";

pub fn ruleset(directory: &Directory, plan: &ServicePlan) -> Ruleset {
    let ServicePlan { frontends, provider_links, return_routes, sources, leaving, .. } = plan;
    let mut table = Ruleset::default();
    if frontends.is_empty() {
        return table;
    }

    let vms: BTreeSet<_> = frontends.iter().map(|frontend| &frontend.vm).collect();
    for vm in vms {
        table.counter(format!("{COUNTER_PREFIX}{vm}"));
    }

    let rules = FrontendRules::of(frontends);
    table.chain("refuse", "meta l4proto tcp reject with tcp reset\nreject");
    table.chain("internal", rules.internal.join("\n"));
    table.chain("on-hosts", rules.on_hosts.join("\n"));
    let closed = each(braced(leaving.closed_addresses()), |all| format!("ip daddr {all} meta l4proto tcp drop"));
    table.chain("published", closed + &published(directory, &rules.on_floating));

    // A provider delivers to the former holder until it has changed the route, so a host also translates the provider's
    // addresses that it does not hold.
    let delivered = each(provider_links, |(ip, link)| format!("iifname \"{link}\" ip daddr {ip} goto published"));
    let prerouting = from_guests(directory) + &delivered + TO_THIS_HOST;
    table.base_chain("arriving", &format!("nat hook prerouting priority {DNAT_PRIORITY}"), prerouting);
    let output = format!("jump internal\n{TO_THIS_HOST}");
    table.base_chain("from-host", &format!("nat hook output priority {DNAT_PRIORITY}"), output);
    table.base_chain("postrouting", "nat hook postrouting priority 100", masquerade(directory));

    if let Some(replies) = mark_replies(directory, return_routes) {
        let marking = replies + &sources.mark_outbound(&return_routes.marks);
        table.base_chain("replies", "filter hook prerouting priority -98", marking);
    }

    if let Some(all) = braced(&rules.floating_addresses) {
        // While an address moves, hosts and routers may pass its packets in a circle. The ICMP error at their expiry would
        // abort a TCP handshake that can still succeed.
        table.base_chain("loops", "filter hook forward priority 0", format!("ip daddr {all} ip ttl < 16 drop"));
    }

    sources.add_inbound_rules(&mut table, directory);
    table
}

/// The rules of the frontends, by the kind of address that clients connect to.
#[derive(Default)]
struct FrontendRules {
    internal: Vec<String>,
    on_hosts: Vec<String>,
    on_floating: Vec<String>,
    floating_addresses: BTreeSet<Ipv4Addr>,
}

impl FrontendRules {
    /// Returns the rules that translate the connections of `frontends`, and refuse all others to a floating address.
    fn of(frontends: &[Frontend]) -> Self {
        let mut rules = Self::default();
        for frontend in frontends {
            match frontend.entry {
                ServiceEntry::Internal(ip) => {
                    rules.internal.push(format!("ip daddr {ip} {}", translate(frontend, &frontend.targets)));
                }
                ServiceEntry::Published(port @ PublishedPort { address: Some(ip), .. }) => {
                    rules.floating_addresses.insert(ip);
                    for rule in of_published(frontend, port) {
                        rules.on_floating.push(format!("ip daddr {ip} {rule}"));
                    }
                }
                ServiceEntry::Published(port) => rules.on_hosts.extend(of_published(frontend, port)),
            }
        }

        if let Some(all) = braced(&rules.floating_addresses) {
            rules.on_floating.push(format!("ip daddr {all} meta l4proto != icmp goto refuse"));
        }
        rules
    }
}

/// Returns the rules that lead to the published ports. Loopback, link-local and private addresses have none.
fn published(directory: &Directory, on_floating: &[String]) -> String {
    format!(
        "ip daddr {{ 127.0.0.0/8, 169.254.0.0/16 }} accept
        {private}
        {on_floating}
        goto on-hosts",
        private = each(directory.networks.values(), |network| format!("ip daddr {} accept", network.settings.subnet)),
        on_floating = on_floating.join("\n"),
    )
}

/// The reply to a guest is not marked, because the table of an uplink has no route to a private network.
fn mark_replies(directory: &Directory, routes: &ReturnRoutes) -> Option<String> {
    let marks = braced(routes.marks.iter().map(|(ip, mark)| format!("{ip} : {mark:#x}")))?;
    let replicas = directory.services.by_vm.values().flat_map(|service| &service.replicas);
    let replicas = braced(replicas.map(|replica| replica.ip).collect::<BTreeSet<_>>())?;
    let to_guests = each(directory.networks.values(), |network| format!("ip daddr {} accept", network.settings.subnet));
    Some(format!(
        "{to_guests}ct status dnat ct direction reply ip saddr {replicas} meta mark set ct original ip daddr map {marks}\n"
    ))
}

/// A guest cannot reach other hosts, so its own takes their place. Only that knows the client for a firewall.
fn from_guests(directory: &Directory) -> String {
    let hosts = braced(directory.protected_addresses().filter(IpAddr::is_ipv4).collect::<BTreeSet<_>>());
    each(&directory.networks, |(name, network)| {
        let from_guest = format!("iifname \"{}\"", name.bridge());
        let outside = if network.settings.nat {
            each(&hosts, |hosts| format!("{from_guest} ip daddr {hosts} goto published"))
        } else {
            format!("{from_guest} accept")
        };
        format!("{from_guest} ip daddr {} goto internal\n{outside}", network.settings.subnet)
    })
}

/// A private network masquerades by itself.
fn masquerade(directory: &Directory) -> String {
    let on_lans = directory.services.by_vm.values().filter(|service| !service.is_private);
    let replicas: BTreeSet<_> = on_lans.flat_map(|service| &service.replicas).map(|replica| replica.ip).collect();
    each(braced(replicas), |replicas| format!("ct status dnat ip daddr {replicas} masquerade"))
}

/// Returns the rules of a published port, without its address.
fn of_published(frontend: &Frontend, port: PublishedPort) -> Vec<String> {
    let protocol = port.protocol;
    let displaced = frontend.displaced.iter().map(|listener| match listener.ip() {
        &Ipv4Addr::UNSPECIFIED => format!("{protocol} dport {} accept", listener.port()),
        ip => format!("ip daddr {ip} {protocol} dport {} accept", listener.port()),
    });
    let mut rules: Vec<_> = displaced.collect();
    let matching = format!("{protocol} dport {}", port.ports());
    let to_any = translate(frontend, &frontend.targets);
    let Some(local) = &frontend.local_targets else {
        rules.push(format!("{matching} {to_any}"));
        return rules;
    };
    // A floating address then moves to another replica's host, and TCP repeats the SYN.
    let is_moving = port.address.is_some() && local.is_empty() && !frontend.targets.is_empty();
    let to_local = if is_moving { "drop".to_owned() } else { translate(frontend, local) };
    rules.push(format!("iifname \"{}*\" {matching} {to_any}", NetworkName::BRIDGE_PREFIX));
    rules.push(format!("{matching} {to_local}"));
    rules
}

fn translate(Frontend { vm, entry, .. }: &Frontend, targets: &[Ipv4Addr]) -> String {
    let Some(numbered) = braced(targets.iter().enumerate().map(|(index, ip)| format!("{index} : {ip}"))) else {
        return "goto refuse".to_owned();
    };
    let port = match entry {
        ServiceEntry::Published(PublishedPort { guest_port, last_port: None, .. }) => format!(" : {guest_port}"),
        _ => String::new(),
    };
    format!("counter name \"{COUNTER_PREFIX}{vm}\" dnat to numgen inc mod {} map {numbered}{port}", targets.len())
}
