//! The tunnel's link, and the bridge and the VXLAN link of each private network.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;

use blixard_host::net::link::GROUP;
use blixard_model::network::{Directory, VXLAN_OVERHEAD, VXLAN_PORT};
use blixard_model::types::{HostSlot, NetworkName, Subnet};
use ipnet::Ipv4Net;

use crate::facts::links::{NetworkLinks, TUNNEL, has_private_name};
use crate::plan::ruleset::each;

pub(crate) fn vxlan(subnet: Subnet) -> String {
    format!("bxv{}", subnet.vni())
}

/// Returns the MAC address of a host's bridges.
pub(crate) fn host_mac(slot: HostSlot) -> String {
    format!("06:b1:78:00:00:{:02x}", slot.0)
}

/// Commands for `ip -batch`. They change nothing that is right, because each change wakes the network service.
#[derive(Debug, Default)]
pub struct LinkChanges {
    pub removals: String,
    pub tunnel: String,
    pub networks: BTreeMap<NetworkName, String>,
}

impl LinkChanges {
    pub(crate) fn new(directory: &Directory, links: &NetworkLinks) -> Self {
        let mut changes = Self::default();
        let mut wanted = Vec::new();
        if let Some((slot, largest_mtu)) = directory.slot.zip(directory.largest_mtu()) {
            let tunnel = WantedLink {
                name: TUNNEL.to_owned(),
                kind: "wireguard".to_owned(),
                mtu: largest_mtu + VXLAN_OVERHEAD,
                addresses: vec![(slot.tunnel_ip(), 24)],
                ..WantedLink::default()
            };
            changes.tunnel = tunnel.commands(links);
            wanted.push(tunnel.name);

            for name in directory.networks.keys() {
                let [bridge, vxlan] = of_network(directory, name, slot);
                changes.networks.insert(name.clone(), bridge.commands(links) + &vxlan.commands(links));
                wanted.extend([bridge.name, vxlan.name]);
            }
        }

        let own = links.by_name.keys().filter(|name| has_private_name(name) && links.is_private(name));
        changes.removals = each(own.filter(|name| !wanted.contains(name)), |name| format!("link delete dev {name}"));
        changes
    }

    pub fn is_empty(&self) -> bool {
        self.removals.is_empty() && self.tunnel.is_empty() && self.networks.values().all(String::is_empty)
    }
}

#[derive(Default)]
struct WantedLink {
    name: String,
    /// The arguments of `ip link add` after `type`.
    kind: String,
    mtu: u16,
    mac: Option<String>,
    master: Option<String>,
    /// The first is the source of what the host sends.
    addresses: Vec<(Ipv4Addr, u8)>,
}

fn of_network(directory: &Directory, name: &NetworkName, slot: HostSlot) -> [WantedLink; 2] {
    let settings = &directory.networks[name].settings;
    let subnet = settings.subnet;
    let mut addresses = vec![(subnet.host(slot), subnet.prefix()), (subnet.gateway(), 32)];
    // As secondary addresses, they are not the source of the host's own connections to them.
    addresses.extend(directory.services.internal(name.as_str()).map(|(_, ip)| (ip, subnet.prefix())));
    [
        WantedLink {
            name: name.bridge(),
            kind: "bridge forward_delay 0 mcast_snooping 0".to_owned(),
            mtu: settings.mtu,
            mac: Some(host_mac(slot)),
            master: None,
            addresses,
        },
        WantedLink {
            name: vxlan(subnet),
            // No task, and no guest with user networking, can send from these ports.
            kind: format!("vxlan id {} srcport 512 1023 dstport {VXLAN_PORT}", subnet.vni()),
            mtu: settings.mtu,
            master: Some(name.bridge()),
            ..WantedLink::default()
        },
    ]
}

impl WantedLink {
    /// Returns the commands that create or correct the link.
    fn commands(&self, links: &NetworkLinks) -> String {
        let Self { name, kind, mtu, .. } = self;
        let mac = self.mac.as_ref().map_or_default(|mac| format!(" address {mac}"));
        let master = self.master.as_ref().map_or_default(|bridge| format!(" master {bridge}"));

        let mut batch = String::new();
        if links.index(name).is_none() {
            _ = writeln!(batch, "link add name {name} group {GROUP}{mac} type {kind}");
        }
        if !self.is_configured(links) {
            _ = writeln!(batch, "link set dev {name} group {GROUP} mtu {mtu}{mac}{master} up");
        }

        let mut present: BTreeSet<_> = links.addresses_of(name).map(|address| (address.ip, address.prefix)).collect();
        if !present.is_empty() && self.addresses.first().is_some_and(|primary| !present.contains(primary)) {
            _ = writeln!(batch, "address flush dev {name} to 0.0.0.0/0");
            present.clear();
        }

        let wanted: BTreeSet<_> = self.addresses.iter().copied().collect();
        for (ip, prefix) in present.difference(&wanted) {
            _ = writeln!(batch, "address delete {ip}/{prefix} dev {name}");
        }
        for (ip, prefix) in self.addresses.iter().filter(|address| !present.contains(address)) {
            _ = writeln!(batch, "address add {ip}/{prefix} dev {name}");
        }

        if batch.is_empty() {
            batch.extend(self.missing_route(links));
        }
        batch
    }

    /// Returns the command that restores the route to the link's subnet, if another program has removed it.
    fn missing_route(&self, links: &NetworkLinks) -> Option<String> {
        let (ip, prefix) = self.addresses.first()?;
        let subnet = Ipv4Net::new_assert(*ip, *prefix).trunc();
        let exists =
            links.routes.iter().any(|route| route.link == self.name && route.destination.addr() == subnet.addr());
        (!exists).then(|| format!("route append {subnet} dev {} proto kernel src {ip}\n", self.name))
    }

    fn is_configured(&self, links: &NetworkLinks) -> bool {
        let Some(link) = links.by_name.get(&self.name) else { return false };
        link.group == GROUP
            && link.is_up
            && link.mtu == u32::from(self.mtu)
            && self.master.as_ref().is_none_or(|bridge| link.master.is_some() && link.master == links.index(bridge))
            && (self.mac.is_none() || link.mac == self.mac)
    }
}
