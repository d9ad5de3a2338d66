//! Reads the main IPv4 routing table.

use std::net::Ipv4Addr;

pub struct Route {
    pub link: String,
    pub destination: Ipv4Addr,
    pub mask: Ipv4Addr,
    pub gateway: Option<Ipv4Addr>,
}

pub fn all() -> Vec<Route> {
    std::fs::read_to_string("/proc/net/route").unwrap_or_default().lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<Route> {
    let fields: Vec<_> = line.split_whitespace().collect();
    let address =
        |column: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(column)?, 16).ok()?.to_ne_bytes()));
    let gateway = address(2).filter(|ip| !ip.is_unspecified());
    Some(Route { destination: address(1)?, mask: address(7)?, gateway, link: fields[0].to_owned() })
}
