//! Access to a guest over the host's network: address discovery, TCP connections and traffic counters.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use blixard_model::types::{CheckMethod, HealthCheck, InstanceId};
use blixard_model::unit::{GuestAccess, VmUnit};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::net::TcpStream;

use crate::guest::exec::{GuestStream, network_port};
use crate::net::guests;
use crate::net::link::{self, link_local_address};
use crate::run_dir::{InstalledVm, RunDir};
use crate::runner::Runner;

/// Timeout for a TCP connection to one of a guest's addresses. Linux repeats a lost SYN or ARP request after one second,
/// so this allows for several losses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a pending connection attempt delays the attempt on the next address.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(800);
const SYS_CLASS_NET: &str = "/sys/class/net";
/// The size of an entry in a bridge's forwarding database (`struct __fdb_entry` in `linux/if_bridge.h`).
const FDB_ENTRY_BYTES: usize = 16;

type Mac = [u8; 6];

/// Why the host cannot connect to a port of a guest.
#[derive(Debug, thiserror::Error)]
pub enum GuestConnectError {
    #[error(
        "the address of {instance} is not known to its host\n\
         hint: declare the guest's address in `ready` or `live`, or first connect to the guest from its host"
    )]
    NoAddress { instance: InstanceId },
    #[error(
        "cannot reach {instance} from its host: the VM has no interface of type \"tap\" or \"bridge\"\n\
         hint: add such an interface, set `microvm.vsock.cid`, or use `blixard console {instance}`"
    )]
    NoTap { instance: InstanceId },
    #[error(
        "cannot connect to port {port} of {instance}: {ip} is not the guest's own address, and does not forward that port\n\
         hint: use a `host.port` of its microvm.forwardPorts, or put the VM on a private network"
    )]
    NotForwarded { instance: InstanceId, ip: IpAddr, port: u16 },
    #[error("cannot connect to {instance} at {at}")]
    NoPort { instance: InstanceId, at: SocketAddr, source: io::Error },
}

/// Returns the addresses and files that are needed to reach a local guest.
pub fn guest_access(run_dir: &RunDir, instance: &InstanceId) -> GuestAccess {
    let mut access = GuestAccess {
        login: run_dir.vm_login(instance).into_path(),
        alive: run_dir.vm_alive(instance).into_path(),
        failing: run_dir.vm_failing(instance).into_path(),
        readiness: run_dir.vm_readiness(instance).into_path(),
        last_addresses: run_dir.vm_addresses(instance).into_path(),
        ..GuestAccess::default()
    };
    let Ok(Some(InstalledVm { unit, work_dir, .. })) = run_dir.vm(instance).read() else { return access };

    access.addresses = addresses(&unit);
    access.login_port = Runner::of(&unit.runner).login_port();
    if !access.login.exists() && Runner::of(&unit.runner).has_guest_agent() {
        access.guest_agent = Some(work_dir);
    }
    access.forwarded_ports = Runner::of(&unit.runner).script().forwarded_ports();
    access
}

/// Returns a guest's addresses, each with port 0: only the declared address if there is one, and otherwise the
/// cluster-assigned and static addresses, followed by the discovered ones.
pub fn addresses(vm: &VmUnit) -> Vec<SocketAddr> {
    let declared = [&vm.ready, &vm.live].into_iter().flatten().find_map(|check| check.ip);
    if let Some(ip) = declared {
        return vec![SocketAddr::new(ip, 0)];
    }
    let assigned =
        vm.ips().into_iter().chain(Runner::of(&vm.runner).static_addresses()).map(|ip| SocketAddr::new(ip, 0));
    // A private network drops all other addresses, so a refused check would wait for them until its timeout.
    let on_lans: Vec<_> =
        guests::taps(vm).names().iter().filter(|tap| !link::is_private(&format!("{tap}/master"))).cloned().collect();
    assigned.chain(discover_addresses(&on_lans, Path::new(SYS_CLASS_NET))).collect()
}

/// Connects to a TCP port of a guest. Port 22 stands for the login port, if the runner names one.
///
/// # Errors
/// Fails if the guest has no known address, or none accepts the connection.
pub async fn connect(vm: &VmUnit, port: u16) -> Result<GuestStream, GuestConnectError> {
    let port = network_port(port, Runner::of(&vm.runner).login_port());
    let mut addresses = addresses(vm);
    for address in &mut addresses {
        address.set_port(port);
    }

    let instance = vm.instance.clone();
    // A user who may reach only this VM must not reach the other ports of a host.
    if let Some(first) = addresses.first().map(SocketAddr::ip)
        && !is_forwarded(vm, port)
    {
        let has_own_address = has_own_address(&Runner::of(&vm.runner));
        addresses.retain(|address| has_own_address && !is_of_this_host(*address));
        if addresses.is_empty() {
            return Err(GuestConnectError::NotForwarded { instance, ip: first, port });
        }
    }

    match connect_any(addresses).await {
        Some((_, Ok(connected))) => Ok(Box::new(connected)),
        Some((at, Err(source))) => Err(GuestConnectError::NoPort { instance, at, source }),
        None if guests::taps(vm).names().is_empty() => Err(GuestConnectError::NoTap { instance }),
        None => Err(GuestConnectError::NoAddress { instance }),
    }
}

