//! The rules of the table `inet blixard-loopback`, which keeps guests with user networking from their host's own ports.
//!
//! Their connections to any address of the host pass the loopback interface, which the host's firewall trusts. Only DNS
//! and the runner's forwards are allowed.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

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
const SYN: &str = "tcp flags & (syn | ack) == syn";
/// Identifies a connection before and after a translation.
const PORTS: &str = "ct original proto-src . ct original proto-dst";
const MAX_PENDING: u32 = 4096;

pub fn ruleset(networks: &[UserNetwork], ephemeral_ports: &RangeInclusive<u16>) -> Ruleset {
    let mut table = Ruleset::default();
    if networks.is_empty() {
        return table;
    }

    let mut by_unit = Vec::new();
    let mut translated = Vec::new();
    let mut arriving = Vec::new();
    for UserNetwork { cgroup, cgroup_id, forwards } in networks {
        // nftables stores a cgroup's id, so the chain is named after it: a new id changes the ruleset, which is then
        // installed again.
        let unit = format!("unit{cgroup_id}");
        let path = cgroup.strip_prefix(CGROUPS).unwrap_or(cgroup).display();
        let is_own = format!("socket cgroupv2 level {UNIT_LEVEL} \"{path}\"");
        by_unit.push(format!("{is_own} goto {unit}"));

        let mut allowed = each(forwards, allow);
        // QEMU reaches the program of a forward by connecting to an ephemeral port of its own. The listener is known
        // only when the SYN arrives, so the connection is recorded here and decided there.
        if !forwards.is_empty() {
            let pending = format!("{unit}.pending");
            let ports = format!("{}-{}", ephemeral_ports.start(), ephemeral_ports.end());
            table.dynamic_set(&pending, "inet_service . inet_service", "10s", MAX_PENDING);
            _ = writeln!(allowed, "ip daddr 127.0.0.1 tcp dport {ports} update @{pending} {{ {PORTS} }} accept");
            translated.push(format!("{SYN} {PORTS} @{pending} goto refuse"));
            arriving.push(format!("iif lo {SYN} {PORTS} @{pending} goto {unit}.listener"));
            table.chain(format!("{unit}.listener"), format!("{is_own} accept\ngoto refuse"));
        }
        table.chain(unit, allowed + "goto refuse");
    }

    // A container engine translates the ports that it publishes on 127.0.0.1, so this precedes all translations.
    table.base_chain("before-nat", "filter hook output priority mangle", "ip daddr 127.0.0.0/8 goto local");
    // What is translated at any other address is a published port.
    table.base_chain(
        "after-nat",
        "filter hook output priority filter",
        "ct status dnat goto translated\noif lo goto local",
    );
    table.base_chain("input", "filter hook input priority filter", arriving.join("\n"));
    table.chain("local", format!("{ALWAYS_ALLOWED}\n{}", by_unit.join("\n")));
    table.chain("translated", translated.join("\n"));
    table.chain("refuse", "meta l4proto tcp reject with tcp reset\nreject");
    table
}

fn allow(forward: &SocketAddr) -> String {
    let family = if forward.is_ipv4() { "ip" } else { "ip6" };
    format!("{family} daddr {} tcp dport {} accept", forward.ip(), forward.port())
}
