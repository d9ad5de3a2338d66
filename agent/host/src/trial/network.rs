//! The network of a copy: its taps on a bridge whose only other member is the sandbox. Nothing is routed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_sys::program::run_tool;
use ipnet::IpNet;
use rustix::net::{AddressFamily, SocketType, netdevice};

use super::protocol::System;
use crate::net::link::{link_local_address, parse_mac};
use crate::net::tap::Taps;
use crate::runner::Runner;

const BRIDGE: &str = "blixard-trial";
/// The address that a guest gets by DHCP if its own is unknown. It is reserved for documentation (RFC 5737).
const FALLBACK: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// Sets up the network. Returns the addresses at which the guest may be found, each with port 0.
pub fn create(system: &System, uid: u32, dnsmasq: &Path) -> io::Result<Vec<SocketAddr>> {
    // systemd starts a unit without its namespace if the kernel refuses that. A new one has no address but loopback.
    if let Some(link) = if_addrs::get_if_addrs()?.into_iter().find(|link| !link.is_loopback()) {
        return Err(io::Error::other(format!("its unit has no network namespace of its own, and sees {}", link.name)));
    }

    let runner = Runner::of(&system.unit.runner);
    let taps = Taps::from_runner(&runner).map_err(io::Error::other)?;
    if taps.names().is_empty() {
        return Ok(Vec::new());
    }
    taps.create_unattached(uid).map_err(io::Error::other)?;

    let addresses = Addresses::of(system, &runner);
    create_bridge(taps.names(), &addresses)?;
    // The error is ignored, because the host's kernel may have no IPv6.
    _ = add_ipv6_addresses(&addresses);
    if let Some(ip) = addresses.leased {
        serve_dhcp(dnsmasq, ip)?;
    }

    let mut candidates: Vec<_> = addresses.all.into_iter().map(|ip| SocketAddr::new(ip, 0)).collect();
    candidates.extend(link_local_addresses(&runner)?);
    Ok(candidates)
}

/// Creates the bridge with `taps` as its ports, and gives it an address next to each IPv4 address of the guest.
fn create_bridge(taps: &[String], guest: &Addresses) -> io::Result<()> {
    let mut commands = vec![format!("link add {BRIDGE} up type bridge")];
    for tap in taps {
        commands.push(format!("link set dev {tap} master {BRIDGE}"));
        // A guest that bridges two of its interfaces would otherwise create a loop.
        commands.push(format!("link set dev {tap} type bridge_slave isolated on"));
    }

    for ip in guest.all.iter().filter(|ip| ip.is_ipv4()) {
        commands.push(format!("address replace {} peer {ip} dev {BRIDGE}", neighbour(*ip)));
    }
    if let Some(ip) = guest.leased {
        commands.push(format!("address replace {}/24 dev {BRIDGE}", neighbour(ip.into())));
    }
    run_ip(&commands)
}

/// Gives the bridge an address next to each IPv6 address of the guest, and a link-local one.
fn add_ipv6_addresses(guest: &Addresses) -> io::Result<()> {
    let mut commands = Vec::new();
    for ip in guest.all.iter().filter(|ip| ip.is_ipv6()) {
        commands.push(format!("address replace {} peer {ip} dev {BRIDGE} nodad", neighbour(*ip)));
    }
    commands.push(format!("address replace fe80::1/64 dev {BRIDGE} nodad"));
    run_ip(&commands)
}

/// Returns the link-local addresses that the guest derives from its MAC addresses, scoped to the bridge.
fn link_local_addresses(runner: &Runner) -> io::Result<Vec<SocketAddr>> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let scope = netdevice::name_to_index(&socket, BRIDGE)?;

    let macs = runner.script().mac_addresses();
    let ips = macs.iter().filter_map(|mac| parse_mac(mac)).map(link_local_address);
    Ok(ips.map(|ip| SocketAddr::V6(SocketAddrV6::new(ip, 0, 0, scope))).collect())
}

#[derive(PartialEq, Eq, Debug)]
struct Addresses {
    /// Most likely first.
    all: Vec<IpAddr>,
    /// The address that DHCP offers, unless the guest is known not to need one.
    leased: Option<Ipv4Addr>,
}

