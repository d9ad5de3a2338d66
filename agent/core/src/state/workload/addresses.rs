//! IP address allocation for VMs. An instance keeps its addresses across nodes until its VM is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use blixard_model::manifest::{LanRanges, VmSpec};
use blixard_model::refusal::Refusal;
use blixard_model::types::{AddressRange, Failover, Generation, InstanceId, NodeId};
use blixard_model::unit::{UnitAddresses, VmUnit};
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::RESERVED_ADDRESSES_SINCE;
use crate::state::{Instance, State};

/// The addresses of an instance in a network: at most one for IPv4 and one for IPv6.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AssignedAddresses {
    pub network: String,
    pub ips: Vec<IpAddr>,
}

/// The reason why an address cannot be assigned to a VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reservation {
    /// The address of the network itself; in IPv6, the subnet-router anycast address.
    Network,
    Broadcast,
    Host(NodeId),
}

/// The addresses that no VM may have, even if a range contains them.
pub struct ReservedAddresses<'a> {
    networks: &'a LanRanges,
    pub hosts: BTreeMap<IpAddr, NodeId>,
}

impl ReservedAddresses<'_> {
    /// Returns why `ip` is reserved in this network, if it is.
    pub fn reason(&self, network: &str, ip: &IpAddr) -> Option<Reservation> {
        let ranges = self.networks.get(network).map_or(&[][..], Vec::as_slice);
        if ranges.iter().any(|range| range.is_network(ip)) {
            Some(Reservation::Network)
        } else if ranges.iter().any(|range| range.is_broadcast(ip)) {
            Some(Reservation::Broadcast)
        } else {
            self.hosts.get(ip).copied().map(Reservation::Host)
        }
    }
}

