//! The declarations of services. They are not part of a VM's spec, so that a change starts no rollout.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{Difference, InvalidField, Manifest, Violation, VmSpec, changed};
use crate::format;
use crate::types::{Failover, InstanceId, Interval, VmName};

pub type DeclaredServices = BTreeMap<VmName, Service>;

/// Drains and host shutdowns wait for it.
pub const MAX_LEAVE_SECONDS: u16 = 300;

/// The service of one VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Service {
    /// The network of the replicas' addresses. Without one, they have the addresses of their readiness checks.
    #[serde(default)]
    pub network: Option<String>,
    /// Whether the service has an address in that network, which must then be private.
    #[serde(default)]
    pub internal: bool,
    #[serde(default)]
    pub publish: Vec<PublishedPort>,
    #[serde(default = "default_leave_seconds")]
    pub leave_seconds: u16,
    /// The declared policy of the floating addresses.
    #[serde(default)]
    pub failover: Failover,
    /// Whether replicas see the address of a client outside the private networks.
    #[serde(default, with = "format::since_10", skip_serializing_if = "format::is_default_in_json")]
    pub keep_client_address: bool,
    /// The floating address from which the VM connects to the outside.
    #[serde(default, with = "format::since_10", skip_serializing_if = "format::is_default_in_json")]
    pub outbound_address: Option<Ipv4Addr>,
    /// Whether other services with this setting may use its floating addresses. Level 9 refuses that, so it needs a field.
    #[serde(default, with = "format::since_10", skip_serializing_if = "format::is_default_in_json")]
    pub shares_addresses: bool,
}

const fn default_leave_seconds() -> u16 {
    2
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PublishedPort {
    /// The floating address, or `None` for a port on every host.
    #[serde(default)]
    pub address: Option<Ipv4Addr>,
    pub port: NonZeroU16,
    pub guest_port: NonZeroU16,
    #[serde(default)]
    pub protocol: Protocol,
    /// The end of a range that begins with `port`.
    #[serde(default, with = "format::since_10", skip_serializing_if = "format::is_default_in_json")]
    pub last_port: Option<NonZeroU16>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
}

/// A rule that a service violates. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ServiceViolation {
    #[error("no VM has this name")]
    UnknownVm,
    #[error("has no effect; set internal or publish")]
    NoEffect,
    #[error(
        "the VM has no IPv4 address there; name one of its networks, or none if its readiness check has an address"
    )]
    NoReplicaAddress,
    #[error("requires a private network; on a LAN, use publish")]
    NotPrivate,
    #[error("a replica of {0} has the same DNS name; rename one of the VMs")]
    NameTaken(VmName),
    #[error("must be at most {MAX_LEAVE_SECONDS}")]
    LeaveSeconds,
    #[error("{0} already publishes this port")]
    PortTaken(VmName),
    #[error("{0} already has this floating address")]
    AddressTaken(VmName),
    #[error("{0} belongs to a host, is reserved, or may be assigned to a VM; choose a free address of the hosts' LAN")]
    UnusableAddress(Ipv4Addr),
    #[error("the private network has no free address; choose a shorter prefix")]
    NetworkFull,
    #[error("requires a private network with NAT")]
    NoNat,
    #[error("requires a VM with one replica, and a port that it publishes on this address")]
    OutboundAddress,
    #[error("this floating address must be on a host of {0}, so it cannot follow this VM too; use another address")]
    AddressFollows(VmName),
    #[error("{0} has this floating address with another failover policy")]
    SharedFailover(VmName),
    #[error("a range must end after its first port, and guestPort must equal port")]
    Range,
}

impl PublishedPort {
    /// Returns the ports that clients connect to.
    pub fn ports(&self) -> Interval<u16> {
        Interval(self.port.get(), self.last_port.unwrap_or(self.port).get())
    }

    /// Returns the ports on which the replicas listen.
    pub fn guest_ports(&self) -> Interval<u16> {
        if self.last_port.is_some() { self.ports() } else { self.guest_port.get().into() }
    }

    /// Returns the replicas' port for a client that connects to `port`, if that is published here.
    pub fn translate(&self, port: u16) -> Option<u16> {
        let Interval(first, last) = self.ports();
        (first..=last).contains(&port).then(|| self.guest_ports().0 + (port - first))
    }

