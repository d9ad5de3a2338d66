//! Probes the other hosts through the tunnel, and answers their probes.
//!
//! A probe is a UDP datagram of the size that a guest's packet has in the tunnel. Its first byte is its kind, and the
//! reply has the same size.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use blixard_model::manifest::networks::MAX_MTU;
use blixard_model::network::{
    Directory, PROBE_PORT, PathFault, PathMonitor, TunnelEndpoint, TunnelPeer, VXLAN_OVERHEAD,
};
use blixard_model::types::{HostSlot, NodeId};
use rustix::net::sockopt;
use tokio::net::UdpSocket;
use tokio::sync::watch;

const ROUND: Duration = Duration::from_secs(1);
const REQUEST: u8 = 0;
const REPLY: u8 = 1;
/// What a probe's payload has in addition to the MTU that it tests: the headers of VXLAN, without those of IP and UDP.
const EXTRA_BYTES: usize = VXLAN_OVERHEAD as usize - 28;
const BUFFER_BYTES: usize = MAX_MTU as usize + EXTRA_BYTES;
/// The bytes that the tunnel adds over IPv4 and over IPv6.
const TUNNEL_OVERHEAD: [u16; 2] = [60, 80];

/// Calls `report` with the faults after each round. Without a leader, silence may only mean that a peer's agent is down.
pub async fn run(
    mut directory: watch::Receiver<Directory>,
    has_leader: impl Fn() -> bool,
    report: impl Fn(BTreeMap<NodeId, PathFault>),
) {
    let mut paths = Paths::registered_in(&directory.borrow());
    let mut socket: Option<UdpSocket> = None;

    loop {
        let Targets { slot, mtu, peers } = Targets::of(&directory.borrow_and_update());
        paths.forget_departed(&peers);

        let Some((slot, mtu)) = slot.zip(mtu) else {
            report(BTreeMap::new());
            if directory.changed().await.is_err() {
                return;
            }
            continue;
        };

        let bound = socket.as_ref().and_then(|socket| socket.local_addr().ok());
        if bound.is_none_or(|bound| bound.ip() != slot.tunnel_ip()) {
            // This fails until the network service has created the tunnel, which reports its own faults.
            socket = UdpSocket::bind((slot.tunnel_ip(), PROBE_PORT)).await.ok();
        }
        let Some(socket) = &socket else {
            tokio::time::sleep(ROUND).await;
            continue;
        };

        let probes = paths.begin_round(&peers, mtu);
        let replies = exchange(socket, &probes).await;
        report(paths.end_round(&peers, mtu, &replies, &has_leader));
    }
}

/// What the directory says about the next round.
struct Targets {
    /// This host's place in the tunnel.
    slot: Option<HostSlot>,
    /// The largest MTU of any network.
    mtu: Option<u16>,
    /// The other hosts that are alive.
    peers: BTreeMap<NodeId, TunnelPeer>,
}

impl Targets {
    fn of(directory: &Directory) -> Self {
        let mut peers = directory.peers.clone();
        peers.retain(|_, peer| peer.is_alive);
        Self { slot: directory.slot, mtu: directory.largest_mtu(), peers }
    }
}

/// The path to each peer, with the endpoint that it leads to.
struct Paths(BTreeMap<NodeId, (TunnelEndpoint, PathMonitor)>);

impl Paths {
    /// Continues with the faults that this host has registered.
    fn registered_in(directory: &Directory) -> Self {
        let paths = directory.peers.iter().map(|(node, peer)| (*node, (peer.endpoint, PathMonitor::new(peer.fault))));
        Self(paths.collect())
    }

    /// Forgets the hosts that are gone or have a new endpoint, so that one that returns or reboots starts without a
    /// fault.
    fn forget_departed(&mut self, peers: &BTreeMap<NodeId, TunnelPeer>) {
        self.0.retain(|node, (endpoint, _)| peers.get(node).is_some_and(|peer| peer.endpoint == *endpoint));
    }

    /// Adds the paths to new peers, and returns the address and the size of each probe to send.
    fn begin_round(&mut self, peers: &BTreeMap<NodeId, TunnelPeer>, mtu: u16) -> Vec<(Ipv4Addr, u16)> {
        let mut probes = Vec::new();
        for (node, peer) in peers {
            let (_, path) = self.0.entry(*node).or_insert_with(|| (peer.endpoint, PathMonitor::default()));
            probes.extend(path.sizes(mtu).into_iter().map(|size| (peer.slot.tunnel_ip(), size)));
        }
        probes
    }

    /// Records the largest reply of each peer, and returns the faults.
    fn end_round(
        &mut self,
        peers: &BTreeMap<NodeId, TunnelPeer>,
        mtu: u16,
        replies: &BTreeMap<IpAddr, u16>,
        has_leader: impl Fn() -> bool,
    ) -> BTreeMap<NodeId, PathFault> {
        let mut faults = BTreeMap::new();
        for (node, (_, path)) in &mut self.0 {
            let peer = &peers[node];
            // Without a leader, a peer whose agent is down still counts as alive, so its silent rounds must not add up.
            if !has_leader() {
                *path = PathMonitor::new(path.fault);
            }
            path.record(mtu, replies.get(&IpAddr::V4(peer.slot.tunnel_ip())).copied());

            if let Some(fault) = path.fault {
                faults.insert(*node, fault);
            } else if let Some(unfragmented_mtu) = route_mtu(peer)
                && unfragmented_mtu < mtu
            {
                faults.insert(*node, PathFault::Fragmented(unfragmented_mtu));
            }
        }
        faults
    }
}

/// Runs one round, and returns the largest reply of each host.
async fn exchange(socket: &UdpSocket, probes: &[(Ipv4Addr, u16)]) -> BTreeMap<IpAddr, u16> {
    let mut replies = BTreeMap::new();

    let send = async {
        let request = vec![REQUEST; BUFFER_BYTES];
        for (host, size) in probes {
            // A probe that cannot be sent is as good as lost.
            _ = socket.send_to(&request[..usize::from(*size) + EXTRA_BYTES], (*host, PROBE_PORT)).await;
        }
    };

    let receive = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
            let Some(size) = bytes.checked_sub(EXTRA_BYTES).and_then(|size| u16::try_from(size).ok()) else { continue };
            if std::mem::replace(&mut buffer[0], REPLY) == REQUEST {
                _ = socket.send_to(&buffer[..bytes], from).await;
            } else {
                replies.entry(from.ip()).and_modify(|largest| *largest = size.max(*largest)).or_insert(size);
            }
        }
    };

    _ = tokio::time::timeout(ROUND, async { tokio::join!(send, receive, std::future::pending::<()>()) }).await;
    replies
}

/// Returns the largest MTU of guests with which this host's route to `peer` needs no fragments.
fn route_mtu(peer: &TunnelPeer) -> Option<u16> {
    let ip = peer.address.ip()?;
    let any = if ip.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, peer.endpoint.port)).ok()?;
    let mtu = if ip.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) };
    u16::try_from(mtu.ok()?).ok()?.checked_sub(TUNNEL_OVERHEAD[usize::from(ip.is_ipv6())] + VXLAN_OVERHEAD)
}