/// Returns whether the VM's declaration says that `port` leads to the guest.
fn is_forwarded(vm: &VmUnit, port: u16) -> bool {
    let is_checked = |check: &HealthCheck| {
        check.ip.is_some() && matches!(check.method, CheckMethod::Tcp(own) | CheckMethod::Http(own, _) if own == port)
    };
    [&vm.ready, &vm.live].into_iter().flatten().any(is_checked)
        || Runner::of(&vm.runner).script().forwarded_ports().contains(&port)
}

/// Returns false if the guest has only user networking, so that any address at which it is found is a host's.
fn has_own_address(runner: &Runner) -> bool {
    let interfaces = [runner.tap_names(), runner.macvtap_lines()];
    !runner.script().has_own_network() || interfaces.iter().flatten().any(|list| !list.trim().is_empty())
}

/// Asks the kernel's routing table, and sends nothing.
fn is_of_this_host(address: SocketAddr) -> bool {
    let source_for = |bound: IpAddr, destination: SocketAddr| {
        let socket = UdpSocket::bind((bound, 0))?;
        socket.connect(destination)?;
        socket.local_addr()
    };
    match address.ip().to_canonical() {
        ip if ip.is_loopback() || ip.is_unspecified() => true,
        // With `ip_nonlocal_bind`, any address can be bound, but only a local one is a valid source.
        ip @ IpAddr::V4(_) => source_for(ip, (ip, address.port()).into()).is_ok(),
        ip @ IpAddr::V6(_) => source_for(Ipv6Addr::UNSPECIFIED.into(), address).is_ok_and(|source| source.ip() == ip),
    }
}

/// Tries `addresses` in order, with overlapping attempts as in RFC 8305. Returns the first connection, or else the
/// failure of the most preferred address.
async fn connect_any(addresses: Vec<SocketAddr>) -> Option<(SocketAddr, io::Result<TcpStream>)> {
    let attempt = |(rank, address): (usize, SocketAddr)| async move {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        (rank, address, connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())))
    };
    let mut untried = addresses.into_iter().enumerate();
    let mut pending = FuturesUnordered::new();
    let mut failures = BTreeMap::new();
    loop {
        pending.extend(untried.next().map(attempt));
        match tokio::time::timeout(NEXT_ADDRESS_DELAY, pending.next()).await {
            Ok(Some((_, address, Ok(connected)))) => return Some((address, Ok(connected))),
            Ok(Some((rank, address, failure))) => drop(failures.insert(rank, (address, failure))),
            Ok(None) => return failures.into_values().next(),
            Err(_still_pending) => {}
        }
    }
}

/// Returns the bytes that a guest has received and sent, or `None` if it has no tap.
pub fn traffic(vm: &VmUnit) -> (Option<u64>, Option<u64>) {
    let taps = guests::taps(vm);
    if taps.names().is_empty() {
        return (None, None);
    }

    // The counters are from the host's side: the host transmits what the guest receives.
    (sum_counter(taps.names(), "tx_bytes"), sum_counter(taps.names(), "rx_bytes"))
}

/// Returns the sum of one of the kernel's counters over `taps`, or `None` if that of any tap is unreadable.
fn sum_counter(taps: &[String], counter: &str) -> Option<u64> {
    let mut sum = 0;
    for tap in taps {
        let text = fs::read_to_string(format!("{SYS_CLASS_NET}/{tap}/statistics/{counter}")).ok()?;
        sum += text.trim().parse::<u64>().ok()?;
    }
    Some(sum)
}

/// Discovers the addresses of the guest behind `taps`: its IPv4 addresses in the host's ARP cache, and its IPv6
/// link-local addresses.
fn discover_addresses(taps: &[String], links: &Path) -> Vec<SocketAddr> {
    let arp_table = fs::read_to_string("/proc/net/arp").unwrap_or_default();

    let mut from_arp = Vec::new();
    let mut link_local = Vec::new();
    for tap in taps {
        let Some(port) = BridgePort::read(&links.join(tap)) else { continue };
        for mac in port.macs {
            from_arp.extend(arp_lookup(&format_mac(mac), &arp_table).into_iter().map(|ip| SocketAddr::new(ip, 0)));
            link_local.push(SocketAddr::V6(SocketAddrV6::new(link_local_address(mac), 0, 0, port.bridge_index)));
        }
    }

    [from_arp, link_local].concat()
}

