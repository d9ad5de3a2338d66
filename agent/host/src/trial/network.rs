//! The network of a copy: its taps on a bridge whose only other member is the sandbox. Nothing is routed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_sys::program::run_tool;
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
    let mut commands = vec![format!("link add {BRIDGE} up type bridge")];
    for tap in taps.names() {
        // A guest that bridges two of its interfaces must not create a loop.
        commands.push(format!("link set dev {tap} master {BRIDGE}"));
        commands.push(format!("link set dev {tap} type bridge_slave isolated on"));
    }
    let Addresses { all, leased } = Addresses::of(system, &runner);
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = all.iter().copied().partition(IpAddr::is_ipv4);
    commands.extend(ipv4.iter().map(|ip| format!("address replace {} peer {ip} dev {BRIDGE}", neighbour(*ip))));
    commands.extend(leased.map(|ip| format!("address replace {}/24 dev {BRIDGE}", neighbour(ip.into()))));
    run_ip(&commands)?;
    let own = ipv6.iter().map(|ip| format!("{} peer {ip}", neighbour(*ip))).chain(["fe80::1/64".to_owned()]);
    // The host's kernel may have no IPv6.
    _ = run_ip(&own.map(|own| format!("address replace {own} dev {BRIDGE} nodad")).collect::<Vec<_>>());
    if let Some(ip) = leased {
        serve_dhcp(dnsmasq, ip)?;
    }
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let scope = netdevice::name_to_index(&socket, BRIDGE)?;
    let macs = runner.script().mac_addresses();
    let link_local =
        macs.iter().filter_map(|mac| Some(SocketAddrV6::new(link_local_address(parse_mac(mac)?), 0, 0, scope)));
    Ok(all.into_iter().map(|ip| SocketAddr::new(ip, 0)).chain(link_local.map(SocketAddr::from)).collect())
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
        let mut all = Vec::new();
        for ip in checked.chain(configured.iter().copied()).chain(system.known_addresses.iter().copied()) {
            // Its port is forwarded by the hypervisor's user networking.
            if !ip.is_loopback() && !all.contains(&ip) {
                all.push(ip);
            }
        }
        let usual = all.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None });
        let leased = (!configured.iter().any(IpAddr::is_ipv4)).then(|| usual.unwrap_or(FALLBACK));
        all.extend(leased.filter(|_| usual.is_none()).map(IpAddr::V4));
        Self { all, leased }
    }
}

/// Returns an address next to `ip` that is usable in the same subnet, whatever its size from four addresses on.
fn neighbour(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & !3 | if ip.to_bits() & 3 == 1 { 2 } else { 1 }).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !3 | if ip.to_bits() & 3 == 1 { 2 } else { 1 }).into(),
    }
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
