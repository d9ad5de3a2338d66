//! Checks for host settings that can silently break VM networking: the firewall, anti-spoofing rules, tunnels and
//! macvtaps.

use blixard_proto::api as proto;

use super::{CheckVerdict, ClusterFacts, Host, fault, ok, or_ok, warning};

const START_TAPS: &str = "run `systemctl restart blixard-taps` on the host, and see `journalctl -u blixard-taps`";
const ALLOW_BRIDGED: &str = "set services.blixard.firewall.allowBridged = true, and list the bridge in \
                             services.blixard.firewall.bridges";

pub fn firewall(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(network) = &host.facts.network else { return Vec::new() };
    let bridges = host.facts.bridges.iter().filter(|bridge| bridge.netfilter);
    let findings = bridges.flat_map(|proto::Bridge { name, forward_filters, reverse_path_filters, .. }| {
        let cause = format!("br_netfilter passes the traffic of {name} through the firewall");
        let unknown = (!network.ruleset_fault.is_empty())
            .then(|| warning(format!("{cause}, whose rules cannot be read: {}", network.ruleset_fault), START_TAPS));
        let forward = forward_filters
            .iter()
            .map(|table| fault(format!("{cause}, and table {table} drops forwarded packets"), ALLOW_BRIDGED));
        // A reverse-path filter passes the sources that the host itself routes through this bridge.
        let reverse = reverse_path_filters.iter().map(|table| {
            let effect = format!("drops packets whose source the host does not route through {name}");
            warning(format!("{cause}, and the reverse-path filter in table {table} {effect}"), ALLOW_BRIDGED)
        });
        unknown.into_iter().chain(forward).chain(reverse).collect::<Vec<_>>()
    });
    let of_services = network.service_filters.iter().map(|table| {
        warning(
            format!("table {table} drops forwarded packets by default, and has no rule for published ports"),
            "accept connections with `ct status dnat` in its forward chain",
        )
    });
    or_ok(findings.chain(of_services), "no firewall rule was found that drops bridged traffic")
}

pub fn antispoofing(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(proto::HostNetwork { ruleset_fault, unguarded_taps, .. }) = &host.facts.network else { return Vec::new() };
    let finding = (!unguarded_taps.is_empty()).then(|| {
        let taps = unguarded_taps.join(", ");
        let found = match ruleset_fault.as_str() {
            "" => format!("no anti-spoofing rules for {taps}: VMs can use each other's addresses"),
            why => format!("cannot verify or restore the anti-spoofing rules for {taps}: {why}"),
        };
        fault(found, START_TAPS)
    });
    or_ok(finding.into_iter(), "no tap lacks its anti-spoofing rules")
}

pub fn private(Host { node, facts, .. }: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let mut findings = Vec::new();
    for proto::Attachment { network, addresses, .. } in &node.networks {
        findings.push(match addresses.first() {
            Some(address) => ok(format!("has the address {address} in the private network {network}")),
            None => warning(
                format!("has not set up the private network {network}, so it cannot run its VMs"),
                "set services.blixard.tunnel.enable on the host, or see `blixard status`",
            ),
        });
    }

    for peer in &node.broken_tunnels {
        findings.push(fault(format!("the tunnel to {peer} loses packets"), "see `blixard status`"));
    }

    if !node.networks.is_empty()
        && let Some(network) = &facts.network
    {
        for table in &network.private_filters {
            findings.push(warning(
                format!("table {table} drops packets by default, and has no rule for private networks"),
                "accept the input and the forwarding of the interfaces bx-* there; Blixard filters them itself",
            ));
        }
    }
    or_ok(findings.into_iter(), "no private network is declared")
}

pub fn macvtap(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(network) = &host.facts.network else { return Vec::new() };
    let findings = network.ipv6_macvtaps.iter().map(|name| {
        warning(
            format!("macvtap {name} has IPv6 enabled on the host, so the host takes its guest's IPv6 addresses"),
            format!("run `sysctl net/ipv6/conf/{name}/disable_ipv6=1` on the host, or restart the VM"),
        )
    });
    or_ok(findings, "no macvtap has IPv6 enabled on the host")
}

/// Returns the fault of a bridge whose taps lose large packets or hold its MTU down. `usual` is the MTU on most hosts.
pub fn tap_mtu(bridge: &proto::Bridge, usual: u32) -> Option<CheckVerdict> {
    /// The largest MTU of a tap.
    const MAX_TAP_MTU: u32 = 65_521;
    let proto::Bridge { name, mtu, uplinks, taps, .. } = bridge;
    let (tap, own) = taps.iter().min_by_key(|(tap, own)| (**own, *tap))?;
    let uplink = uplinks.values().copied().min().unwrap_or(*mtu);
    let (found, wanted) = if *own < MAX_TAP_MTU.min(*mtu) {
        (format!("{name} has MTU {mtu}, but its tap {tap} has only {own}, so large packets are dropped"), *mtu)
    } else if own == mtu && *mtu < uplink.min(usual) {
        let cause = format!("tap {tap} limits the MTU, unless that value is configured for {name}");
        (format!("{name} has MTU {mtu}, but {usual} on other hosts: {cause}"), uplink)
    } else {
        return None;
    };
    Some(fault(found, format!("{START_TAPS}; for another program's tap, run `ip link set {tap} mtu {wanted}`")))
}
