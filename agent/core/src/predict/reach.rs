//! Whether one machine can open a connection to another, on each path between them, and what decides that.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use blixard_model::manifest::{Direction, PrivateNetwork, Protocol, Rule};
use blixard_model::types::{InstanceId, Interval, InvalidValue, NetworkName, Prefix, RulePeer, VmName, excerpt};

use crate::state::{RuleResolver, State};

/// `tcp/5432`, `udp/53` or `icmp`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    Port(Protocol, u16),
    Ping,
}

impl FromStr for Traffic {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let lower = text.to_ascii_lowercase();
        let (protocol, port) = lower.split_once('/').unwrap_or(("tcp", &lower));
        match (protocol, port.parse()) {
            ("tcp", Ok(port @ 1..)) => Ok(Self::Port(Protocol::Tcp, port)),
            ("udp", Ok(port @ 1..)) => Ok(Self::Port(Protocol::Udp, port)),
            _ if lower == "icmp" => Ok(Self::Ping),
            _ => Err(InvalidValue::Traffic { text: excerpt(text) }),
        }
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(protocol, port) => write!(f, "{protocol}/{port}"),
            Self::Ping => f.write_str("icmp"),
        }
    }
}

impl Traffic {
    fn port(self, protocol: Protocol) -> Option<u16> {
        match self {
            Self::Port(own, port) if own == protocol => Some(port),
            _ => None,
        }
    }

    fn is_in(self, rule: &Rule) -> bool {
        match self {
            Self::Port(protocol, port) => rule.ports(protocol).contains(port),
            Self::Ping => rule.has_icmp(),
        }
    }
}

/// The worst comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reachability {
    Denied,
    /// It depends on an address that the cluster does not know.
    Unknown,
    Allowed,
}

impl fmt::Display for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Denied => "denied",
            Self::Unknown => "unknown",
            Self::Allowed => "allowed",
        })
    }
}

/// One address of a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MachineAddress {
    pub instance: Option<InstanceId>,
    /// `None` for a guest on a LAN that configures its own.
    pub ip: Option<IpAddr>,
}

impl fmt::Display for MachineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.instance, self.ip) {
            (Some(id), Some(ip)) => write!(f, "{id} ({ip})"),
            (None, Some(ip)) => ip.fmt(f),
            (Some(id), None) => write!(f, "{id} (unknown address)"),
            (None, None) => f.write_str("an unknown address"),
        }
    }
}

pub struct Path {
    pub from: MachineAddress,
    pub to: MachineAddress,
    pub traffic: Traffic,
    /// What each firewall or network on the way decides, and why.
    pub steps: Vec<Step>,
    /// The VMs whose firewalls are on the way.
    pub vms: Vec<VmName>,
}

type Step = (Reachability, String);

