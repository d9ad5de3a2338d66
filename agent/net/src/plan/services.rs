//! This host's part of the services. [`blixard_model::service`] has the invariants.
//!
//! ```text
//!   a guest's TCP to an internal address ── direct: unchanged, to a replica that has this address too ──▶ replica
//!   an outside client, if its address is kept ── nat: only the destination ──────▶ replica on this host
//!   all else ───────────────────────────── nat: from this host's address to the replica's own ─────────▶ replica
//! ```

pub(crate) mod direct;
pub mod leaving;
pub(super) mod nat;
pub(super) mod responses;
pub mod return_routes;
pub mod sources;
pub mod stale_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::num::NonZeroU16;
use std::path::PathBuf;

use blixard_host::net::exchange::ServiceFault;
use blixard_model::manifest::{Direction, Protocol, PublishedPort};
use blixard_model::network::Directory;
use blixard_model::service::Backends;
use blixard_model::types::{Interval, VmName};
use leaving::{LeaveProgress, Leaving};
use return_routes::ReturnRoutes;
use sources::Sources;

use crate::facts::NetworkFacts;

/// A service's counter has this prefix, because the name of a VM may be a keyword of nftables.
pub(crate) const COUNTER_PREFIX: &str = "vm-";
/// Per VM. All probes of a host share one round, which a range of silent ports would prolong by minutes.
const MAX_PROBED_PORTS: usize = 16;

/// The TCP ports of ready replicas that do not work from this host.
#[derive(Default)]
pub struct Silent {
    pub to_clients: BTreeSet<SocketAddrV4>,
    pub to_probes: BTreeSet<SocketAddrV4>,
}

#[derive(Default)]
pub struct ServicePlan {
    pub frontends: Vec<Frontend>,
    /// The services, except those on private networks that this host lacks.
    pub by_vm: BTreeMap<VmName, LocalService>,
    /// The published TCP ports of ready replicas.
    pub watched: BTreeSet<SocketAddrV4>,
    /// Those of them that have an alternative.
    pub probed: BTreeSet<SocketAddrV4>,
    /// The link for each floating address that is assigned to this host.
    pub floating_links: BTreeMap<Ipv4Addr, String>,
    /// The floating addresses that a provider routes to their holder.
    pub provider_addresses: BTreeSet<Ipv4Addr>,
    /// The link of each of them, unless `br_netfilter` would apply the rules to the frames that it bridges.
    pub provider_links: BTreeMap<Ipv4Addr, String>,
    pub missing_credentials: BTreeMap<Ipv4Addr, PathBuf>,
    pub return_routes: ReturnRoutes,
    pub sources: Sources,
    pub leaving: Leaving,
}

pub struct LocalService {
    /// The floating addresses that this host can serve, once it has the service's rules and network.
    pub attachable: BTreeSet<Ipv4Addr>,
    pub fault: Option<ServiceFault>,
}

/// An address and port at which this host accepts the connections of a service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frontend {
    pub vm: VmName,
    pub entry: ServiceEntry,
    /// The ports that programs of the host have. The unspecified address stands for all.
    pub displaced: BTreeSet<SocketAddrV4>,
    /// The addresses of the replicas that get new connections.
    pub targets: Vec<Ipv4Addr>,
    /// If the service keeps the client's address: those on this host, which get the clients outside the private networks.
    pub local_targets: Option<Vec<Ipv4Addr>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServiceEntry {
    /// All ports of this address.
    Internal(Ipv4Addr),
    Published(PublishedPort),
}

/// What is wrong with the published ports of one service on this host.
#[derive(Default)]
struct PortProblems {
    /// The first port on which a program of the host listens.
    in_use: Option<ServiceFault>,
    /// The first port of a replica that does not respond.
    unresponsive: Option<ServiceFault>,
    /// The floating addresses that must move to the host of a replica that responds.
    misplaced: BTreeSet<Ipv4Addr>,
}

impl ServicePlan {
    pub(super) fn new(directory: &Directory, facts: &NetworkFacts, silent: &Silent, progress: &LeaveProgress) -> Self {
        let mut plan = Self { leaving: Leaving::new(directory, facts, progress), ..Self::default() };
        for (vm, service) in &directory.services.by_vm {
            let network = service.settings.network.as_deref();
            if !service.is_private || network.is_some_and(|name| directory.networks.contains_key(name)) {
                plan.add_service(vm, directory, facts, silent);
            }
        }
        for &ip in directory.services.holdings.keys() {
            plan.floating_links.extend(floating_link(facts, ip).map(|link| (ip, link.to_owned())));
        }
        for ip in directory.services.floating_addresses().filter(|ip| facts.provider_addresses.contains(ip)) {
            plan.provider_addresses.insert(ip);
            plan.missing_credentials.extend(facts.missing_credentials.get(&ip).map(|path| (ip, path.clone())));
            let link = floating_link(facts, ip).filter(|link| !facts.links.calls_netfilter(link));
            plan.provider_links.extend(link.map(|link| (ip, link.to_owned())));
        }
        plan.sources = Sources::new(directory, facts);
        plan.return_routes = ReturnRoutes::new(&plan.frontends, facts);
        plan
    }

