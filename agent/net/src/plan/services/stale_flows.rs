//! Finds the tracked UDP flows and unacknowledged TCP handshakes whose replica has left. A client that keeps sending
//! from one port would otherwise never get another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use blixard_model::manifest::Protocol;
use blixard_model::types::Subnet;

use super::sources::Sources;
use super::{Frontend, ServiceEntry};
use crate::plan::NetworkPlan;

/// The flows of one client with the same translation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Flows {
    pub protocol: Protocol,
    pub client: Ipv4Addr,
    pub destination: SocketAddrV4,
    pub target: SocketAddrV4,
    /// The source that the replica sees.
    pub source: Ipv4Addr,
}

/// What this host translates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Translations {
    pub frontends: Vec<Frontend>,
    hosts: BTreeSet<IpAddr>,
    private_subnets: Vec<Subnet>,
    sources: Sources,
    /// The replicas that are about to stop, each with the time that its open requests get.
    pub leaving: BTreeMap<Ipv4Addr, Duration>,
}

impl Translations {
    pub fn of(NetworkPlan { directory, services, .. }: &NetworkPlan) -> Self {
        let leaving = services.leaving.replicas.values().map(|replica| (replica.ip, replica.timeout));
        Self {
            frontends: services.frontends.clone(),
            hosts: directory.host_addresses.keys().copied().collect(),
            private_subnets: directory.networks.values().map(|network| network.settings.subnet).collect(),
            sources: services.sources.clone(),
            leaving: leaving.collect(),
        }
    }

    /// Returns whether `flows` lead outside or to a current or an `earlier` frontend, and would now be translated differently.
    pub fn is_stale(&self, flows: Flows, earlier: &Self) -> bool {
        if self.leaks_private_source(flows) || self.has_former_outbound_address(flows, earlier) {
            return true;
        }
        let mut same_port =
            self.frontends.iter().filter(|one| self.guest_port(one, flows) == Some(flows.target.port()));
        !same_port.any(|one| self.is_current(one, flows))
            && earlier.frontends.iter().chain(&self.frontends).any(|one| self.guest_port(one, flows).is_some())
    }

    /// Returns whether `frontend` would give `flows` the same source, and may still send them to their replica.
    fn is_current(&self, frontend: &Frontend, flows: Flows) -> bool {
        let Flows { protocol, client, target, source, .. } = flows;
        let is_outside = !self.private_subnets.iter().any(|subnet| subnet.contains(client.into()));
        let (targets, has_right_source) = match &frontend.local_targets {
            Some(local) if is_outside => (local, source == self.sources.as_host(client)),
            _ => (&frontend.targets, !self.lacks_masquerade(flows)),
        };
        let may_finish = protocol == Protocol::Udp && self.leaving.contains_key(target.ip());
        has_right_source && (may_finish || targets.contains(target.ip()))
    }

    /// Returns whether a guest's flows to the outside began before its outbound address has changed, come or gone.
    fn has_former_outbound_address(&self, flows: Flows, earlier: &Self) -> bool {
        let Flows { client, destination, target, source, .. } = flows;
        let [before, now] = [earlier, self].map(|rules| rules.sources.outbound_address(client, *destination.ip()));
        let is_wrong = if now.is_some() { now != before && now != Some(source) } else { before == Some(source) };
        is_wrong && destination == target && source != client
    }

    /// Returns whether flows into a private network began while its rules were missing. No response finds its way back.
    fn lacks_masquerade(&self, Flows { source, target, .. }: Flows) -> bool {
        let source = IpAddr::V4(source);
        let subnet = self.private_subnets.iter().find(|subnet| subnet.contains(IpAddr::V4(*target.ip())));
        subnet.is_some_and(|subnet| !subnet.contains(source) || subnet.instances().contains(&source))
    }

    /// Likewise for the flows of a guest to the outside.
    fn leaks_private_source(&self, Flows { source, target, .. }: Flows) -> bool {
        let target = *target.ip();
        let subnet = self.private_subnets.iter().find(|subnet| subnet.instances().contains(&IpAddr::V4(source)));
        subnet.is_some_and(|subnet| !subnet.contains(IpAddr::V4(target)))
            && !target.is_multicast()
            && !target.is_broadcast()
    }

    /// Returns the port to which `frontend` translates the destination of the flows.
    fn guest_port(&self, frontend: &Frontend, Flows { protocol, destination, .. }: Flows) -> Option<u16> {
        let ip = *destination.ip();
        match frontend.entry {
            ServiceEntry::Internal(own) => (own == ip).then_some(destination.port()),
            ServiceEntry::Published(port) => {
                let listeners = [destination, SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, destination.port())];
                let is_displaced = listeners.iter().any(|listener| frontend.displaced.contains(listener));
                let is_on_hosts = self.hosts.contains(&ip.into()) && !is_displaced;
                let has_address = port.address.map_or(is_on_hosts, |own| own == ip);
                if has_address && port.protocol == protocol { port.translate(destination.port()) } else { None }
            }
        }
    }
}
