//! The declarations of firewalls. They are not part of a VM's spec, so that a change starts no rollout.

mod difference;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

pub use difference::differences;
use serde::{Deserialize, Serialize};

use super::{InvalidField, Manifest, Protocol, Service, Violation};
use crate::types::{Interval, IntervalSet, Ports, Prefix, RulePeer, VmName};

pub type Firewalls = BTreeMap<VmName, Firewall>;

/// The firewall of one VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Firewall {
    /// `None` leaves the direction to [`DefaultDeny`].
    pub inbound: Option<Vec<Rule>>,
    pub outbound: Option<Vec<Rule>>,
    /// What the guest may send from on a LAN, besides its cluster addresses. The VM's name stands for the single ones.
    pub addresses: Vec<Prefix>,
    /// Whether [`DefaultDeny`] does not apply.
    pub exempt: bool,
}

/// The directions that are filtered for VMs without rules too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DefaultDeny {
    pub inbound: bool,
    pub outbound: bool,
}

/// Allows connections. Without `tcp`, `udp` and `icmp`, it allows all protocols.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub peers: Vec<RulePeer>,
    #[serde(default)]
    pub except: Vec<Prefix>,
    pub tcp: Option<Vec<Ports>>,
    pub udp: Option<Vec<Ports>>,
    pub icmp: Option<bool>,
}

/// Who opens a connection, as seen from the VM with the firewall.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Direction {
    Inbound,
    Outbound,
}

/// A rule that a firewall violates. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum FirewallViolation {
    #[error("no VM is named {0}")]
    UnknownVm(VmName),
    #[error("the address of {0} is not known; give it addresses from the cluster, or set its firewall.addresses")]
    UnknownAddress(VmName),
    #[error("{0} is listed twice, is reserved, belongs to a service, or may be assigned to a VM")]
    AddressTaken(Prefix),
}

impl Direction {
    pub const ALL: [Self; 2] = [Self::Inbound, Self::Outbound];

    #[must_use]
    pub const fn opposite(self) -> Self {
        match self {
            Self::Inbound => Self::Outbound,
            Self::Outbound => Self::Inbound,
        }
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
        })
    }
}

impl Firewall {
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Inbound => self.inbound.as_deref(),
            Direction::Outbound => self.outbound.as_deref(),
        }
    }

    /// Returns the addresses that identify the VM.
    pub fn static_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter_map(|prefix| prefix.single())
    }
}

impl Rule {
    pub const fn has_all_protocols(&self) -> bool {
        self.tcp.is_none() && self.udp.is_none() && self.icmp.is_none()
    }

    pub fn has_icmp(&self) -> bool {
        self.icmp.unwrap_or(self.has_all_protocols())
    }

    pub fn ports(&self, protocol: Protocol) -> IntervalSet<u16> {
        let listed = if protocol == Protocol::Tcp { &self.tcp } else { &self.udp };
        let all = self.has_all_protocols().then_some(Interval(1, u16::MAX));
        listed.iter().flatten().map(|ports| ports.0).chain(all).collect()
    }

    pub fn names(&self) -> impl Iterator<Item = &VmName> {
        self.peers.iter().filter_map(|peer| if let RulePeer::Vm(name) = peer { Some(name) } else { None })
    }

    /// Returns a text such as `tcp/80,443 from app, 192.0.2.0/24`.
    pub fn describe(&self, direction: Direction) -> String {
        let lists = Protocol::ALL.map(|protocol| (protocol, self.ports(protocol)));
        let used = lists.iter().filter(|(_, ports)| !ports.is_empty());
        let protocols = used.map(|(protocol, ports)| format!("{protocol}/{}", joined(ports.intervals(), ",")));
        let protocols = joined(protocols.chain(self.has_icmp().then(|| "icmp".to_owned())), " ");
        let protocols = if self.has_all_protocols() { "everything" } else { &protocols };
        let word = if direction == Direction::Inbound { "from" } else { "to" };
        let text = format!("{protocols} {word} {}", joined(&self.peers, ", "));
        if self.except.is_empty() { text } else { format!("{text} except {}", joined(&self.except, ", ")) }
    }
}

fn joined(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if texts.is_empty() { "nothing".to_owned() } else { texts.join(separator) }
}

impl Manifest {
    pub fn uses_firewalls(&self) -> bool {
        !self.firewalls.is_empty() || self.default_deny != DefaultDeny::default()
    }

    /// Returns the rules of a VM, or `None` if this direction is not filtered. The VM need not be in the manifest.
    pub fn firewall_rules(&self, vm: &VmName, direction: Direction) -> Option<&[Rule]> {
        let own = self.firewalls.get(vm);
        let is_default = match direction {
            Direction::Inbound => self.default_deny.inbound,
            Direction::Outbound => self.default_deny.outbound,
        };
        let is_denied = is_default && own.is_none_or(|own| !own.exempt);
        own.and_then(|own| own.rules(direction)).or(is_denied.then_some(&[]))
    }

    pub fn static_addresses(&self, vm: &VmName) -> impl Iterator<Item = IpAddr> + use<'_> {
        self.firewalls.get(vm).into_iter().flat_map(Firewall::static_addresses)
    }

    fn has_known_address(&self, vm: &VmName) -> bool {
        self.vms.get(vm).is_some_and(|spec| !spec.addresses.is_empty()) || self.static_addresses(vm).next().is_some()
    }
}

pub(super) fn validate(manifest: &Manifest) -> Result<(), InvalidField> {
    let floating = manifest.services.values().flat_map(Service::floating_addresses);
    let mut taken: BTreeSet<_> = floating.map(IpAddr::V4).collect();
    for (vm, firewall) in &manifest.firewalls {
        let wrong =
            |field: &str, why| Err(InvalidField::new(format!("firewalls.{vm}{field}"), Violation::Firewall(why)));
        if !manifest.vms.contains_key(vm) {
            return wrong("", FirewallViolation::UnknownVm(vm.clone()));
        }
        for prefix in &firewall.addresses {
            if prefix.single().is_some_and(|ip| {
                !taken.insert(ip) || ip.is_unspecified() || ip.is_multicast() || is_assignable(manifest, ip)
            }) {
                return wrong(".addresses", FirewallViolation::AddressTaken(*prefix));
            }
        }
        for direction in Direction::ALL {
            for (index, rule) in firewall.rules(direction).into_iter().flatten().enumerate() {
                if let Some(why) = rule.names().find_map(|name| check_name(manifest, vm, direction, name)) {
                    return wrong(&format!(".{direction}[{index}]"), why);
                }
            }
        }
    }
    Ok(())
}

fn is_assignable(manifest: &Manifest, ip: IpAddr) -> bool {
    manifest.networks.values().flatten().any(|range| range.contains(&ip))
        || manifest.private_networks.values().any(|network| network.subnet.contains(ip))
}

/// Returns why a rule of `vm` cannot be enforced for `peer`.
fn check_name(manifest: &Manifest, vm: &VmName, direction: Direction, peer: &VmName) -> Option<FirewallViolation> {
    let Some(spec) = manifest.vms.get(peer) else { return Some(FirewallViolation::UnknownVm(peer.clone())) };
    // The host of such a peer checks its packets before it translates them, and must recognise their destination.
    let is_translated = direction == Direction::Inbound
        && spec.addresses.iter().all(|network| manifest.private_networks.contains_key(network.as_str()))
        && manifest.static_addresses(peer).next().is_none();
    let unknown = [peer].into_iter().chain(is_translated.then_some(vm)).find(|name| !manifest.has_known_address(name));
    unknown.cloned().map(FirewallViolation::UnknownAddress)
}
