//! The hosts' tunnels, and the [`Directory`] of each host.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_model::manifest::{HostPorts, Manifest, PrivateNetwork, PrivateNetworks, Protocol, Violation};
use blixard_model::network::{Directory, Location, Network, PathFault, SINCE, TunnelPeer, TunnelRegistration};
use blixard_model::refusal::Refusal;
use blixard_model::service::ServiceDirectory;
use blixard_model::types::{Address, HostSlot, Need, NetworkName, NodeId, Subnet, Timestamp, VmName};

use super::rows::Dirty;
use super::{Node, State};

impl State {
    pub fn private_networks(&self) -> &PrivateNetworks {
        const NONE: &PrivateNetworks = &PrivateNetworks::new();
        self.manifest_outline().map_or(NONE, |manifest| &manifest.private_networks)
    }

    /// Returns since when the cluster has had a private network, as far back as manifests are kept in full.
    pub(crate) fn private_networks_since(&self) -> Option<Timestamp> {
        let times =
            self.manifests.values().rev().map_while(|record| {
                (!record.manifest.as_ref()?.inline.private_networks.is_empty()).then_some(record.at)
            });
        times.last()
    }

    pub fn tunnel(&self, node: NodeId) -> Option<&TunnelRegistration> {
        self.node_info(node)?.tunnel.as_deref()
    }

    /// Gives a node with a tunnel the lowest free slot, unless it has one.
    pub(super) fn assign_slot(&mut self, node: NodeId) {
        if self.tunnel(node).is_some() && self.nodes[&node].slot.is_none() {
            let mut slots = (0..HostSlot::COUNT).map(HostSlot);
            let free = slots.find(|slot| self.nodes.values().all(|other| other.slot != Some(*slot)));
            self.nodes.get_mut(&node).expect("a node with a tunnel is a member").slot = free;
            self.dirty.nodes.insert(node);
            self.dirty.endpoints = true;
        }
    }

    /// Returns a host whose cluster address is in `subnet`. Creating that network would cut the host off.
    pub fn host_within(&self, subnet: Subnet) -> Option<&Node> {
        self.nodes.values().find(|node| node.address.ip().is_some_and(|ip| subnet.contains(ip)))
    }

    /// Refuses a new subnet that contains a host. One that a host has joined later must not block other changes.
    pub(crate) fn check_subnets(&self, manifest: &Manifest) -> Result<(), Refusal> {
        for (name, network) in &manifest.private_networks {
            let is_new = self.private_networks().get(name).is_none_or(|known| known.subnet != network.subnet);
            if is_new && let Some(host) = self.host_within(network.subnet) {
                let reason = Violation::SubnetContainsHost(host.name.clone());
                return Err(Refusal::InvalidManifest { path: format!("privateNetworks.{name}.subnet"), reason });
            }
        }
        Ok(())
    }

    /// A host without one has no tunnel yet, or reports a fault of its own.
    pub(crate) fn has_private_network(&self, node: NodeId) -> bool {
        self.node_info(node).is_some_and(|info| info.capabilities.iter().any(Need::is_network))
    }

    fn private_instances_on(&self, node: NodeId) -> usize {
        let placements = self.placed_on(node).filter_map(|id| self.placement(id));
        placements.filter(|placement| placement.constraints.needs.iter().any(Need::is_network)).count()
    }

    /// Returns the worst fault that either end reports for each pair of reachable hosts, the lower id first.
    pub fn path_faults(&self) -> BTreeMap<[NodeId; 2], PathFault> {
        let mut worst = BTreeMap::new();
        if self.private_networks().is_empty() {
            return worst;
        }
        for node in self.alive_nodes().filter(|node| self.has_private_network(*node)) {
            for (&peer, &fault) in self.tunnel(node).into_iter().flat_map(|tunnel| &tunnel.faults) {
                // The report may be from before the MTU was lowered.
                let is_solved = matches!(fault, PathFault::Narrow(fits) | PathFault::Fragmented(fits)
                    if self.private_networks().values().all(|network| network.mtu <= fits));
                if !is_solved && self.is_alive(peer) && self.has_private_network(peer) {
                    let known = worst.entry([node.min(peer), node.max(peer)]).or_insert(fault);
                    *known = fault.min(*known);
                }
            }
        }
        worst
    }

    /// Returns the hosts to which the tunnel of `node` loses packets.
    pub fn broken_tunnels(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let broken =
            self.path_faults().into_iter().filter(move |(pair, fault)| pair.contains(&node) && fault.loses_packets());
        broken.flat_map(|(pair, _)| pair).filter(move |end| *end != node)
    }

    /// Returns the pairs of hosts between which a private network among `needs` loses packets.
    pub fn broken_paths(&self, needs: &[Need]) -> Vec<[NodeId; 2]> {
        let mtus = needs.iter().filter_map(|need| match need {
            Need::Network(name) => Some(self.private_networks().get(name)?.mtu),
            _ => None,
        });
        let Some(mtu) = mtus.max() else { return Vec::new() };
        self.path_faults().into_iter().filter(|(_, fault)| fault.breaks(mtu)).map(|(pair, _)| pair).collect()
    }