impl Addresses {
    fn of(system: &System, runner: &Runner) -> Self {
        let unit = &system.unit;
        let configured = [unit.ips(), runner.static_addresses()].concat();
        let checked = [&unit.ready, &unit.live].into_iter().flatten().filter_map(|check| check.ip);
        let mut all: Vec<IpAddr> = Vec::new();
        for ip in checked.chain(configured.iter().copied()).chain(system.known_addresses.iter().copied()) {
            // A loopback address is not on the bridge: the hypervisor's user networking forwards its port.
            if !ip.is_loopback() && !all.contains(&ip) {
                all.push(ip);
            }
        }

        if configured.iter().any(IpAddr::is_ipv4) {
            return Self { all, leased: None };
        }

        // DHCP offers the guest its usual address, if one is known.
        if let Some(&IpAddr::V4(usual)) = all.iter().find(|ip| ip.is_ipv4()) {
            return Self { all, leased: Some(usual) };
        }
        all.push(IpAddr::V4(FALLBACK));
        Self { all, leased: Some(FALLBACK) }
    }
}

/// Returns an address next to `ip` that is usable in the same subnet, whatever its size from four addresses on.
fn neighbour(ip: IpAddr) -> IpAddr {
    let four = IpNet::new_assert(ip, IpNet::from(ip).max_prefix_len() - 2);
    four.hosts().find(|other| *other != ip && *other != four.network()).expect("two of the four are usable")
}

fn run_ip(commands: &[String]) -> io::Result<()> {
    run_tool(Command::new("ip").args(["-batch", "-"]), &(commands.join("\n") + "\n")).map(drop)
}

/// Offers `ip` with neither a router nor a name server, so that the guest does not wait for either. The server ends with
/// the unit.
fn serve_dhcp(dnsmasq: &Path, ip: Ipv4Addr) -> io::Result<()> {
    let mut server = Command::new(dnsmasq);
    server.args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=nobody", "--port=0"]);
    server.args(["--leasefile-ro", "--dhcp-authoritative", "--no-ping", "--quiet-dhcp", "--dhcp-option=option:router"]);
    server.arg(format!("--dhcp-range={ip},{ip},255.255.255.0,infinite"));
    server.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).spawn().map(drop)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use blixard_model::unit::{UnitAddresses, VmUnit};

    use super::*;
    use crate::launcher::tests::unit;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn the_sandbox_takes_neither_the_guests_address_nor_one_at_the_edge_of_a_subnet() {
        let of = |guest| neighbour(ip(guest)).to_string();
        assert_eq!(["10.0.0.1", "10.0.0.2", "10.0.0.254"].map(of), ["10.0.0.2", "10.0.0.1", "10.0.0.253"]);
        assert_eq!(["10.0.1.0", "10.0.0.255", "fd00::1"].map(of), ["10.0.1.1", "10.0.0.253", "fd00::2"]);
    }

    #[test]
    fn only_a_guest_without_a_configured_address_gets_a_lease_and_then_its_usual_address() {
        let of = |unit: VmUnit, known: &[&str]| {
            let known_addresses = known.iter().map(|text| ip(text)).collect();
            Addresses::of(&System { unit, known_addresses, settle: Duration::ZERO }, &Runner::new("/nowhere"))
        };
        let addresses = Some(Box::new(UnitAddresses { own: vec!["10.0.0.9/24".to_owned()], guarded: Vec::new() }));
        let assigned = of(VmUnit { addresses, ..unit("db-0") }, &["10.0.0.9"]);
        assert_eq!(assigned, Addresses { all: vec![ip("10.0.0.9")], leased: None });
        let checked = of(VmUnit { ready: "tcp://10.0.0.7:80".parse().ok(), ..unit("db-0") }, &["10.0.0.8"]);
        assert_eq!(checked.leased.map(IpAddr::V4), Some(ip("10.0.0.7")));
        assert_eq!(of(unit("db-0"), &[]), Addresses { all: vec![FALLBACK.into()], leased: Some(FALLBACK) });
    }
}