    /// Adds the frontends of one service, and whether this host can serve it.
    fn add_service(&mut self, vm: &VmName, directory: &Directory, facts: &NetworkFacts, silent: &Silent) {
        let service = &directory.services.by_vm[vm];
        if let Some(ip) = service.address {
            self.frontends.push(Frontend {
                vm: vm.clone(),
                entry: ServiceEntry::Internal(ip),
                displaced: BTreeSet::new(),
                targets: service.ready().map(|replica| replica.ip).collect(),
                local_targets: None,
            });
        }
        let problems = self.add_published_ports(vm, directory, facts, silent);

        let mut attachable = service.settings.floating_addresses();
        attachable.retain(|ip| floating_link(facts, *ip).is_some() && !problems.misplaced.contains(ip));
        // The holder may already have its route, so a missing credential rules out only the other hosts.
        attachable
            .retain(|ip| !facts.missing_credentials.contains_key(ip) || directory.services.holdings.contains_key(ip));

        let is_entry = !attachable.is_empty() || service.settings.publish.iter().any(|port| port.address.is_none());
        let local = if is_entry && let Some(fault) = forwarding_fault(service, facts) {
            LocalService { attachable: BTreeSet::new(), fault: Some(fault) }
        } else {
            LocalService { attachable, fault: problems.in_use.or(problems.unresponsive) }
        };
        self.by_vm.insert(vm.clone(), local);
    }

    /// Adds a frontend for each published port that this host can serve, and selects the ports to watch and to probe.
    fn add_published_ports(
        &mut self,
        vm: &VmName,
        directory: &Directory,
        facts: &NetworkFacts,
        silent: &Silent,
    ) -> PortProblems {
        let service = &directory.services.by_vm[vm];
        let ready: Vec<_> = service.ready().map(|replica| replica.ip).collect();
        let local: Option<Vec<_>> = if service.settings.keep_client_address {
            Some(ready.iter().copied().filter(|ip| directory.is_local((*ip).into())).collect())
        } else {
            None
        };

        let mut problems = PortProblems::default();
        let mut probed_ports = BTreeSet::new();
        for &port in &service.settings.publish {
            if port.address.is_some_and(|ip| facts.links.owns(ip)) {
                continue;
            }

            let displaced = listeners_on(port, facts);
            if problems.in_use.is_none()
                && let Some(listener) = displaced.first()
            {
                problems.in_use = port_in_use(port, *listener);
            }
            let is_range = port.last_port.is_some();
            if !is_range && displaced.iter().any(|listener| listener.ip().is_unspecified()) {
                continue;
            }

            let mut frontend = Frontend {
                vm: vm.clone(),
                entry: ServiceEntry::Published(port),
                displaced,
                targets: ready.clone(),
                local_targets: local.clone(),
            };

            // Programs open the ports of a range as they need them, so only single ports are expected to respond.
            if port.protocol == Protocol::Tcp && !is_range {
                let guest_port = port.guest_port.get();
                if silent.requires_move(&frontend, guest_port) {
                    problems.misplaced.extend(port.address);
                }
                let unresponsive = silent.skip_replicas(&mut frontend, guest_port);
                if problems.unresponsive.is_none() {
                    problems.unresponsive = unresponsive.map(ServiceFault::Unresponsive);
                }

                let all = with_port(&ready, guest_port);
                if all.len() > 1 && probed_ports.len() < MAX_PROBED_PORTS && is_open(directory, vm, guest_port) {
                    probed_ports.insert(guest_port);
                    self.probed.extend(&all);
                }
                self.watched.extend(all);
            }

            if let Some(local) = frontend.local_targets.as_mut().filter(|local| local.is_empty())
                && let Some(serving) = port.address.and_then(|ip| self.leaving.serving(ip))
            {
                local.extend(serving);
            }
            self.frontends.push(frontend);
        }
        problems
    }
}