    /// Returns a host that `node` cannot reach through the tunnel, if VMs with `needs` should avoid `node` for that.
    ///
    /// Hosts are excluded until the rest all reach each other: first those with the most faults, then those with the
    /// fewest instances on private networks. So one host always remains.
    pub fn cut_off_from(&self, node: NodeId, needs: &[Need]) -> Option<NodeId> {
        let mut broken = self.broken_paths(needs);
        loop {
            let own = broken.iter().find(|pair| pair.contains(&node))?;
            let mut counts = BTreeMap::<NodeId, usize>::new();
            broken.iter().flatten().for_each(|end| *counts.entry(*end).or_default() += 1);
            let (worst, _) =
                counts.into_iter().max_by_key(|(end, count)| (*count, Reverse(self.private_instances_on(*end))))?;
            if worst == node {
                return own.iter().copied().find(|end| *end != node);
            }
            broken.retain(|pair| !pair.contains(&worst));
        }
    }

    /// Returns the directory of `node`. Below [`SINCE`], a worker knows only the hosts in its assignment.
    pub fn network_directory(&self, node: NodeId) -> Directory {
        if let Some(received) = &self.received_directory {
            return Directory::clone(received);
        }
        let guests = self.guests_on(node);
        let has_tunnel = self.tunnel(node).is_some();
        let services = self.service_directory(node);
        if guests.is_empty() && !has_tunnel && services == ServiceDirectory::default() && !self.may_have_firewalls() {
            return Directory::default();
        }
        let routers = guests
            .into_iter()
            .filter(|name| self.vms.get(name).is_some_and(|vm| vm.level() >= SINCE && vm.value().spec.router));
        let hosts = self.reserved_addresses().hosts.into_iter();
        let networks = if has_tunnel { self.networks_with_instances() } else { BTreeMap::new() };
        let others = self.nodes.keys().filter(|other| **other != node && !networks.is_empty());
        Directory {
            host_addresses: hosts.map(|(ip, owner)| (ip, self.nodes[&owner].name.clone())).collect(),
            lan_ranges: self.networks().values().flatten().copied().collect(),
            anti_spoofing: self.manifest_outline().map_or_default(|manifest| manifest.anti_spoofing.clone()),
            routers: routers.collect(),
            slot: self.nodes.get(&node).and_then(|own| own.slot),
            peers: others.filter_map(|other| Some((*other, self.peer(node, *other)?))).collect(),
            networks,
            services,
            firewalls: self.firewall_directory(node),
        }
    }

    /// Returns the VMs with an instance that is placed on `node`, or is migrating there.
    pub fn guests_on(&self, node: NodeId) -> BTreeSet<VmName> {
        self.placed_on(node).chain(self.migrations_on(node)).map(|id| id.vm.clone()).collect()
    }

    fn peer(&self, node: NodeId, other: NodeId) -> Option<TunnelPeer> {
        Some(TunnelPeer {
            slot: self.nodes[&other].slot?,
            endpoint: self.tunnel(other)?.endpoint,
            address: self.nodes[&other].address.clone(),
            is_alive: self.is_alive(other),
            fault: self.tunnel(node)?.faults.get(&other).copied(),
        })
    }

    /// Returns the declared host ports of a network, except those of the cluster itself and of its services.
    pub fn open_host_ports(&self, network: &PrivateNetwork) -> HostPorts {
        let mut open = network.host_ports.clone();
        for (&protocol, ports) in &mut open {
            ports.retain(|port| !self.uses_host_port(protocol, port.get()));
        }
        open
    }

    fn uses_host_port(&self, protocol: Protocol, port: u16) -> bool {
        let is_of_node = |(id, node): (&NodeId, &Node)| match protocol {
            Protocol::Tcp => {
                let relay = self.node_info(*id).and_then(|info| info.relay.as_ref());
                node.address.port() == Some(port) || relay.and_then(Address::port) == Some(port)
            }
            Protocol::Udp => self.tunnel(*id).is_some_and(|tunnel| tunnel.endpoint.port == port),
        };
        let mut published = self.services().values().flat_map(|service| &service.publish);
        self.nodes.iter().any(is_of_node)
            || published.any(|one| one.address.is_none() && one.protocol == protocol && one.translate(port).is_some())
    }

    fn networks_with_instances(&self) -> BTreeMap<NetworkName, Network> {
        let mut networks = BTreeMap::new();
        for (name, declared) in self.private_networks() {
            let settings = PrivateNetwork { host_ports: self.open_host_ports(declared), ..*declared };
            networks.insert(name.clone(), Network { settings, instances: BTreeMap::new() });
        }
        for (id, instance) in &self.instances {
            for assigned in instance.addresses().iter().filter(|assigned| !self.is_outside_subnet(assigned)) {
                if let Some((network, &ip)) = networks.get_mut(assigned.network.as_str()).zip(assigned.ips.first()) {
                    let host = instance.placement.as_ref().and_then(|placed| self.nodes.get(&placed.node)?.slot);
                    network.instances.insert(id.clone(), Location { ip, host });
                }
            }
        }
        networks
    }

    /// Returns whether an entry may have changed the directories of hosts that it does not otherwise concern.
    pub(super) fn may_change_directories(&self, dirty: &Dirty) -> bool {
        let has_moves = !(dirty.instances.is_empty() && dirty.node_liveness.is_empty() && dirty.leases.is_empty());
        let lists_instances =
            !(self.private_networks().is_empty() && self.services().is_empty()) || self.may_have_firewalls();
        self.level() >= Some(SINCE)
            && (dirty.endpoints || !dirty.manifests.is_empty() || (has_moves && lists_instances))
    }
}

#[cfg(test)]
mod tests;