impl Path {
    pub fn verdict(&self) -> Reachability {
        self.steps.iter().map(|(verdict, _)| *verdict).min().unwrap_or(Reachability::Allowed)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReachError {
    #[error("{0:?} is not a VM, an instance or an IP address; hint: `blixard vm ls` lists the VMs")]
    Unknown(String),
    #[error("{0} has no address, because it has never been placed; hint: see `blixard explain {0}`")]
    NotPlaced(InstanceId),
    #[error("the cluster has no manifest, and so no firewalls")]
    NoManifest,
    #[error("the two have no known address of the same IP version")]
    NoCommonVersion,
}

/// Returns the paths between two VMs, instances or addresses. A VM stands for its first replica.
///
/// # Errors
/// See [`ReachError`].
pub fn paths(state: &State, from: &str, to: &str, traffic: Traffic) -> Result<Vec<Path>, ReachError> {
    let tracer = Tracer { state, resolver: state.resolver().ok_or(ReachError::NoManifest)? };

    let mut targets: Vec<_> = tracer.ends(to)?.into_iter().map(|end| (end, traffic)).collect();
    targets.extend(tracer.published_ports(to, traffic));
    let sources = tracer.ends(from)?;

    let mut paths = Vec::new();
    for (to, traffic) in targets {
        for from in tracer.usable_sources(&sources, &to) {
            paths.push(tracer.path(from, &to, traffic));
        }
    }
    if paths.is_empty() { Err(ReachError::NoCommonVersion) } else { Ok(paths) }
}

struct Tracer<'a> {
    state: &'a State,
    resolver: RuleResolver<'a>,
}

fn first_replica(vm: &VmName) -> InstanceId {
    InstanceId { vm: vm.clone(), replica: 0 }
}

impl Tracer<'_> {
    fn ends(&self, name: &str) -> Result<Vec<MachineAddress>, ReachError> {
        let instances = self.state.instances();
        if let Ok(ip) = name.parse() {
            let is_service = |id: &InstanceId| self.state.service_address(&id.vm).map(IpAddr::V4) == Some(ip);
            let owner = instances.keys().find(|id| self.addresses(id).contains(&ip) || is_service(id));
            return Ok(vec![MachineAddress { instance: owner.cloned(), ip: Some(ip) }]);
        }
        let candidates = [name.parse().ok(), name.parse().ok().as_ref().map(first_replica)];
        let id = candidates.into_iter().flatten().find(|id| instances.contains_key(id));
        let id = id.ok_or_else(|| ReachError::Unknown(excerpt(name)))?;
        let mut ips: Vec<_> = self.addresses(&id).into_iter().map(Some).collect();
        if ips.is_empty() && self.state.vm(&id.vm).is_some_and(|vm| !vm.spec.addresses.is_empty()) {
            return Err(ReachError::NotPlaced(id));
        }
        ips.resize(ips.len().max(1), None);
        Ok(ips.into_iter().map(|ip| MachineAddress { instance: Some(id.clone()), ip }).collect())
    }

    fn addresses(&self, id: &InstanceId) -> Vec<IpAddr> {
        let assigned = self.state.instances()[id].addresses().iter().flat_map(|assigned| assigned.ips.iter().copied());
        assigned.chain(self.resolver.manifest.static_addresses(&id.vm)).collect()
    }

    /// Returns where a VM publishes this port of its guests. One host stands for all.
    fn published_ports(&self, name: &str, traffic: Traffic) -> Vec<(MachineAddress, Traffic)> {
        let Some((vm, service)) = name.parse().ok().and_then(|vm: VmName| self.state.services().get_key_value(&vm))
        else {
            return Vec::new();
        };

        let nodes = self.state.nodes();
        // A service that keeps the client's address is published only by the hosts of its replicas.
        let preferred = if service.keep_client_address { self.state.serving_hosts(vm) } else { BTreeSet::new() };
        let host = preferred.iter().chain(nodes.keys()).find_map(|node| nodes[node].address.ip());

        let ends = service.publish.iter().filter_map(|port| {
            let published = port.leading_to(traffic.port(port.protocol)?)?;
            let ip = port.address.map(IpAddr::V4).or(host);
            Some((MachineAddress { instance: None, ip }, Traffic::Port(port.protocol, published)))
        });
        ends.collect()
    }

    /// Returns the VM and its port, if `to` is a published port.
    fn translation(&self, to: &MachineAddress, traffic: Traffic) -> Option<(&VmName, Traffic)> {
        let is_host = self.is_host(to) && self.network(to).is_none();
        let mut all =
            self.state.services().iter().flat_map(|(vm, service)| service.publish.iter().map(move |port| (vm, port)));
        all.find_map(|(vm, port)| {
            let guest_port = port.translate(traffic.port(port.protocol)?)?;
            matches!(to.ip, Some(IpAddr::V4(ip)) if port.address.map_or(is_host, |floating| floating == ip))
                .then_some((vm, Traffic::Port(port.protocol, guest_port)))
        })
    }

    fn is_host(&self, end: &MachineAddress) -> bool {
        end.ip.is_some_and(|ip| self.resolver.hosts.contains(ip))
    }

    /// Returns the private network of an address.
    fn network(&self, end: &MachineAddress) -> Option<(&NetworkName, &PrivateNetwork)> {
        self.state.private_networks().iter().find(|(_, network)| end.ip.is_some_and(|ip| network.subnet.contains(ip)))
    }

