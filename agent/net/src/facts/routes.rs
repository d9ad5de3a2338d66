//! The main IPv4 routing table.

use std::net::Ipv4Addr;

use blixard_host::net::link::is_private;
use blixard_model::types::Subnet;

use super::links::has_private_name;

pub struct Route {
    pub link: String,
    /// Whether that link belongs to a private network.
    pub is_private: bool,
    pub destination: Ipv4Addr,
    pub mask: Ipv4Addr,
    pub gateway: Option<Ipv4Addr>,
}

pub fn read() -> Vec<Route> {
    std::fs::read_to_string("/proc/net/route").unwrap_or_default().lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<Route> {
    let fields: Vec<_> = line.split_whitespace().collect();
    let address =
        |column: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(column)?, 16).ok()?.to_ne_bytes()));
    Some(Route {
        destination: address(1)?,
        mask: address(7)?,
        gateway: address(2).filter(|ip| !ip.is_unspecified()),
        link: fields[0].to_owned(),
        is_private: has_private_name(fields[0]) && is_private(fields[0]),
    })
}

/// Describes a route whose gateway or destination is in `subnet`. A host with a /32 address has its gateway in no subnet.
pub fn overlap(routes: &[Route], subnet: Subnet) -> Option<String> {
    routes.iter().filter(|route| !route.is_private).find_map(|route| {
        let destination = (route.mask >= subnet.netmask()).then_some(route.destination);
        let used = route.gateway.into_iter().chain(destination).find(|ip| subnet.overlaps(*ip, 32))?;
        Some(format!("{used} in a route on {}", route.link))
    })
}
