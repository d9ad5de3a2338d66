//! What this host has: links, addresses, routes, listening sockets and guests.

pub mod links;
pub mod listeners;
pub mod routes;
pub mod routing_rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_host::net::link;
use blixard_model::network::Directory;
use blixard_model::types::NetworkName;
use if_addrs::Interface;
use links::NetworkLinks;
use listeners::Listeners;
use routing_rules::RoutingRule;

use super::service::Options;

/// Exists while the host forwards only for Blixard's guests. `modules/host/forwarding.nix` creates and removes it.
const FORWARDING_MARKER: &str = "/run/blixard-forwarding-filter";

/// All that a [`Plan`](super::plan::NetworkPlan) needs besides the directory.
#[derive(Default)]
pub struct NetworkFacts {
    pub links: NetworkLinks,
    /// The ports of the host's own programs that a published port would displace.
    pub listeners: Listeners,
    pub routing_rules: Vec<RoutingRule>,
    /// The link-local addresses of the bridges, which health checks may use.
    pub link_local_addresses: Vec<IpAddr>,
    /// The addresses from which the host may connect to its guests.
    pub own_addresses: BTreeSet<IpAddr>,
    pub is_forwarding_off: bool,
    /// Whether the host must not route between its other links.
    pub filters_forwarding: bool,
    /// Whether the host takes part in private networks.
    pub has_tunnel: bool,
    /// The floating addresses that the host can have its provider route to it.
    pub provider_addresses: BTreeSet<Ipv4Addr>,
    /// A file that the program of such an address lacks. One that the service may not examine counts as present.
    pub missing_credentials: BTreeMap<Ipv4Addr, PathBuf>,
}

impl NetworkFacts {
    /// Omits the facts that are costly, unless `directory` needs them.
    pub(super) fn read(directory: &Directory, options: &Options) -> io::Result<Self> {
        let links = NetworkLinks::read()?;
        let assigned = if_addrs::get_if_addrs()?;
        let link_local =
            assigned.iter().filter(|own| own.ip().is_ipv6() && own.is_link_local() && link::is_bridge(&own.name));
        let credentials = options.provider_credentials.iter();
        Ok(Self {
            missing_credentials: credentials
                .filter(|(_, path)| matches!(path.try_exists(), Ok(false)))
                .cloned()
                .collect(),
            listeners: listeners::read(&directory.services, &links)?,
            routing_rules: routing_rules::read(),
            own_addresses: assigned.iter().filter(|own| !own.is_loopback()).map(Interface::ip).collect(),
            link_local_addresses: link_local.map(Interface::ip).collect(),
            is_forwarding_off: is_off("ip_forward"),
            filters_forwarding: Path::new(FORWARDING_MARKER).exists(),
            has_tunnel: options.tunnel_port.is_some(),
            provider_addresses: options.provider_addresses.iter().copied().collect(),
            links,
        })
    }
}

/// Returns whether the host has a network's bridge, but does not route what arrives there.
pub fn is_forwarding_off(network: &NetworkName) -> bool {
    is_off(&format!("conf/{}/forwarding", network.bridge()))
}

/// Returns whether no routing table leads to the IPv4 internet. Connecting a UDP socket sends nothing.
pub fn lacks_ipv4_route() -> bool {
    const DOCUMENTATION_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 199);
    let connected =
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.connect((DOCUMENTATION_ADDRESS, 9)));
    connected.is_err_and(|error| error.kind() == io::ErrorKind::NetworkUnreachable)
}

/// Returns the ports from which the kernel chooses for a socket that names none.
pub(super) fn ephemeral_ports() -> io::Result<RangeInclusive<u16>> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let mut ends = text.split_whitespace().filter_map(|port| port.parse().ok());
    let (first, last) = ends.next().zip(ends.next()).ok_or(io::ErrorKind::InvalidData)?;
    Ok(first..=last)
}

fn is_off(setting: &str) -> bool {
    fs::read_to_string(format!("/proc/sys/net/ipv4/{setting}")).is_ok_and(|value| value.trim() == "0")
}