/// Returns where the host's own programs listen on a port, or within a range, that is published on every host.
fn listeners_on(published: PublishedPort, facts: &NetworkFacts) -> BTreeSet<SocketAddrV4> {
    if published.address.is_some() {
        return BTreeSet::new();
    }

    let Interval(first, last) = published.ports();
    let ports = facts.listeners.range((published.protocol, first)..=(published.protocol, last));
    ports.flat_map(|((_, port), ips)| ips.iter().map(|ip| SocketAddrV4::new(*ip, *port))).collect()
}

fn port_in_use(published: PublishedPort, listener: SocketAddrV4) -> Option<ServiceFault> {
    let address = Some(*listener.ip()).filter(|ip| !ip.is_unspecified());
    let port = NonZeroU16::new(listener.port())?;
    Some(ServiceFault::PortInUse(PublishedPort { address, port, last_port: None, ..published }))
}

/// Returns the socket address of `port` on each of the replicas.
fn with_port(replicas: &[Ipv4Addr], port: u16) -> Vec<SocketAddrV4> {
    replicas.iter().map(|ip| SocketAddrV4::new(*ip, port)).collect()
}

impl Silent {
    /// Returns whether a frontend is limited to local replicas that all fail on `port`, while another replica does not.
    ///
    /// Only a move of the floating address then takes the clients to that replica. A move ends all connections, so it
    /// needs a failed probe: a guest may ignore a single client on purpose.
    fn requires_move(&self, frontend: &Frontend, port: u16) -> bool {
        let Some(local) = &frontend.local_targets else { return false };
        let fails = |ip: &Ipv4Addr| self.to_probes.contains(&SocketAddrV4::new(*ip, port));
        !local.is_empty() && local.iter().all(fails) && !frontend.targets.iter().all(fails)
    }

    /// Removes the replicas that are skipped on `port` from a frontend. Returns the one to report as unresponsive: the
    /// first that is skipped, or else the first that has not responded to clients.
    fn skip_replicas(&self, frontend: &mut Frontend, port: u16) -> Option<SocketAddrV4> {
        let all = with_port(&frontend.targets, port);
        let skipped = self.remove_from(&mut frontend.targets, port);
        if let Some(local) = &mut frontend.local_targets {
            self.remove_from(local, port);
        }

        skipped.first().or_else(|| all.iter().find(|target| self.to_clients.contains(target))).copied()
    }

    /// Removes the replicas that are skipped on `port`, and returns them.
    fn remove_from(&self, replicas: &mut Vec<Ipv4Addr>, port: u16) -> Vec<SocketAddrV4> {
        let skipped = self.skipped(&with_port(replicas, port));
        replicas.retain(|ip| skipped.iter().all(|target| target.ip() != ip));
        skipped
    }

    /// Returns the silent ones of `targets`, unless no other would remain. Probes count more then: they are current.
    fn skipped(&self, targets: &[SocketAddrV4]) -> Vec<SocketAddrV4> {
        let mut silent = targets.to_vec();
        silent.retain(|target| self.to_clients.contains(target) || self.to_probes.contains(target));
        if silent.len() == targets.len() {
            silent.retain(|target| self.to_probes.contains(target));
        }
        if silent.len() < targets.len() { silent } else { Vec::new() }
    }
}

/// Returns whether a VM's firewall allows a TCP port for any client. If not, it drops the probes of other hosts too.
fn is_open(directory: &Directory, vm: &VmName, port: u16) -> bool {
    let inbound = directory.firewalls.policies.get(vm).and_then(|policy| policy.rules.get(&Direction::Inbound));
    inbound.is_none_or(|rules| {
        let mut declared = rules.iter().map(|rule| &rule.declared);
        declared.any(|rule| rule.has_all_protocols() || rule.ports(Protocol::Tcp).contains(port))
    })
}

/// Returns the link on which this host can have a floating address.
fn floating_link(NetworkFacts { links, provider_addresses, .. }: &NetworkFacts, ip: Ipv4Addr) -> Option<&str> {
    if links.owns(ip) || links.routes.iter().any(|route| route.gateway == Some(ip)) {
        return None;
    }

    let reaches_lan = |name: &str| links.by_name.get(name).is_some_and(|link| link.reaches_lan);
    let on_subnet = links.leading_to(ip).find(|name| reaches_lan(name));
    if on_subnet.is_none() && provider_addresses.contains(&ip) {
        return links.uplinks().find(|name| reaches_lan(name));
    }
    on_subnet
}

fn forwarding_fault(service: &Backends, facts: &NetworkFacts) -> Option<ServiceFault> {
    if facts.is_forwarding_off {
        return Some(ServiceFault::ForwardingOff);
    }
    let filtered = facts.links.leading_to(service.replicas.first()?.ip).find(|link| facts.links.calls_netfilter(link));
    filtered.map(|bridge| ServiceFault::BridgeNetfilter(bridge.to_owned()))
}
