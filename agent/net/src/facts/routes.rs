//! The main IPv4 routing table.
//!
//! It is read from `/proc`, because the agent needs it too, and its sandbox forbids netlink.

use std::net::Ipv4Addr;

use blixard_host::net::link::is_private;
use blixard_host::net::proc_table;
use blixard_model::types::Subnet;
use ipnet::Ipv4Net;
use procfs::net::{RouteEntries, RouteEntry};

use super::links::has_private_name;

pub struct KernelRoute {
    pub link: String,
    /// Whether that link belongs to a private network.
    pub is_private: bool,
    pub destination: Ipv4Net,
    pub gateway: Option<Ipv4Addr>,
}

impl KernelRoute {
    fn new(entry: RouteEntry) -> Option<Self> {
        Some(Self {
            is_private: has_private_name(&entry.iface) && is_private(&entry.iface),
            destination: Ipv4Net::with_netmask(entry.destination, entry.mask).ok()?,
            gateway: Some(entry.gateway).filter(|ip| !ip.is_unspecified()),
            link: entry.iface,
        })
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }
}

pub fn read() -> Vec<KernelRoute> {
    let rows = proc_table::read::<RouteEntries>("/proc/net/route");
    rows.into_iter().flat_map(|row| row.0).filter_map(KernelRoute::new).collect()
}

/// Describes a route whose gateway or destination is in `subnet`. A host with a /32 address has its gateway in no subnet.
pub fn overlap(routes: &[KernelRoute], subnet: Subnet) -> Option<String> {
    routes.iter().filter(|route| !route.is_private).find_map(|route| {
        let destination = (route.destination.prefix_len() >= subnet.prefix()).then_some(route.destination.addr());
        let used = route.gateway.into_iter().chain(destination).find(|ip| subnet.overlaps(*ip, 32))?;
        Some(format!("{used} in a route on {}", route.link))
    })
}