    /// Returns the published port that leads to `guest_port`, if any.
    pub fn leading_to(&self, guest_port: u16) -> Option<u16> {
        let Interval(first, last) = self.guest_ports();
        (first..=last).contains(&guest_port).then(|| self.port.get() + (guest_port - first))
    }
}

impl Protocol {
    pub const ALL: [Self; 2] = [Self::Tcp, Self::Udp];
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

impl Service {
    pub fn floating_addresses(&self) -> BTreeSet<Ipv4Addr> {
        self.publish.iter().filter_map(|port| port.address).collect()
    }

    /// Returns whether the holder of one of its floating addresses must have a replica.
    pub fn leads(&self, address: Ipv4Addr) -> bool {
        self.keep_client_address || self.outbound_address == Some(address)
    }

    fn parts(&self) -> Vec<String> {
        let mut parts = Vec::new();
        parts.extend(self.network.iter().map(|name| format!("network {name}")));
        parts.extend(self.internal.then(|| "an internal address".to_owned()));
        for port in &self.publish {
            let place = port.address.map_or_else(|| "host port ".to_owned(), |ip| format!("{ip}:"));
            parts.push(format!("{place}{}/{} to {}", port.ports(), port.protocol, port.guest_ports()));
        }
        parts.extend(self.keep_client_address.then(|| "keepClientAddress".to_owned()));
        parts.extend(self.outbound_address.map(|ip| format!("outboundAddress {ip}")));
        parts.extend(self.shares_addresses.then(|| "shared addresses".to_owned()));
        parts.extend([format!("{} failover", self.failover), format!("leaveSeconds {}", self.leave_seconds)]);
        parts
    }

    /// Describes the settings that `other` does not have.
    pub(super) fn without(&self, other: Option<&Self>) -> String {
        let shared = other.map_or_default(Self::parts);
        let own: Vec<_> = self.parts().into_iter().filter(|part| !shared.contains(part)).collect();
        if own.is_empty() { "nothing".to_owned() } else { own.join(", ") }
    }
}

pub fn differences<'a>(before: &'a DeclaredServices, after: &'a DeclaredServices) -> impl Iterator<Item = Difference> {
    before.keys().chain(after.keys()).collect::<BTreeSet<_>>().into_iter().filter_map(|vm| {
        let both = changed(before.get(vm).cloned(), after.get(vm).cloned())?;
        Some(Difference::Service(vm.clone(), Box::new(both)))
    })
}

pub fn invalid(vm: &VmName, field: &str, violation: ServiceViolation) -> InvalidField {
    InvalidField::new(format!("services.{vm}{field}"), Violation::Service(violation))
}

pub(super) fn validate(manifest: &Manifest) -> Result<(), InvalidField> {
    // For each address and protocol, the published ranges: from the first port to the last port and the VM.
    let mut ports = BTreeMap::<_, BTreeMap<u16, (u16, &VmName)>>::new();
    // For each floating address, the services that publish ports on it.
    let mut users = BTreeMap::<Ipv4Addr, BTreeMap<&VmName, &Service>>::new();

    for (vm, service) in &manifest.services {
        validate_settings(manifest, vm, service)?;

        for (index, published) in service.publish.iter().enumerate() {
            let wrong = |violation| Err(invalid(vm, &format!(".publish[{index}]"), violation));

            if let Some(ip) = published.address {
                if !may_float(manifest, ip) {
                    return wrong(ServiceViolation::UnusableAddress(ip));
                }
                let users = users.entry(ip).or_default();
                if !users.contains_key(vm) {
                    for (&name, &other) in &*users {
                        if let Some(violation) = sharing_violation(ip, service, name, other) {
                            return wrong(violation);
                        }
                    }
                    users.insert(vm, service);
                }
            }

            let Interval(first, last) = published.ports();
            if published.last_port.is_some() && (last <= first || published.guest_port != published.port) {
                return wrong(ServiceViolation::Range);
            }

            // The known ranges are disjoint, so only the last one that begins at or before `last` can overlap.
            let taken = ports.entry((published.address, published.protocol)).or_default();
            if let Some((_, &(other_last, other))) = taken.range(..=last).next_back()
                && other_last >= first
            {
                return wrong(ServiceViolation::PortTaken(other.clone()));
            }
            taken.insert(first, (last, vm));
        }
    }
    Ok(())
}

