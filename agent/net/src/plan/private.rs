//! This host's part of the private networks. [`blixard_model::network`] has the invariants.
//!
//! ```text
//!   tap ── bx-NAME (bridge: gateway, DHCP, DNS, NAT) ── bxvID (VXLAN) ── blixard0 (WireGuard) ── other hosts
//! ```

pub mod dns;
pub mod links;
pub(crate) mod own_names;
pub(super) mod rules;

use std::collections::BTreeMap;

use blixard_model::network::Directory;
use blixard_model::types::{HostSlot, NetworkName, Subnet};

use crate::facts::links::{LinkAddress, NetworkLinks};
use crate::facts::{NetworkFacts, routes};

/// Returns the networks that this host must not create, with the reasons.
pub(super) fn refusals(directory: &Directory, facts: &NetworkFacts) -> BTreeMap<NetworkName, String> {
    let refusals = directory.networks.iter().filter_map(|(name, network)| {
        let why = if !facts.has_tunnel {
            "services.blixard.tunnel.enable is not set".to_owned()
        } else if directory.slot.is_none() {
            format!("{} other hosts have private networks, which is the limit", HostSlot::COUNT)
        } else {
            conflict(&name.bridge(), network.settings.subnet, directory, &facts.links)?
        };
        Some((name.clone(), why))
    });
    refusals.collect()
}

/// Returns what a new network would break on this host. One that exists is never removed for a later conflict.
fn conflict(bridge: &str, subnet: Subnet, directory: &Directory, links: &NetworkLinks) -> Option<String> {
    if links.index(bridge).is_some() && !links.is_private(bridge) {
        return Some(format!("another program has created a link named {bridge}"));
    }
    if links.addresses_of(bridge).any(|own| own.prefix == subnet.prefix() && subnet.overlaps(own.ip, 32)) {
        return None;
    }
    let local = links.addresses.iter().find(|own| subnet.overlaps(own.ip, own.prefix) && !links.is_private(&own.link));
    let peer = directory.peers.values().filter_map(|peer| peer.address.ip()).find(|ip| subnet.contains(*ip));
    let other = local.map(|LinkAddress { link, ip, prefix }| format!("{ip}/{prefix} on {link}"));
    let other = other.or(peer.map(|ip| format!("the host {ip}"))).or_else(|| routes::overlap(&links.routes, subnet))?;
    Some(format!("its subnet {subnet} overlaps {other}"))
}
