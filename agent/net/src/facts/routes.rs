//! The main IPv4 routing table.
//!
//! It is read from `/proc`, because the agent needs it too, and its sandbox forbids netlink. `procfs` does not parse it,
//! because it rejects the whole table for one metric from 2^31 on, which some kernels print as a negative number.

use std::net::Ipv4Addr;

use blixard_host::net::link::is_private;
use blixard_model::types::Subnet;
use ipnet::Ipv4Net;

use super::links::has_private_name;

pub struct KernelRoute {
    pub link: String,
    /// Whether that link belongs to a private network.
    pub is_private: bool,
    pub destination: Ipv4Net,
    pub gateway: Option<Ipv4Addr>,
}

impl KernelRoute {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let address =
            |column: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(column)?, 16).ok()?.to_ne_bytes()));
        Some(Self {
            destination: Ipv4Net::with_netmask(address(1)?, address(7)?).ok()?,
            gateway: address(2).filter(|ip| !ip.is_unspecified()),
            link: fields[0].to_owned(),
            is_private: has_private_name(fields[0]) && is_private(fields[0]),
        })
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }
}

pub fn read() -> Vec<KernelRoute> {
    let table = std::fs::read("/proc/net/route").unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(KernelRoute::parse).collect()
}

/// Describes a route whose gateway or destination is in `subnet`. A host with a /32 address has its gateway in no subnet.
pub fn overlap(routes: &[KernelRoute], subnet: Subnet) -> Option<String> {
    routes.iter().filter(|route| !route.is_private).find_map(|route| {
        let destination = (route.destination.prefix_len() >= subnet.prefix()).then_some(route.destination.addr());
        let used = route.gateway.into_iter().chain(destination).find(|ip| subnet.overlaps(*ip, 32))?;
        Some(format!("{used} in a route on {}", route.link))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_kept_whatever_its_metric() {
        let route = KernelRoute::parse("eth0\t00000000\t0A00000A\t0003\t0\t0\t-1\t00000000\t0\t0\t0").unwrap();
        assert!(route.is_default());
        assert_eq!(route.gateway, Some(Ipv4Addr::new(10, 0, 0, 10)));
    }
}
