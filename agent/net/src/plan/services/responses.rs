//! The rules of the table `ip blixard-responses`, which count the forwarded SYNs to which a replica has not responded.
//!
//! A readiness check runs on the replica's own host. It misses a broken path from another host, a host firewall that
//! drops forwarded packets, and a published port that the guest's firewall does not open.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use crate::plan::ruleset::{Ruleset, braced};

const FROM: &str = "ip saddr . tcp sport";
const TO: &str = "ip daddr . tcp dport";

/// The chain follows the translation and the VM's firewall. A response suppresses the counting for longer than the time
/// between two readings. A skipped replica gets connections again once its count has expired.
pub fn ruleset(targets: &BTreeSet<SocketAddrV4>) -> Ruleset {
    let mut rules = Ruleset::default();
    let Some(targets) = braced(targets.iter().map(|one| format!("{} . {}", one.ip(), one.port()))) else {
        return rules;
    };
    rules.dynamic_set("responded", "ipv4_addr . inet_service", "10s", 65_535);
    rules.dynamic_set("pending", "ipv4_addr . inet_service", "1m", 65_535);
    let counting = format!(
        "tcp flags & (syn | rst) == 0 accept
        ct status dnat ct direction reply update @responded {{ {FROM} }} delete @pending {{ {FROM} }}
        ct status dnat tcp flags & syn == syn ip ttl > 1 {TO} != @responded {TO} {targets} update @pending {{ {TO} counter }}"
    );
    rules.base_chain("prerouting", "filter hook prerouting priority -98", counting);
    rules
}
