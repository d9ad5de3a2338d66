//! What hosts tell the cluster about their tunnels, and what each host must know to connect and filter its guests.
//!
//! docs/internals/networking.md has the reasons. The invariants are:
//!
//! 1. No guest can claim an address of a host.
//! 2. On a private network, a guest sends only from its own addresses, from its first frame on. It reaches no other
//!    private network, and no port of a host except DHCP, DNS, published ones and the network's host ports.
//! 3. Its frames leave the host only encrypted, to a member's current key, or translated by the gateway.
//! 4. The kernel forwards without any process or a quorum. Only changes wait for them.
//! 5. A fault of a tunnel stops no VM. It only restricts new placements.

mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use probe::PathMonitor;
use serde::{Deserialize, Serialize};

use crate::firewall::FirewallDirectory;
use crate::manifest::{AntiSpoofing, PrivateNetwork};
use crate::service::ServiceDirectory;
use crate::types::{
    Address, AddressRange, HostSlot, InstanceId, Level, NetworkName, NodeId, NodeName, TunnelKey, VmName,
};

/// The feature level that introduced private networks and the [`Directory`] of workers.
pub const SINCE: Level = Level(9);
/// The bytes that VXLAN adds to a guest's packet.
pub const VXLAN_OVERHEAD: u16 = 50;
/// The UDP ports within the tunnel.
pub const PROBE_PORT: u16 = 7426;
pub const VXLAN_PORT: u16 = 7427;

/// Where other hosts connect to a host's tunnel, at the IP address that they know it by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TunnelEndpoint {
    pub key: TunnelKey,
    pub port: u16,
}

/// What a host registers about its tunnel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TunnelRegistration {
    pub endpoint: TunnelEndpoint,
    pub faults: BTreeMap<NodeId, PathFault>,
}

/// What is wrong with the path between two hosts, the worst first. The number is the largest MTU of guests that suits it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PathFault {
    Blocked,
    /// Larger packets are lost.
    Narrow(u16),
    /// Larger packets arrive, but in fragments.
    Fragmented(u16),
}

impl PathFault {
    pub const fn loses_packets(self) -> bool {
        !matches!(self, Self::Fragmented(_))
    }

    /// Returns whether the path loses packets of a network with this MTU.
    pub const fn breaks(self, mtu: u16) -> bool {
        match self {
            Self::Blocked => true,
            Self::Narrow(fits) => fits < mtu,
            Self::Fragmented(_) => false,
        }
    }
}

/// All that one host needs of the state for its guests' networks. It is part of a worker's assignment, so a new field
/// needs a feature level.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Directory {
    pub host_addresses: BTreeMap<IpAddr, NodeName>,
    pub lan_ranges: Vec<AddressRange>,
    pub anti_spoofing: AntiSpoofing,
    /// The routers among this host's VMs.
    pub routers: BTreeSet<VmName>,
    pub networks: BTreeMap<NetworkName, Network>,
    /// `None` until this host has registered a tunnel, or if all slots are taken.
    pub slot: Option<HostSlot>,
    pub peers: BTreeMap<NodeId, TunnelPeer>,
    pub services: ServiceDirectory,
    #[serde(default)]
    pub firewalls: FirewallDirectory,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Network {
    pub settings: PrivateNetwork,
    pub instances: BTreeMap<InstanceId, Location>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Location {
    pub ip: IpAddr,
    pub host: Option<HostSlot>,
}

/// Another host with a tunnel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TunnelPeer {
    pub slot: HostSlot,
    pub endpoint: TunnelEndpoint,
    /// The agent replaces a host name with its IP address before it passes the directory on.
    pub address: Address,
    pub is_alive: bool,
    /// What this host has registered about the path to the peer.
    pub fault: Option<PathFault>,
}

impl Directory {
    /// Returns the addresses that no guest may claim.
    pub fn protected_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.host_addresses.keys().copied().chain(self.services.floating_addresses().map(IpAddr::V4))
    }

    /// Returns whether the guest with this address in a private network is placed on this host.
    pub fn is_local(&self, ip: IpAddr) -> bool {
        let mut locations = self.networks.values().flat_map(|network| network.instances.values());
        self.slot.is_some() && locations.any(|location| location.ip == ip && location.host == self.slot)
    }

    /// Returns the largest packet of a guest that the tunnel must carry, or `None` without private networks.
    pub fn largest_mtu(&self) -> Option<u16> {
        self.networks.values().map(|network| network.settings.mtu).max()
    }
}
