//! The addresses and ports on which the host's own programs listen.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use blixard_host::net::netlink;
use blixard_model::manifest::{Protocol, PublishedPort};
use blixard_model::service::ServiceDirectory;
use netlink_packet_core::DefaultMessage;
use procfs::{ProcResult, net};
use rustix::net::netlink::SOCK_DIAG;

use super::ephemeral_ports;
use super::links::NetworkLinks;

/// The host's addresses on which each port has a listener. The unspecified address stands for all.
pub type Listeners = BTreeMap<(Protocol, u16), BTreeSet<Ipv4Addr>>;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `TCPF_LISTEN`, and `TCPF_CLOSE` for UDP sockets without a peer.
const LISTENING_STATES: u32 = (1 << 10) | (1 << 7);
/// The size of `struct inet_diag_msg`, which ends with the inode.
const DIAG_MESSAGE_BYTES: usize = 72;
const INET_DIAG_SKV6ONLY: u16 = 11;

struct Socket {
    ip: IpAddr,
    port: u16,
    inode: u64,
}

impl Socket {
    /// Returns `None` for a socket with a peer.
    fn listening(local: SocketAddr, remote: SocketAddr, inode: u64) -> Option<Self> {
        (remote.port() == 0).then_some(Self { ip: local.ip(), port: local.port(), inode })
    }

    /// Returns whether the socket takes its port from `published`.
    ///
    /// A UDP client looks like a listener, but needs no exception: its replies belong to a tracked flow. So within a
    /// range, an ephemeral port counts only if it is the kernel's own, such as a tunnel's, which has no inode.
    fn takes(&self, published: &PublishedPort, ephemeral: &RangeInclusive<u16>) -> bool {
        let is_udp_range = published.protocol == Protocol::Udp && published.last_port.is_some();
        let is_client = is_udp_range && ephemeral.contains(&self.port) && self.inode != 0;
        published.translate(self.port).is_some() && !is_client
    }
}

/// Returns the listeners that IPv4 clients reach on the ports that `services` publish on every host.
pub(super) fn read(services: &ServiceDirectory, links: &NetworkLinks) -> io::Result<Listeners> {
    let mut listeners = Listeners::new();
    for protocol in Protocol::ALL {
        let published = services.by_vm.values().flat_map(|service| &service.settings.publish);
        let on_hosts = published.filter(|port| port.address.is_none() && port.protocol == protocol);
        let on_hosts: Vec<_> = on_hosts.collect();
        if on_hosts.is_empty() {
            continue;
        }
        let ephemeral = ephemeral_ports()?;
        let is_wanted = |socket: &Socket| on_hosts.iter().any(|port| socket.takes(port, &ephemeral));
        for (ip, port) in ipv4_listeners(protocol, is_wanted)? {
            if ip.is_unspecified() || links.owns(ip) {
                listeners.entry((protocol, port)).or_default().insert(ip);
            }
        }
    }
    Ok(listeners)
}

fn ipv4_listeners(protocol: Protocol, is_wanted: impl Fn(&Socket) -> bool) -> io::Result<Vec<(Ipv4Addr, u16)>> {
    let mut sockets = listening_sockets(protocol).map_err(io::Error::other)?;
    sockets.retain(is_wanted);
    if sockets.iter().any(|socket| socket.ip == Ipv6Addr::UNSPECIFIED) {
        // Without sock_diag, such a listener may serve IPv4, so it keeps its port.
        let ipv6_only = ipv6_only_inodes(protocol).unwrap_or_default();
        sockets.retain(|socket| !ipv6_only.contains(&socket.inode));
    }
    let reached = sockets.iter().filter_map(|socket| match socket.ip.to_canonical() {
        IpAddr::V4(ip) => Some((ip, socket.port)),
        IpAddr::V6(ip) => ip.is_unspecified().then_some((Ipv4Addr::UNSPECIFIED, socket.port)),
    });
    Ok(reached.collect())
}

/// A kernel without IPv6 has no tables for it.
fn listening_sockets(protocol: Protocol) -> ProcResult<Vec<Socket>> {
    Ok(match protocol {
        Protocol::Tcp => {
            let all = net::tcp()?.into_iter().chain(net::tcp6().unwrap_or_default());
            all.filter_map(|one| Socket::listening(one.local_address, one.remote_address, one.inode)).collect()
        }
        Protocol::Udp => {
            let all = net::udp()?.into_iter().chain(net::udp6().unwrap_or_default());
            all.filter_map(|one| Socket::listening(one.local_address, one.remote_address, one.inode)).collect()
        }
    })
}

/// Returns the inodes of the listeners with the option `IPV6_V6ONLY`; see `sock_diag(7)`.
fn ipv6_only_inodes(protocol: Protocol) -> io::Result<BTreeSet<u64>> {
    const AF_INET6: u8 = 10;
    const ANY_SOCKET: [u8; 48] = [0; 48];
    let number = match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    };
    let request = [&[AF_INET6, number, 0, 0][..], &LISTENING_STATES.to_ne_bytes(), &ANY_SOCKET].concat();
    let messages = netlink::dump(Some(SOCK_DIAG), DefaultMessage::new(SOCK_DIAG_BY_FAMILY, request))?;
    let inodes = messages.iter().filter_map(|message| {
        let (socket, mut attributes) = netlink::split::<DIAG_MESSAGE_BYTES>(message)?;
        attributes.find(|attribute| attribute.kind() == INET_DIAG_SKV6ONLY && attribute.value() == [1])?;
        Some(u64::from(u32::from_ne_bytes(*socket.last_chunk()?)))
    });
    Ok(inodes.collect())
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddrV6, TcpListener, TcpStream};

    use socket2::{Domain, Type};

    use super::*;

    #[test]
    fn only_sockets_without_a_peer_are_listeners() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let _accepted = listener.accept().unwrap();
        let found = ipv4_listeners(Protocol::Tcp, |socket| SocketAddr::new(socket.ip, socket.port) == address);
        assert_eq!(found.unwrap(), [(Ipv4Addr::LOCALHOST, address.port())]);
    }

    #[test]
    fn a_udp_client_takes_no_port_of_a_range() {
        let range = r#"{ "port": 30000, "lastPort": 65535, "guestPort": 30000, "protocol": "udp" }"#;
        let range: PublishedPort = serde_json::from_str(range).unwrap();
        let takes = [(29_999, 7), (30_000, 7), (51_820, 7), (51_820, 0)].map(|(port, inode)| {
            Socket { ip: Ipv4Addr::UNSPECIFIED.into(), port, inode }.takes(&range, &(32_768..=60_999))
        });
        assert_eq!(takes, [false, true, false, true]);
    }

    #[test]
    fn a_listener_on_all_ipv6_addresses_takes_ipv4_unless_it_is_ipv6_only() {
        for (protocol, kind) in [(Protocol::Tcp, Type::STREAM), (Protocol::Udp, Type::DGRAM)] {
            let takes_ipv4 = [false, true].map(|is_ipv6_only| {
                let socket = socket2::Socket::new(Domain::IPV6, kind, None).unwrap();
                socket.set_only_v6(is_ipv6_only).unwrap();
                socket.bind(&SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, 0, 0, 0).into()).unwrap();
                if protocol == Protocol::Tcp {
                    socket.listen(1).unwrap();
                }
                let port = socket.local_addr().unwrap().as_socket().unwrap().port();
                ipv4_listeners(protocol, |socket| socket.port == port).unwrap().contains(&(Ipv4Addr::UNSPECIFIED, port))
            });
            assert_eq!(takes_ipv4, [true, false], "{protocol}");
        }
    }
}