/// Returns why `service` cannot share `address` with the service of the VM `name`.
fn sharing_violation(address: Ipv4Addr, service: &Service, name: &VmName, other: &Service) -> Option<ServiceViolation> {
    if !(service.shares_addresses && other.shares_addresses) {
        Some(ServiceViolation::AddressTaken(name.clone()))
    } else if service.leads(address) && other.leads(address) {
        Some(ServiceViolation::AddressFollows(name.clone()))
    } else {
        (service.failover != other.failover).then(|| ServiceViolation::SharedFailover(name.clone()))
    }
}

fn validate_settings(manifest: &Manifest, vm: &VmName, service: &Service) -> Result<(), InvalidField> {
    let wrong = |field, violation| Err(invalid(vm, field, violation));
    let Some(spec) = manifest.vms.get(vm) else { return wrong("", ServiceViolation::UnknownVm) };

    let network = service.network.as_ref();
    if !service.internal && service.publish.is_empty() {
        return wrong("", ServiceViolation::NoEffect);
    }
    if !has_replica_addresses(manifest, spec, network) {
        return wrong(".network", ServiceViolation::NoReplicaAddress);
    }

    if service.internal && network.is_none_or(|name| !manifest.private_networks.contains_key(name.as_str())) {
        return wrong(".internal", ServiceViolation::NotPrivate);
    }
    if service.internal
        && let Ok(id) = vm.as_str().parse::<InstanceId>()
        && manifest.vms.get(&id.vm).is_some_and(|other| usize::from(id.replica) < other.runners.len())
    {
        return wrong(".internal", ServiceViolation::NameTaken(id.vm));
    }

    if service.leave_seconds > MAX_LEAVE_SECONDS {
        return wrong(".leaveSeconds", ServiceViolation::LeaveSeconds);
    }

    // Without NAT, a guest has no route to the outside.
    let has_nat = network.and_then(|name| manifest.private_networks.get(name.as_str())).is_some_and(|own| own.nat);
    if service.keep_client_address && !has_nat {
        return wrong(".keepClientAddress", ServiceViolation::NoNat);
    }
    if let Some(ip) = service.outbound_address {
        if !has_nat {
            return wrong(".outboundAddress", ServiceViolation::NoNat);
        }
        if spec.runners.len() > 1 || !service.floating_addresses().contains(&ip) {
            return wrong(".outboundAddress", ServiceViolation::OutboundAddress);
        }
    }
    Ok(())
}

fn has_replica_addresses(manifest: &Manifest, spec: &VmSpec, network: Option<&String>) -> bool {
    match network {
        Some(name) => spec.addresses.contains(name) && manifest.ranges(name).any(|range| range.first.is_ipv4()),
        None => spec.ready.as_ref().and_then(|check| check.ip).is_some_and(|ip| ip.is_ipv4()),
    }
}

fn may_float(manifest: &Manifest, ip: Ipv4Addr) -> bool {
    let is_unicast = (1..224).contains(&ip.octets()[0]) && !ip.is_loopback() && !ip.is_link_local();
    let ip = IpAddr::V4(ip);
    let mut ranges = manifest.networks.values().flatten();
    let mut checks = manifest.vms.values().filter_map(|spec| Some((spec.ready.as_ref()?, spec.runners.len())));
    is_unicast
        && !ranges.any(|range| range.contains(&ip) || range.is_network(&ip) || range.is_broadcast(&ip))
        && !manifest.private_networks.values().any(|network| network.subnet.contains(ip))
        && !checks.any(|(check, replicas)| is_of_replica(check.ip, replicas, ip))
}

/// Returns whether `ip` is among the consecutive addresses that begin with `first`.
fn is_of_replica(first: Option<IpAddr>, replicas: usize, ip: IpAddr) -> bool {
    matches!((first, ip), (Some(IpAddr::V4(first)), IpAddr::V4(ip))
        if (ip.to_bits().wrapping_sub(first.to_bits()) as usize) < replicas)
}
