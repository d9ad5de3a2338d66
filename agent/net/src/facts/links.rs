//! The host's links, with their IPv4 addresses and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use blixard_host::files::names_in;
use blixard_host::net::link::{self, FLOATING_LABEL, GROUP, calls_netfilter};
use blixard_host::net::tap::SYS_CLASS_NET;
use ipnet::Ipv4Net;

use super::routes::{self, KernelRoute};

pub const TUNNEL: &str = "blixard0";

#[derive(Default)]
pub struct NetworkLinks {
    /// The links that have an address, or a name like those of private networks.
    pub by_name: BTreeMap<String, NetworkLink>,
    pub addresses: Vec<LinkAddress>,
    pub routes: Vec<KernelRoute>,
}

#[derive(Clone, Default)]
pub struct NetworkLink {
    pub index: u32,
    pub group: u32,
    pub is_up: bool,
    pub mtu: u32,
    pub mac: Option<String>,
    /// The index of its bridge.
    pub master: Option<u32>,
    /// Whether it is connected to neighbours that use ARP, without which an address cannot move.
    pub reaches_lan: bool,
    /// Whether it is a bridge that `br_netfilter` filters.
    pub calls_netfilter: bool,
}

pub struct LinkAddress {
    /// [`FLOATING_LABEL`] for a floating address.
    pub link: String,
    pub ip: Ipv4Addr,
    pub prefix: u8,
}

pub fn has_private_name(link: &str) -> bool {
    link == TUNNEL || link.starts_with("bx")
}

impl NetworkLink {
    fn read(name: &str) -> Option<Self> {
        let group = link::attribute(name, "netdev_group").unwrap_or_default();
        Some(Self {
            index: link::index(name)?,
            group,
            is_up: link::is_up(name),
            mtu: link::attribute(name, "mtu")?,
            mac: link::attribute(name, "address"),
            master: link::attribute(name, "master/ifindex"),
            reaches_lan: group != GROUP
                && link::attribute(name, "type") == Some(libc::ARPHRD_ETHER)
                && link::is_connected(name),
            calls_netfilter: link::is_bridge(name)
                && calls_netfilter("/sys/class".as_ref(), "/proc/sys/net".as_ref(), name, "iptables"),
        })
    }
}

impl NetworkLinks {
    pub(crate) fn read() -> io::Result<Self> {
        let mut names: BTreeSet<_> =
            names_in(SYS_CLASS_NET.as_ref())?.into_iter().filter(|name| has_private_name(name)).collect();
        let mut addresses = Vec::new();
        for (mut label, ip, prefix) in link::addresses()? {
            label.truncate(label.find(':').unwrap_or(label.len()));
            names.insert(label.clone());
            addresses.push(LinkAddress { link: label, ip, prefix });
        }
        let by_name = names.iter().filter_map(|name| Some((name.clone(), NetworkLink::read(name)?))).collect();
        Ok(Self { by_name, addresses, routes: routes::read() })
    }

    pub fn index(&self, link: &str) -> Option<u32> {
        Some(self.by_name.get(link)?.index)
    }

    pub fn is_private(&self, link: &str) -> bool {
        self.by_name.get(link).is_some_and(|link| link.group == GROUP)
    }

    pub fn calls_netfilter(&self, bridge: &str) -> bool {
        self.by_name.get(bridge).is_some_and(|link| link.calls_netfilter)
    }

    pub fn addresses_of(&self, link: &str) -> impl Iterator<Item = &LinkAddress> {
        self.addresses.iter().filter(move |address| address.link == link)
    }

    /// Returns the host's own addresses, at which a published port is reached.
    fn own_addresses(&self) -> impl Iterator<Item = &LinkAddress> {
        let all = self.addresses.iter();
        all.filter(|LinkAddress { link, ip, .. }| link != FLOATING_LABEL && !ip.is_loopback() && !self.is_private(link))
    }

    pub fn owns(&self, ip: Ipv4Addr) -> bool {
        self.own_addresses().any(|own| own.ip == ip)
    }

    pub fn has_floating(&self, ip: Ipv4Addr) -> bool {
        self.addresses_of(FLOATING_LABEL).any(|address| address.ip == ip)
    }

    /// Returns the links of the default routes, the preferred one first.
    pub fn uplinks(&self) -> impl Iterator<Item = &str> {
        self.routes.iter().filter(|route| route.is_default()).map(|route| route.link.as_str())
    }

    /// Returns the links in whose subnet `ip` is an ordinary address.
    pub fn leading_to(&self, ip: Ipv4Addr) -> impl Iterator<Item = &str> {
        let within = self.own_addresses().filter(move |own| {
            let subnet = Ipv4Net::new_assert(own.ip, own.prefix);
            subnet.network() < ip && ip < subnet.broadcast()
        });
        within.map(|own| own.link.as_str())
    }
}
