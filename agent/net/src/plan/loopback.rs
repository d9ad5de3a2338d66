//! The rules of the table `inet blixard-loopback`, which keeps guests with user networking from their host's own ports.
//!
//! Their connections to any address of the host pass the loopback interface, which the host's firewall trusts. Only DNS
//! and the runner's forwards are allowed.

use std::net::SocketAddr;

use blixard_host::net::user_networks::UserNetwork;

use super::ruleset::{Ruleset, each};

/// nftables finds a cgroup by its path below this directory.
const CGROUPS: &str = "/sys/fs/cgroup";
/// A unit's cgroup is in a slice within `blixard.slice`.
const UNIT_LEVEL: u8 = 3;
/// The hypervisor may answer local clients of its own ports, and passes DNS queries to the host's resolver.
const ALWAYS_ALLOWED: &str = "
    tcp flags & (syn | ack) != syn accept
    meta l4proto != tcp ct direction reply accept
    meta l4proto { tcp, udp } th dport 53 accept";

pub fn ruleset(networks: &[UserNetwork]) -> Ruleset {
    let mut table = Ruleset::default();
    if networks.is_empty() {
        return table;
    }

    // A container engine translates the ports that it publishes on 127.0.0.1, so this precedes all translations.
    table.base_chain("before-nat", "filter hook output priority mangle", "ip daddr 127.0.0.0/8 goto local");
    // What is translated at any other address is a published port.
    table.base_chain("after-nat", "filter hook output priority filter", "ct status dnat accept\noif lo goto local");

    // nftables stores a cgroup's id, so the chain is named after it: a new id changes the ruleset, which is then
    // installed again.
    let by_unit = each(networks, |UserNetwork { cgroup, cgroup_id, .. }| {
        let path = cgroup.strip_prefix(CGROUPS).unwrap_or(cgroup).display();
        format!("socket cgroupv2 level {UNIT_LEVEL} \"{path}\" goto unit{cgroup_id}")
    });
    table.chain("local", format!("{ALWAYS_ALLOWED}\n{by_unit}"));

    for UserNetwork { cgroup_id, forwards, .. } in networks {
        table.chain(format!("unit{cgroup_id}"), each(forwards, allow) + "goto refuse");
    }
    table.chain("refuse", "meta l4proto tcp reject with tcp reset\nreject");
    table
}

fn allow(forward: &SocketAddr) -> String {
    let family = if forward.is_ipv4() { "ip" } else { "ip6" };
    format!("{family} daddr {} tcp dport {} accept", forward.ip(), forward.port())
}