impl State {
    /// Returns the reserved addresses. Those of a host stay reserved while it is unreachable, until it is removed.
    pub fn reserved_addresses(&self) -> ReservedAddresses<'_> {
        let hosts = self.nodes.iter().flat_map(|(id, node)| {
            let registered = node.info.iter().flat_map(|info| &info.addresses).copied();
            node.address.ip().into_iter().chain(registered).map(|ip| (ip, *id))
        });
        ReservedAddresses { networks: self.networks(), hosts: hosts.collect() }
    }

    /// Returns whether new placements skip reserved addresses. Earlier levels assign them, and replay must do the same.
    fn skips_reserved_addresses(&self) -> bool {
        self.level() >= Some(RESERVED_ADDRESSES_SINCE)
    }

    /// Returns the LANs in which the cluster assigns addresses.
    pub fn networks(&self) -> &LanRanges {
        const NONE: &LanRanges = &LanRanges::new();
        self.manifest_outline().map_or(NONE, |manifest| &manifest.networks)
    }

    /// Returns the ranges of a LAN or a private network.
    pub fn ranges(&self, network: &str) -> impl Iterator<Item = AddressRange> {
        self.manifest_outline().map(|manifest| manifest.ranges(network)).into_iter().flatten()
    }

    /// Returns the addresses that an instance would get if placed with `spec`: its previous ones, or the first free.
    ///
    /// An instance updated in place keeps its addresses even if a range has changed, because the guest would not see
    /// new ones until it restarts. The old subnet of a private network does not work any more, so a new runner
    /// gets a new address there.
    ///
    /// # Errors
    /// Returns the name of a network that has no free address.
    pub fn addresses_for<'a>(&self, id: &InstanceId, spec: &'a VmSpec) -> Result<Vec<AssignedAddresses>, &'a str> {
        if spec.addresses.is_empty() {
            return Ok(Vec::new());
        }

        let instance = self.instances.get(id);
        let mut known = instance.map_or_default(Instance::addresses).to_vec();
        if instance.is_some_and(|instance| self.keeps_addresses(instance, spec)) {
            return Ok(known);
        }

        let mut taken = self.ips_of_others(id);
        taken.extend(self.taken_service_addresses());
        let reserved = self.skips_reserved_addresses().then(|| self.reserved_addresses());

        let mut assigned = Vec::new();
        for network in &spec.addresses {
            let previous = match known.iter().position(|assigned| assigned.network == *network) {
                Some(position) => known.remove(position).ips,
                None => Vec::new(),
            };

            let mut ips = Vec::new();
            for range in self.ranges(network) {
                // The previous addresses come first, so that the instance keeps one that is still available.
                let mut candidates = previous.iter().copied().chain(range.addresses());
                let available = candidates.find(|ip| {
                    range.contains(ip)
                        && !taken.contains(ip)
                        && reserved.as_ref().is_none_or(|reserved| reserved.reason(network, ip).is_none())
                });
                let ip = available.ok_or(network.as_str())?;
                taken.insert(ip);
                ips.push(ip);
            }
            assigned.push(AssignedAddresses { network: network.clone(), ips });
        }
        Ok(assigned)
    }

    /// Returns whether an instance is placed and keeps all of its addresses when it is updated to `spec`.
    fn keeps_addresses(&self, instance: &Instance, spec: &VmSpec) -> bool {
        let Some(placement) = &instance.placement else { return false };
        let known = instance.addresses();

        let is_renumbered =
            !placement.has_runner_of(spec) && known.iter().any(|assigned| self.is_outside_subnet(assigned));
        !is_renumbered && known.iter().map(|assigned| &assigned.network).eq(&spec.addresses)
    }

    /// Returns whether these are addresses of a private network whose subnet has changed since.
    pub fn is_outside_subnet(&self, assigned: &AssignedAddresses) -> bool {
        let network = self.private_networks().get(assigned.network.as_str());
        network.is_some_and(|network| !assigned.ips.iter().any(|ip| network.subnet.instances().contains(ip)))
    }

    fn ips_of_others(&self, id: &InstanceId) -> BTreeSet<IpAddr> {
        let others = self.instances.iter().filter(|(other, _)| *other != id);
        others.flat_map(|(_, instance)| instance.addresses()).flat_map(|assigned| &assigned.ips).copied().collect()
    }

    /// Returns the unit that an instance of `spec` would get if it were placed now, or `None` if it has no runner or
    /// no address is free.
    pub fn unit_if_placed(&self, id: &InstanceId, spec: &VmSpec) -> Option<VmUnit> {
        let unit = spec.unit(id, Generation(1), Failover::Manual, self.sizing_level())?;
        self.with_addresses(spec, unit).ok().map(|(_, unit)| unit)
    }

    /// Allocates addresses for a new placement and adds them to `unit`.
    pub(in crate::state) fn with_addresses(
        &self,
        spec: &VmSpec,
        unit: VmUnit,
    ) -> Result<(Vec<AssignedAddresses>, VmUnit), Refusal> {
        let id = &unit.instance;
        let none = |network: &str| Refusal::NoFreeAddress { instance: id.clone(), network: network.to_owned() };
        let assigned = self.addresses_for(id, spec).map_err(none)?;
        let addresses = self.unit_addresses(&assigned, self.service_address_of_guest(&unit));
        Ok((assigned, VmUnit { addresses, ..unit }))
    }

    fn unit_addresses(&self, assigned: &[AssignedAddresses], service: Option<Ipv4Addr>) -> Option<Box<UnitAddresses>> {
        let guarded: Vec<_> = self.networks().values().flatten().copied().collect();
        let is_private =
            assigned.iter().any(|assigned| self.private_networks().contains_key(assigned.network.as_str()));
        if !is_private && guarded.is_empty() {
            return None;
        }

        let own = assigned.iter().map(|assigned| self.interface_addresses(assigned, service)).collect();
        Some(Box::new(UnitAddresses { own, guarded }))
    }

    /// Returns the addresses of one interface with their prefix lengths, separated by spaces. The `service` address
    /// comes last, if it is in the interface's network.
    fn interface_addresses(&self, assigned: &AssignedAddresses, service: Option<Ipv4Addr>) -> String {
        let mut addresses = Vec::new();
        for ip in &assigned.ips {
            if let Some(range) = self.ranges(&assigned.network).find(|range| range.first.is_ipv4() == ip.is_ipv4()) {
                addresses.push(format!("{ip}/{}", range.prefix));
            }
        }

        if let Some(ip) = service
            && self.ranges(&assigned.network).any(|range| range.contains(&IpAddr::V4(ip)))
        {
            addresses.push(format!("{ip}/32"));
        }
        addresses.join(" ")
    }
}

impl Instance {
    /// Returns the addresses assigned to the instance.
    pub fn addresses(&self) -> &[AssignedAddresses] {
        self.extras.as_ref().map_or(&[], |rest| &rest.addresses)
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, ManifestOrigin, NewNode, NodeInfo};
    use blixard_model::manifest::Manifest;
    use blixard_model::types::{Availability, ClusterId, Level, NodeRole};

    use super::*;
    use crate::state::tests::{Fixture, new_node, node_info, register, vm};

    const OWN: &str = "default";

