//! The rules of the table `netdev blixard-login`, which lets only root on a guest's own host connect to its login port.
//!
//! They match only the handshake and keep no state. Each direction covers what the other cannot see:
//!
//! * A SYN must come from a socket of root. That stops clients which have the host's address, through NAT or as its
//!   unprivileged programs.
//! * The guest's SYN-ACK must be for an address of the host. That stops a SYN that was hidden in fragments or tags, and
//!   one from a tap that root has opened for another program, whose packets count as root's.

use blixard_host::net::guests::Port;

use super::ruleset::Ruleset;
use crate::facts::NetworkFacts;

pub fn ruleset(facts: &NetworkFacts, ports: &[Port]) -> Ruleset {
    let mut table = Ruleset::default();
    if ports.iter().all(|port| port.login_port.is_none()) {
        return table;
    }

    table.set("own4", "ipv4_addr", facts.own_addresses.iter().filter(|ip| ip.is_ipv4()));
    table.set("own6", "ipv6_addr", facts.own_addresses.iter().filter(|ip| ip.is_ipv6()));
    table.chain("request", "meta skuid 0 accept\ndrop");
    table.chain("response", "ip daddr @own4 accept\nip6 daddr @own6 accept\ndrop");

    for Port { tap, index, login_port, .. } in ports {
        let Some(port) = login_port else { continue };
        // A recreated tap has no rules, so the chains are named after its index: a new index changes the ruleset, which
        // is then installed again.
        table.base_chain(
            format!("tap{index}.inbound"),
            &format!("filter hook egress device \"{tap}\" priority -10"),
            format!("tcp dport {port} tcp flags & (syn | ack) == syn goto request"),
        );
        table.base_chain(
            format!("tap{index}.outbound"),
            &format!("filter hook ingress device \"{tap}\" priority -10"),
            format!("tcp sport {port} tcp flags & (syn | ack) == syn | ack goto response"),
        );
    }
    table
}
