//! The internal addresses of services, their ready replicas, and those that have left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use blixard_model::command::CheckFinding;
use blixard_model::health::Health;
use blixard_model::manifest::services::{Protocol, ServiceViolation, invalid};
use blixard_model::manifest::{DeclaredServices, InvalidField, Manifest, Service};
use blixard_model::network::PathFault;
use blixard_model::refusal::Refusal;
use blixard_model::service::{Backends, ServiceDeparture, ServiceDirectory, ServiceReplica, ServiceReport, StopDelay};
use blixard_model::types::{AddressRange, InstanceId, NodeId, VmName};
use blixard_model::unit::VmUnit;

use super::{Instance, Placement, ReplicaPhase, State};

/// The longest wait for open connections in a shutdown of the cluster, whose timeout the guests need to stop.
const SHUTDOWN_LEAVE_SECONDS: u16 = 2;

/// How likely a replica is to answer a connection, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Prospect {
    Ready,
    /// It fails only the default check, and still answers.
    Degraded,
    /// It was ready when its host became unreachable.
    Unknown,
    /// The state does not keep whether it was ready before.
    Paused,
    /// The path to it has a fault.
    CutOff,
}

impl State {
    pub fn services(&self) -> &DeclaredServices {
        const NONE: &DeclaredServices = &DeclaredServices::new();
        self.manifest_outline().map_or(NONE, |manifest| &manifest.services)
    }

    pub fn service_report(&self, node: NodeId) -> Option<&ServiceReport> {
        self.node_info(node)?.services.as_deref()
    }

    pub fn service_address(&self, vm: &VmName) -> Option<Ipv4Addr> {
        self.cluster.as_ref()?.service_addresses.get(vm).copied()
    }

