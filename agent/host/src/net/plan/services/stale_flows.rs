//! Finds the tracked UDP flows and unacknowledged TCP handshakes whose replica has left. A client that keeps sending
//! from one port would otherwise never get another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use blixard_core::manifest::Protocol;
use blixard_core::types::InstanceId;

use super::{Entry, Frontend};
use crate::net::plan::Plan;

/// The flows of all clients with the same translation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Flows {
    pub protocol: Protocol,
    pub destination: SocketAddrV4,
    pub target: SocketAddrV4,
}

/// What this host translates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Translations {
    pub frontends: Vec<Frontend>,
    hosts: BTreeSet<IpAddr>,
    /// The replicas that are about to stop, each with the time that its open requests get.
    pub leaving: BTreeMap<Ipv4Addr, Duration>,
}

impl Translations {
    pub fn of(Plan { directory, services, .. }: &Plan) -> Self {
        let leaving = directory.services.departures.iter().filter_map(|departure| {
            let InstanceId { vm, replica } = &departure.instance;
            let service = directory.services.by_vm.get(vm)?;
            let replica = service.replicas.iter().find(|one| one.number == *replica)?;
            Some((replica.ip, Duration::from_secs(service.settings.leave_seconds.into())))
        });
        Self {
            frontends: services.frontends.clone(),
            hosts: directory.host_addresses.keys().copied().collect(),
            leaving: leaving.collect(),
        }
    }

    /// Returns whether `flows` lead to a current or an `earlier` frontend, and would not be translated like that now.
    pub fn is_stale(&self, flows: Flows, earlier: &[Frontend]) -> bool {
        let Flows { protocol, target, .. } = flows;
        let may_finish = protocol == Protocol::Udp && self.leaving.contains_key(target.ip());
        let mut same_port = self.frontends.iter().filter(|one| self.guest_port(one, flows) == Some(target.port()));
        !same_port.any(|one| may_finish || one.targets.contains(target.ip()))
            && earlier.iter().chain(&self.frontends).any(|one| self.guest_port(one, flows).is_some())
    }

    /// Returns the port to which `frontend` translates the destination of the flows.
    fn guest_port(&self, frontend: &Frontend, Flows { protocol, destination, .. }: Flows) -> Option<u16> {
        let ip = *destination.ip();
        match frontend.entry {
            Entry::Internal(own) => (own == ip).then_some(destination.port()),
            Entry::Published(port) => {
                let has_address = port.address.map_or(self.hosts.contains(&ip.into()), |own| own == ip);
                (has_address && port.protocol == protocol && port.port.get() == destination.port())
                    .then_some(port.guest_port.get())
            }
        }
    }
}