    /// Returns those of a machine's addresses from which it would connect to `to`.
    fn usable_sources<'e>(&self, sources: &'e [MachineAddress], to: &MachineAddress) -> Vec<&'e MachineAddress> {
        let is_ipv6 = to.ip.as_ref().is_some_and(IpAddr::is_ipv6);
        let mut usable: Vec<_> =
            sources.iter().filter(|from| from.ip.is_none_or(|ip| ip.is_ipv6() == is_ipv6)).collect();

        // A guest prefers its address in the destination's network.
        let network = self.network(to);
        if usable.iter().any(|from| self.network(from) == network) {
            usable.retain(|from| self.network(from) == network);
        }
        usable
    }

    /// Returns the path between two addresses.
    fn path(&self, from: &MachineAddress, to: &MachineAddress, traffic: Traffic) -> Path {
        let mut vms: Vec<_> = from.instance.iter().chain(&to.instance).map(|id| id.vm.clone()).collect();
        if let Some((publisher, _)) = self.translation(to, traffic) {
            vms.push(publisher.clone());
        }
        Path { from: from.clone(), to: to.clone(), traffic, steps: self.steps(from, to, traffic), vms }
    }

    /// Returns the verdict of each firewall and network on a path, in the order in which a packet passes them.
    fn steps(&self, from: &MachineAddress, to: &MachineAddress, traffic: Traffic) -> Vec<Step> {
        let guest_network = if self.is_host(from) { None } else { self.network(from) };
        if matches!(traffic, Traffic::Port(_, 53))
            && let Some((_, network)) = guest_network
            && to.ip == Some(network.subnet.gateway().into())
        {
            return vec![(
                Reachability::Allowed,
                "a guest always reaches the DNS server of its private network".to_owned(),
            )];
        }

        let own_service = from.instance.as_ref().and_then(|id| self.state.service_address(&id.vm)).map(IpAddr::V4);
        if from == to || own_service.is_some_and(|ip| to.ip == Some(ip)) {
            return vec![(Reachability::Allowed, "the guest has this address itself".to_owned())];
        }

        let mut steps = Vec::new();
        if let Some(id) = &from.instance {
            steps.push(self.check(&id.vm, Direction::Outbound, to, traffic));
        }

        let translation = self.translation(to, traffic);
        let missing_replica = match translation {
            Some((vm, _)) if guest_network.is_none() => self.lacks_replica(to, vm),
            _ => None,
        };
        if let Some(obstacle) = self.obstacle(from, to, traffic).or(missing_replica) {
            steps.push((Reachability::Denied, obstacle));
        } else if let Some((vm, traffic)) = translation {
            steps.push((Reachability::Allowed, format!("the host forwards it to {vm} on {traffic}")));
            steps.push(self.check(vm, Direction::Inbound, from, traffic));
        } else if let Some(id) = &to.instance {
            steps.push(self.check(&id.vm, Direction::Inbound, &self.source_at(from, to), traffic));
            if self.is_host(from) && self.state.has_firewall(&id.vm) {
                steps.push((Reachability::Allowed, format!("root needs no rule on the host of {id}")));
            }
        }

        for (end, direction) in [(from, Direction::Outbound), (to, Direction::Inbound)] {
            if let Some(vm) = self.possible_owner(end, direction) {
                let why = format!("if {end} belongs to {vm}, which may use its prefix, the rules of {vm} apply");
                steps.push((Reachability::Unknown, why));
            }
        }
        steps
    }

    /// Returns a VM that filters `direction`, and may have chosen this address from a declared prefix.
    fn possible_owner(&self, end: &MachineAddress, direction: Direction) -> Option<&VmName> {
        if end.instance.is_some() || self.is_host(end) {
            return None;
        }

        let ip = end.ip?;
        for (vm, firewall) in &self.resolver.manifest.firewalls {
            if self.state.firewall_rules(vm, direction).is_some()
                && firewall.addresses.iter().any(|prefix| Prefix::around(ip, prefix.length()) == *prefix)
            {
                return Some(vm);
            }
        }
        None
    }

    /// Returns why the networks have no such path.
    fn obstacle(&self, from: &MachineAddress, to: &MachineAddress, traffic: Traffic) -> Option<String> {
        let is_published = self.translation(to, traffic).is_some();
        let is_floating = matches!(to.ip, Some(IpAddr::V4(ip)) if self.state.floating_service(ip).is_some());
        let is_metadata = matches!(to.ip, Some(IpAddr::V4(ip)) if ip.is_link_local());
        match (self.network(from), self.network(to)) {
            _ if is_floating && !is_published && traffic != Traffic::Ping => {
                Some("this port is not published".to_owned())
            }
            _ if self.is_host(from) => None,
            (own, Some(other)) if own != Some(other) => {
                Some(format!("{from} is not on the private network {}", other.0))
            }
            (Some((_, own)), _) if self.is_host(to) && self.is_host_port(own, traffic) => None,
            (Some((name, own)), None) if !own.nat => Some(format!("the private network {name} has no NAT")),
            (Some(_), Some(_)) if traffic == Traffic::Ping => None,
            (Some((name, _)), _) if is_metadata || ((is_floating || self.is_host(to)) && !is_published) => {
                Some(format!(
                    "the private network {name} reaches no link-local address, and only the published ports of hosts and its hostPorts"
                ))
            }
            _ => None,
        }
    }

    /// Returns why the host `to` forwards no client from outside the private networks to `vm`.
    fn lacks_replica(&self, to: &MachineAddress, vm: &VmName) -> Option<String> {
        let node = *self.state.reserved_addresses().hosts.get(&to.ip?)?;
        (self.state.services()[vm].keep_client_address && !self.state.serving_hosts(vm).contains(&node))
            .then(|| format!("{vm} keeps the client's address, and has no replica on {}", self.state.name_of(node)))
    }

    fn is_host_port(&self, network: &PrivateNetwork, traffic: Traffic) -> bool {
        let open = self.state.open_host_ports(network);
        open.iter().any(|(protocol, ports)| ports.iter().any(|port| traffic == Traffic::Port(*protocol, port.get())))
    }

    /// Returns the source by which the rules of `to` judge a connection.
    fn source_at(&self, from: &MachineAddress, to: &MachineAddress) -> MachineAddress {
        let nodes = self.state.nodes();
        let ip = match (self.network(from), self.network(to)) {
            (None, Some((_, network))) => {
                let host = from.ip.and_then(|ip| self.state.reserved_addresses().hosts.get(&ip).copied());
                host.and_then(|host| nodes[&host].slot).map(|slot| network.subnet.host(slot).into())
            }
            (Some(_), None) if to.ip.is_none() => {
                from.instance.as_ref().and_then(|id| nodes.get(&self.state.placement(id)?.node)?.address.ip())
            }
            _ => return from.clone(),
        };
        MachineAddress { instance: None, ip }
    }

    fn check(&self, vm: &VmName, direction: Direction, peer: &MachineAddress, traffic: Traffic) -> Step {
        let Some(rules) = self.resolver.policy(vm).rules.remove(&direction) else {
            return (Reachability::Allowed, format!("{vm} does not filter {direction} traffic"));
        };
        let addresses = peer.ip.map_or(Prefix::around(Ipv4Addr::UNSPECIFIED.into(), 0).into(), Interval::from);
        let mut step = (Reachability::Denied, format!("{vm} drops it: no {direction} rule has {traffic} for {peer}"));
        for (number, rule) in (1..).zip(&rules).filter(|(_, rule)| traffic.is_in(&rule.declared)) {
            let named = format!("{direction} rule {number}: {}", rule.declared.describe(direction));
            let has_prefix = rule.declared.peers.iter().any(|one| matches!(one, RulePeer::Prefix(_) | RulePeer::Any));
            if rule.addresses.contains(addresses) {
                return (Reachability::Allowed, format!("{vm} allows it by {named}"));
            } else if peer.ip.is_none() && has_prefix {
                step = (Reachability::Unknown, format!("{vm} allows it if {peer} matches {named}"));
            }
        }
        step
    }
}