    /// Returns the internal addresses, including former ones that a guest still has.
    pub(super) fn taken_service_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let current = self.cluster.iter().flat_map(|cluster| cluster.service_addresses.values().copied());
        let placements = self.instances.values().filter_map(|instance| instance.placement.as_ref());
        current.chain(placements.filter_map(|placement| placement.unit.service_ip())).map(IpAddr::V4)
    }

    /// Returns the internal addresses after `manifest`. New ones are the highest free, away from those of instances.
    ///
    /// # Errors
    /// A network is full, or a new floating address belongs to a host or an instance.
    pub(crate) fn service_addresses_for(&self, manifest: &Manifest) -> Result<BTreeMap<VmName, Ipv4Addr>, Refusal> {
        let mut addresses = BTreeMap::new();
        if manifest.services.is_empty() {
            return Ok(addresses);
        }

        let assigned = self.instances.values().flat_map(Instance::addresses).flat_map(|assigned| &assigned.ips);
        let mut taken: BTreeSet<_> = assigned.copied().chain(self.taken_service_addresses()).collect();
        taken.extend(self.reserved_addresses().hosts.keys());

        for (vm, service) in &manifest.services {
            for ip in service.floating_addresses() {
                let is_new = self.floating_service(ip).is_none();
                if is_new && taken.contains(&IpAddr::V4(ip)) {
                    return Err(refusal(vm, ".publish", ServiceViolation::UnusableAddress(ip)));
                }
            }

            if service.internal
                && let Some(network) = &service.network
                && let Some(range) = manifest.ranges(network).next()
            {
                let Some(ip) = self.known_service_address(vm, range).or_else(|| highest_free(range, &taken)) else {
                    return Err(refusal(vm, ".internal", ServiceViolation::NetworkFull));
                };
                taken.insert(ip.into());
                addresses.insert(vm.clone(), ip);
            }
        }
        Ok(addresses)
    }

    /// Returns the internal address in `range` that the service of `vm` already has, or else that one of its guests
    /// has. After a rollback, guests may still have the former address.
    fn known_service_address(&self, vm: &VmName, range: AddressRange) -> Option<Ipv4Addr> {
        let of_guests =
            self.instances_of(vm).filter_map(|(_, instance)| instance.placement.as_ref()?.unit.service_ip());
        self.service_address(vm).into_iter().chain(of_guests).find(|ip| range.contains(&IpAddr::V4(*ip)))
    }

    pub(super) fn set_service_addresses(&mut self, addresses: BTreeMap<VmName, Ipv4Addr>) {
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        self.dirty.cluster |= cluster.service_addresses != addresses;
        cluster.service_addresses = addresses;
    }

    /// Returns the internal address that the guest of a new placement has. One that keeps running gets no other.
    pub(super) fn service_address_of_guest(&self, unit: &VmUnit) -> Option<Ipv4Addr> {
        match self.placement(&unit.instance).filter(|before| before.unit.runner == unit.runner) {
            Some(before) => before.unit.service_ip(),
            None => self.service_address(&unit.instance.vm),
        }
    }

    pub fn is_private(&self, service: &Service) -> bool {
        service.network.as_deref().is_some_and(|name| self.private_networks().contains_key(name))
    }

    /// Returns the replicas of a service with their observed readiness, on which problems and metrics are based.
    pub fn backends(&self, vm: &VmName, service: &Service) -> Backends {
        self.backends_with(vm, service, |placement| self.prospect(placement) == Some(Prospect::Ready))
    }

    /// Returns the replicas of a service for the directory of `node`, in which those with the best prospect are ready.
    fn backends_for(&self, node: NodeId, vm: &VmName, service: &Service) -> Backends {
        let prospect = |placement: &Placement| {
            let own = self.prospect(placement)?;
            Some(if self.has_path(node, placement, service) { own } else { Prospect::CutOff })
        };
        let prospects = self.instances_of(vm).filter_map(|(_, instance)| {
            let placement = instance.placement.as_deref()?;
            self.replica_address(service, instance, placement).and(prospect(placement))
        });
        let best = prospects.min();
        self.backends_with(vm, service, |placement| best.is_some() && prospect(placement) == best)
    }

    /// Returns the hosts of the replicas with the best prospect. If none has any, these are the hosts of all replicas,
    /// because a guest may need its address to become ready.
    pub fn serving_hosts(&self, vm: &VmName) -> BTreeSet<NodeId> {
        let placements = || self.instances_of(vm).filter_map(|(_, instance)| instance.placement.as_deref());
        let best = placements().filter_map(|placement| self.prospect(placement)).min();
        placements().filter(|placement| self.prospect(placement) == best).map(|placement| placement.node).collect()
    }

    /// Returns `None` if a replica must get no connections. One that is fenced has no placement any more.
    fn prospect(&self, placement: &Placement) -> Option<Prospect> {
        match placement.health() {
            _ if placement.stopping => None,
            Health::Ready | Health::Reconfiguring if self.is_alive(placement.node) => Some(Prospect::Ready),
            Health::Ready | Health::Reconfiguring => Some(Prospect::Unknown),
            Health::Paused | Health::WaitingForDisk => Some(Prospect::Paused),
            Health::Starting | Health::Unready if self.still_serves(placement) => {
                Some(if self.is_alive(placement.node) { Prospect::Degraded } else { Prospect::Unknown })
            }
            Health::Starting | Health::Unready | Health::Exited(_) | Health::Stopped => None,
        }
    }

    /// Returns whether a replica that is not ready may stand in for a ready one.
    ///
    /// One that has yet to pass its update may not, because a rollback would discard what its clients have done.
    fn still_serves(&self, placement: &Placement) -> bool {
        if placement.finding.as_deref() != Some(&CheckFinding::StillServes) {
            return false;
        }
        let id = &placement.unit.instance;
        let has_passed_update = matches!(self.instances[id].replica_phase(), ReplicaPhase::Ready { .. });
        has_passed_update || self.rollout(&id.vm).is_none_or(|rollout| placement.has_runner_of(&rollout.last_good))
    }

    /// Returns the replicas that get a service's connections while none is ready.
    pub fn degraded_backends(&self, vm: &VmName, service: &Service) -> Backends {
        self.backends_with(vm, service, |placement| self.prospect(placement) == Some(Prospect::Degraded))
    }

    /// Returns the TCP ports on which the guests of a VM serve published ports, or `None` if it has no service. A range
    /// counts with its first port.
    pub fn service_ports(&self, vm: &VmName) -> Option<Vec<u16>> {
        let service = match &self.received_directory {
            Some(received) => &received.services.by_vm.get(vm)?.settings,
            None => self.services().get(vm)?,
        };
        let tcp = service.publish.iter().filter(|port| port.protocol == Protocol::Tcp);
        Some(tcp.map(|port| port.guest_port.get()).collect())
    }

    /// Returns whether no known fault lies between `node` and a replica.
    fn has_path(&self, node: NodeId, placement: &Placement, service: &Service) -> bool {
        if self.is_private(service) {
            return self.tunnel(node).and_then(|tunnel| tunnel.faults.get(&placement.node))
                != Some(&PathFault::Blocked);
        }
        let network = service.network.as_deref();
        node == placement.node || ![node, placement.node].iter().any(|end| self.is_unplugged(*end, placement, network))
    }

    fn backends_with(&self, vm: &VmName, service: &Service, is_ready: impl Fn(&Placement) -> bool) -> Backends {
        let address = self.service_address(vm);
        let is_private = self.is_private(service);
        let replicas = self.instances_of(vm).filter_map(|(id, instance)| {
            let placement = instance.placement.as_deref()?;
            Some(ServiceReplica {
                number: id.replica,
                ip: self.replica_address(service, instance, placement)?,
                is_ready: is_ready(placement),
                has_address: address.is_some() && placement.unit.service_ip() == address,
            })
        });
        Backends {
            settings: service.clone(),
            is_private,
            address,
            declared: self.replicas(vm),
            replicas: replicas.collect(),
        }
    }

    fn replica_address(&self, service: &Service, instance: &Instance, placement: &Placement) -> Option<Ipv4Addr> {
        let Some(network) = &service.network else { return ipv4(placement.unit.ready.as_ref()?.ip?) };
        let assigned =
            instance.addresses().iter().find(|one| one.network == *network && !self.is_outside_subnet(one))?;
        assigned.ips.iter().copied().find_map(ipv4)
    }

    /// Returns the replicas that have left their services, with their hosts.
    pub(super) fn departures(&self) -> impl Iterator<Item = (NodeId, ServiceDeparture)> {
        self.services().keys().flat_map(|vm| self.instances_of(vm)).filter_map(|(_, instance)| {
            let placement = instance.placement.as_ref()?;
            Some((placement.node, departure(placement)?))
        })
    }

    /// Returns the hosts that may still send new connections to a replica that has left its service.
    pub fn hosts_delaying(&self, placement: &Placement) -> Vec<NodeId> {
        let departure = departure(placement).filter(|left| self.services().contains_key(&left.instance.vm));
        departure.map_or_default(|departure| self.unconfirmed(&departure).collect())
    }

    /// Returns whether a replica has left its service, and some host may still wait for its open connections.
    pub fn has_open_connections(&self, placement: &Placement) -> bool {
        let departure = departure(placement).filter(|left| self.services().contains_key(&left.instance.vm));
        departure.is_some_and(|departure| !self.is_departure_finished(&departure))
    }

    fn is_departure_finished(&self, departure: &ServiceDeparture) -> bool {
        self.unconfirmed(departure).next().is_none() && self.unconfirmed(&departure.finished()).next().is_none()
    }

    /// Returns the hosts that have yet to report a departure. An unreachable one may only be slow, until its lease ends.
    fn unconfirmed(&self, departure: &ServiceDeparture) -> impl Iterator<Item = NodeId> {
        let forwarding = self.nodes.iter().filter(|(id, node)| self.is_alive(**id) || node.lease.arming().is_some());
        forwarding
            .map(|(id, _)| *id)
            .filter(move |id| self.service_report(*id).is_some_and(|report| !report.departed.contains(departure)))
    }

    pub fn stop_delays(&self, node: NodeId) -> BTreeMap<InstanceId, StopDelay> {
        if let Some(received) = &self.received_directory {
            return received.services.stop_delays.clone();
        }
        let delays = self.departures().filter(|(host, _)| *host == node).map(|(_, departure)| {
            let is_confirmed = self.unconfirmed(&departure).next().is_none();
            let declared = self.services()[&departure.instance.vm].leave_seconds;
            let leave_seconds = if self.is_departure_finished(&departure) {
                0
            } else if self.shutdown().is_some() {
                declared.min(SHUTDOWN_LEAVE_SECONDS)
            } else {
                declared
            };
            (departure.instance, StopDelay { is_confirmed, leave_seconds })
        });
        delays.collect()
    }

    pub(super) fn service_directory(&self, node: NodeId) -> ServiceDirectory {
        if self.services().is_empty() && self.holders().is_empty() {
            return ServiceDirectory::default();
        }
        ServiceDirectory {
            by_vm: self.services().iter().map(|(vm, one)| (vm.clone(), self.backends_for(node, vm, one))).collect(),
            departures: self.departures().map(|(_, departure)| departure).collect(),
            stop_delays: self.stop_delays(node),
            holdings: self.floating_on(node).collect(),
            epoch: self.nodes.get(&node).map_or_default(|member| member.lease.epoch),
        }
    }
}

/// Returns the highest address of an IPv4 range that is not taken.
fn highest_free(range: AddressRange, taken: &BTreeSet<IpAddr>) -> Option<Ipv4Addr> {
    let first = ipv4(range.first)?;
    let last = ipv4(range.last)?;
    (first..=last).rfind(|ip| !taken.contains(&IpAddr::V4(*ip)))
}

fn departure(placement: &Placement) -> Option<ServiceDeparture> {
    let is_stop = placement.stopping;
    let is_update = placement.health() == Health::Starting && !placement.replaced_runners.is_empty();
    let generation = placement.unit.generation;
    (is_stop || is_update).then(|| ServiceDeparture { instance: placement.unit.instance.clone(), generation, is_stop })
}

fn refusal(vm: &VmName, field: &str, violation: ServiceViolation) -> Refusal {
    let InvalidField { path, reason } = invalid(vm, field, violation);
    Refusal::InvalidManifest { path, reason }
}

const fn ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(ip) = ip { Some(ip) } else { None }
}

#[cfg(test)]
mod tests;
