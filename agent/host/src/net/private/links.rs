//! The tunnel's link, and the bridge and the VXLAN link of each private network.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;

use blixard_core::network::{Directory, VXLAN_OVERHEAD, VXLAN_PORT};
use blixard_core::types::{HostSlot, NetworkName, Subnet};
use blixard_sys::program::run_tool;

use crate::files::names_in;
use crate::net::tap::SYS_CLASS_NET;
use crate::net::{link, routes};

pub const TUNNEL: &str = "blixard0";
/// The link group that marks these links. No link of another group is removed.
const GROUP: u32 = 7425;

pub fn is_own(link: &str) -> bool {
    link::attribute(link, "netdev_group") == Some(GROUP)
}

pub fn vxlan(subnet: Subnet) -> String {
    format!("bxv{}", subnet.vni())
}

/// Returns the MAC address of a host's bridges.
pub fn host_mac(slot: HostSlot) -> String {
    format!("06:b1:78:00:00:{:02x}", slot.0)
}

/// A link as it should be.
#[derive(Default)]
pub struct Link {
    name: String,
    /// The arguments of `ip link add` after `type`.
    kind: String,
    mtu: u16,
    mac: Option<String>,
    master: Option<String>,
    /// The first is the source of what the host sends.
    addresses: Vec<(Ipv4Addr, u8)>,
}

/// Returns the links in the order of their creation.
pub fn wanted(directory: &Directory) -> Vec<Link> {
    let Some((slot, largest_mtu)) = directory.slot.zip(directory.largest_mtu()) else { return Vec::new() };
    let mut links = vec![Link {
        name: TUNNEL.to_owned(),
        kind: "wireguard".to_owned(),
        mtu: largest_mtu + VXLAN_OVERHEAD,
        addresses: vec![(slot.tunnel_ip(), 24)],
        ..Link::default()
    }];
    for (name, network) in &directory.networks {
        let subnet = network.settings.subnet;
        let mut addresses = vec![(subnet.host(slot), subnet.prefix()), (subnet.gateway(), 32)];
        // As secondary addresses, they are not the source of the host's own connections to them.
        addresses.extend(directory.services.internal(name.as_str()).map(|(_, ip)| (ip, subnet.prefix())));
        links.push(Link {
            name: name.bridge(),
            kind: "bridge forward_delay 0 mcast_snooping 0".to_owned(),
            mtu: network.settings.mtu,
            mac: Some(host_mac(slot)),
            master: None,
            addresses,
        });
        links.push(Link {
            name: vxlan(subnet),
            // No task, and no guest with user networking, can send from these ports.
            kind: format!("vxlan id {} srcport 512 1023 dstport {VXLAN_PORT}", subnet.vni()),
            mtu: network.settings.mtu,
            master: Some(name.bridge()),
            ..Link::default()
        });
    }
    links
}

/// Returns what a new network would break on this host. One that exists is never removed for a later conflict.
pub fn conflict(name: &NetworkName, subnet: Subnet, directory: &Directory) -> Option<String> {
    let bridge = name.bridge();
    if link::index(&bridge).is_some() && !is_own(&bridge) {
        return Some(format!("another program has created a link named {bridge}"));
    }
    let all = link::addresses().ok()?;
    if all.iter().any(|(link, ip, prefix)| *link == bridge && *prefix == subnet.prefix() && subnet.overlaps(*ip, 32)) {
        return None;
    }
    let local = all.into_iter().find(|(link, ip, prefix)| subnet.overlaps(*ip, *prefix) && !is_own(link));
    let peer = directory.peers.values().filter_map(|peer| peer.address.ip()).find(|ip| subnet.contains(*ip));
    let other = local.map(|(link, ip, prefix)| format!("{ip}/{prefix} on {link}"));
    let other = other.or(peer.map(|ip| format!("the host {ip}"))).or_else(|| route_within(subnet))?;
    Some(format!("its subnet {subnet} overlaps {other}"))
}

/// Describes a route whose gateway or destination is in `subnet`. A host with a /32 address has its gateway in no subnet.
pub fn route_within(subnet: Subnet) -> Option<String> {
    routes::all().into_iter().filter(|route| !is_own(&route.link)).find_map(|route| {
        let destination = (route.mask >= subnet.netmask()).then_some(route.destination);
        let used = route.gateway.into_iter().chain(destination).find(|ip| subnet.overlaps(*ip, 32))?;
        Some(format!("{used} in a route on {}", route.link))
    })
}

pub fn remove_others(wanted: &[Link]) -> io::Result<()> {
    for name in names_in(SYS_CLASS_NET.as_ref())? {
        let may_be_own = name == TUNNEL || name.starts_with("bx");
        if may_be_own && is_own(&name) && wanted.iter().all(|link| link.name != name) {
            run_tool(Command::new("ip").args(["link", "delete", "dev", &name]), "")?;
        }
    }
    Ok(())
}

pub fn sync(wanted: &[Link]) -> io::Result<()> {
    let addresses = link::addresses()?;
    wanted.iter().try_for_each(|link| link.sync(&addresses))
}

impl Link {
    /// Creates or corrects the link. It changes nothing that is right, because each change wakes the tap service.
    fn sync(&self, addresses: &[(String, Ipv4Addr, u8)]) -> io::Result<()> {
        let Self { name, kind, mtu, .. } = self;
        let mac = self.mac.as_ref().map(|mac| format!("address {mac}")).unwrap_or_default();
        let master = self.master.as_ref().map(|bridge| format!("master {bridge}")).unwrap_or_default();
        let mut batch = String::new();
        if link::index(name).is_none() {
            _ = writeln!(batch, "link add name {name} group {GROUP} {mac} type {kind}");
        }
        if !self.is_configured() {
            _ = writeln!(batch, "link set dev {name} group {GROUP} mtu {mtu} {mac} {master} up");
        }
        let mut present: BTreeSet<_> =
            addresses.iter().filter(|(link, ..)| link == name).map(|(_, ip, prefix)| (*ip, *prefix)).collect();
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
            batch.extend(self.missing_route());
        }
        if batch.is_empty() {
            return Ok(());
        }
        let result = run_tool(Command::new("ip").args(["-batch", "-"]), &batch);
        result.map(drop).map_err(|error| io::Error::other(format!("cannot set up {name} ({kind}): {error}")))
    }

    /// Returns the command that restores the route to the link's subnet, if another program has removed it.
    fn missing_route(&self) -> Option<String> {
        let (ip, prefix) = self.addresses.first()?;
        let base = ip & Ipv4Addr::from_bits(u32::MAX << (32 - prefix));
        let exists = routes::all().iter().any(|route| route.link == self.name && route.destination == base);
        (!exists).then(|| format!("route append {base}/{prefix} dev {} proto kernel src {ip}\n", self.name))
    }

    fn is_configured(&self) -> bool {
        is_own(&self.name)
            && link::is_up(&self.name)
            && link::attribute(&self.name, "mtu") == Some(self.mtu)
            && link::attribute(&self.name, "master/ifindex") == self.master.as_deref().and_then(link::index)
            && (self.mac.is_none() || link::attribute(&self.name, "address") == self.mac)
    }
}