/// A tap as a port of its bridge.
struct BridgePort {
    /// The MAC addresses that the bridge has learned on the port.
    macs: Vec<Mac>,
    /// The interface index of the bridge, which is the scope of link-local addresses.
    bridge_index: u32,
}

impl BridgePort {
    /// Reads the port from a tap's directory in sysfs. Returns `None` if the tap is not attached to a bridge.
    fn read(tap: &Path) -> Option<Self> {
        let number = u16::try_from(read_number(&tap.join("brport/port_no"), 16)?).ok()?;
        let bridge = tap.join("master");
        let table = fs::read(bridge.join("brforward")).ok()?;
        let bridge_index = read_number(&bridge.join("ifindex"), 10)?;
        Some(Self { macs: macs_on_port(number, &table), bridge_index })
    }
}

/// Returns the number in a sysfs file.
fn read_number(path: &Path, radix: u32) -> Option<u32> {
    let text = fs::read_to_string(path).ok()?;
    u32::from_str_radix(text.trim().trim_start_matches("0x"), radix).ok()
}

fn format_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Returns the MAC addresses that a bridge has learned on `port`.
fn macs_on_port(port: u16, table: &[u8]) -> Vec<Mac> {
    let (entries, _) = table.as_chunks::<FDB_ENTRY_BYTES>();
    let is_on_port =
        |entry: &&[u8; FDB_ENTRY_BYTES]| u16::from_le_bytes([entry[6], entry[12]]) == port && entry[7] == 0;
    entries.iter().filter(is_on_port).map(|entry| std::array::from_fn(|byte| entry[byte])).collect()
}

/// Returns the IP addresses of `mac` in the ARP table. Skips entries without flags, which no longer respond.
///
/// `procfs` would reject the whole table for the neighbour of a tunnel, which has no hardware address.
fn arp_lookup(mac: &str, arp_table: &str) -> Vec<IpAddr> {
    let rows = arp_table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let matching = rows.filter(|row| row.get(3) == Some(&mac) && row[2] != "0x0");
    matching.filter_map(|row| row[0].parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_vm_without_a_tap_is_reported_as_such() {
        let runner = format!("/nix/store/{}-web", "a".repeat(32)).parse().unwrap();
        let error = connect(&VmUnit::new("web-0".parse().unwrap(), runner), 22).await.err().unwrap();
        assert!(matches!(error, GuestConnectError::NoTap { .. }), "{error}");
    }

    /// Returns a listener whose queue is full, so that the kernel drops further SYNs, and the connection that fills it.
    async fn congested_listener() -> (tokio::net::TcpListener, TcpStream) {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let queued = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (listener, queued)
    }

    #[tokio::test]
    async fn a_connection_survives_a_lost_syn() {
        let (listener, _queued) = congested_listener().await;
        let mut connecting = Box::pin(connect_any(vec![listener.local_addr().unwrap()]));
        assert!(futures_util::FutureExt::now_or_never(&mut connecting).is_none());
        listener.accept().await.unwrap();
        connecting.await.unwrap().1.unwrap();
    }

    #[tokio::test]
    async fn an_unresponsive_address_does_not_hide_the_next_one() {
        let (unresponsive, _queued) = congested_listener().await;
        let working = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&unresponsive, &working].map(|listener| listener.local_addr().unwrap());
        let began = std::time::Instant::now();
        let (address, connected) = connect_any(addresses.into()).await.unwrap();
        assert_eq!((address, connected.is_ok()), (addresses[1], true));
        assert!(began.elapsed() < CONNECT_TIMEOUT);
    }

    #[test]
    fn a_guest_is_discovered_from_the_bridge_fdb_and_the_arp_table() {
        let entry = |mac: u8, port, is_local| [[2, 0, 0, 0, 1, mac, port, is_local], [0; 8]].concat();
        let table = [entry(1, 1, 1), entry(0xab, 2, 0), entry(3, 3, 0)].concat();
        assert_eq!(macs_on_port(2, &table), [[2, 0, 0, 0, 1, 0xab]]);
        assert_eq!(format_mac([2, 0, 0, 0, 1, 0xab]), "02:00:00:00:01:ab");
        assert_eq!(macs_on_port(1, &table), [[0; 6]; 0], "the bridge's own address is ignored");
        let arp_table = "IP address       HW type     Flags       HW address            Mask     Device\n\
            192.168.1.99     0x1         0x0         02:00:00:00:01:ab     *        br0\n\
            192.168.1.100    0x1         0x2         02:00:00:00:01:ab     *        br0\n";
        assert_eq!(arp_lookup("02:00:00:00:01:ab", arp_table), ["192.168.1.100".parse::<IpAddr>().unwrap()]);
        assert_eq!(arp_lookup("02:00:00:00:01:03", arp_table), [] as [IpAddr; 0]);
        assert_eq!(link_local_address([2, 0, 0, 0, 1, 0xab]).to_string(), "fe80::ff:fe00:1ab");
    }
}