    fn declare(fixture: &mut Fixture, range: &str, vms: &[(&str, usize)]) {
        let with_addresses = |(name, replicas): &(&str, usize)| {
            let spec = VmSpec { addresses: vec![OWN.to_owned()], ..vm(name, *replicas) };
            (name.parse().unwrap(), spec)
        };
        let mut manifest = Manifest::new(BTreeMap::default()).unwrap();
        manifest.networks =
            [(OWN.to_owned(), vec![range.parse().unwrap(), "fd00::1-fd00::ff/64".parse().unwrap()])].into();
        manifest.vms = vms.iter().map(with_addresses).collect();
        fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) });
        fixture.settle();
    }

    fn addresses(fixture: &Fixture, id: &str) -> String {
        let ips = fixture.placement(id).map_or_default(|placement| placement.unit.ips());
        ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_instance_keeps_its_address_wherever_it_runs_and_no_other_gets_it() {
        let mut fixture = Fixture::of_nodes(3);
        declare(&mut fixture, "10.9.0.1-10.9.0.3/24", &[("db", 1), ("web", 2)]);
        let all = |fixture: &Fixture| ["db-0", "web-0", "web-1"].map(|id| addresses(fixture, id));
        let before = all(&fixture);
        assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 3);
        assert!(before.contains(&"10.9.0.1 fd00::1".to_owned()), "{before:?}");
        let node = fixture.node_of("db-0").unwrap();
        fixture.propose(Command::SetAvailability {
            node: NodeId(node),
            availability: Availability::Draining,
            abandon_volumes: false,
        });
        fixture.settle();
        for id in ["db-0", "web-0", "web-1"] {
            if fixture.placement(id).unwrap().stopping {
                fixture.report(id, InstancePhase::Stopped);
            }
        }
        fixture.settle();
        assert_ne!(fixture.node_of("db-0"), Some(node));
        assert_eq!(all(&fixture), before);
        // After a range changes, addresses still in use are not reassigned.
        declare(&mut fixture, "10.9.0.3-10.9.0.5/24", &[("db", 1), ("new", 1), ("web", 2)]);
        assert_eq!(all(&fixture), before);
        assert!(addresses(&fixture, "new-0").starts_with("10.9.0.4 "), "{}", addresses(&fixture, "new-0"));
        declare(&mut fixture, "10.9.0.1-10.9.0.3/24", &[("db", 1), ("web", 2)]);
        fixture.report("new-0", InstancePhase::Stopped);
        // The range is exhausted, so the next VM waits until another is removed.
        declare(&mut fixture, "10.9.0.1-10.9.0.3/24", &[("db", 1), ("mail", 1), ("web", 2)]);
        assert_eq!(addresses(&fixture, "mail-0"), "");
        declare(&mut fixture, "10.9.0.1-10.9.0.3/24", &[("mail", 1), ("web", 2)]);
        assert_eq!(addresses(&fixture, "mail-0"), "", "the removed VM may still be running");
        fixture.report("db-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(addresses(&fixture, "mail-0"), before[0]);
    }

    fn restart(fixture: &mut Fixture, id: &str) {
        fixture.report(id, InstancePhase::Running);
        fixture.propose(Command::Restart { instance: id.parse().unwrap(), force: false });
        fixture.report(id, InstancePhase::Stopped);
        fixture.settle();
    }

    #[test]
    fn no_instance_gets_a_network_broadcast_or_host_address() {
        let mut fixture = Fixture::of_nodes(2);
        let of_host = ["10.0.0.4", "fd00::1"].map(|ip| ip.parse().unwrap()).into();
        fixture.propose(register(2, NodeInfo { addresses: of_host, ..node_info() }));
        for replicas in [3, 4] {
            declare(&mut fixture, "10.0.0.0-10.0.0.7/29", &[("web", replicas)]);
        }
        let assigned = ["web-0", "web-1", "web-2", "web-3"].map(|id| addresses(&fixture, id));
        assert_eq!(assigned, ["10.0.0.3 fd00::2", "10.0.0.5 fd00::3", "10.0.0.6 fd00::4", ""]);
    }

    #[test]
    fn an_instance_keeps_an_address_that_a_new_host_has_until_it_is_placed_again() {
        let mut fixture = Fixture::of_nodes(1);
        declare(&mut fixture, "10.0.0.2-10.0.0.9/24", &[("web", 1)]);
        fixture.join(2, NodeRole::Server);
        fixture.settle();
        assert_eq!(addresses(&fixture, "web-0"), "10.0.0.2 fd00::1");
        let reason = fixture.state.reserved_addresses().reason(OWN, &"10.0.0.2".parse().unwrap());
        assert_eq!(reason, Some(Reservation::Host(NodeId(2))));
        restart(&mut fixture, "web-0");
        assert_eq!(addresses(&fixture, "web-0"), "10.0.0.3 fd00::1");
    }

    #[test]
    fn level_6_assigns_reserved_addresses_and_raising_the_level_changes_no_placement() {
        let mut fixture = Fixture::default();
        let cluster = ClusterId::from_bytes([7; 16]);
        let first = NewNode { understands: Level(6), ..new_node(1) };
        fixture.decide(Command::Bootstrap {
            cluster,
            ca_certificate: vec![1],
            sealed_ca_key: vec![2],
            first,
            listed_servers: 1,
        });
        fixture.register(1, NodeRole::Server);
        fixture.arm(1);
        declare(&mut fixture, "10.0.0.0-10.0.0.9/24", &[("web", 2)]);
        let before = fixture.state.instances().clone();
        assert_eq!(["web-0", "web-1"].map(|id| addresses(&fixture, id)), ["10.0.0.0 fd00::1", "10.0.0.1 fd00::2"]);
        fixture.decide(Command::RaiseLevel { level: Level(7) });
        fixture.settle();
        assert_eq!(fixture.state.instances(), &before);
        restart(&mut fixture, "web-0");
        assert_eq!(addresses(&fixture, "web-0"), "10.0.0.2 fd00::1");
    }
}
