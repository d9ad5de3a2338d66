//! The addresses and ports at which this host accepts the connections of services.

use std::net::Ipv4Addr;

use blixard_core::manifest::PublishedPort;
use blixard_core::network::Directory;
use blixard_core::service::Backends;
use blixard_core::types::VmName;

use super::host_facts::HostFacts;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frontend {
    pub vm: VmName,
    pub entry: Entry,
    /// The addresses of the ready replicas.
    pub targets: Vec<Ipv4Addr>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entry {
    /// All ports of this address.
    Internal(Ipv4Addr),
    Published(PublishedPort),
}

/// Returns the services, except those on private networks that this host lacks.
pub fn reachable(directory: &Directory) -> impl Iterator<Item = (&VmName, &Backends)> {
    directory.services.by_vm.iter().filter(|(_, service)| {
        !service.is_private
            || service.settings.network.as_deref().is_some_and(|name| directory.networks.contains_key(name))
    })
}

pub fn all(directory: &Directory, host: &HostFacts) -> Vec<Frontend> {
    let mut frontends = Vec::new();
    for (vm, service) in reachable(directory) {
        let ports = service.settings.publish.iter().copied();
        let free = ports.filter(|port| !host.listens_on(*port) && port.address.is_none_or(|ip| !host.owns(ip)));
        for entry in service.address.map(Entry::Internal).into_iter().chain(free.map(Entry::Published)) {
            frontends.push(Frontend {
                vm: vm.clone(),
                entry,
                targets: service.ready().map(|replica| replica.ip).collect(),
            });
        }
    }
    frontends
}
