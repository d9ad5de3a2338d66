//! The agent's part in guests' networks: it passes the [`Directory`] to the network service, probes the tunnel, and reports
//! what both have found.

mod probes;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::net::exchange::{self, NetworkStatus};
use blixard_host::net::guests;
use blixard_host::run_dir::{self, RunDir};
use blixard_model::firewall::FirewallReport;
use blixard_model::network::{Directory, PathFault, TunnelEndpoint, TunnelRegistration};
use blixard_model::service::ServiceReport;
use blixard_model::types::{Address, BootTime, Need, NetworkName, NodeId, NodeName, VmName};
use blixard_proto::api::{Problem, ProviderRoute};
use blixard_sys::boot_time;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The least time between two directories, each of which takes a pass over all instances.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Until the network service has applied a directory. Placements, stops and moves of floating addresses wait for that report.
const FAST_STATUS_INTERVAL: Duration = Duration::from_millis(20);
const LEAVING_STATUS_INTERVAL: Duration = Duration::from_millis(50);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);

/// What the host registers.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RegisteredFacts {
    endpoint: Option<TunnelEndpoint>,
    faults: BTreeMap<NodeId, PathFault>,
    networks: BTreeSet<NetworkName>,
    pub services: Option<Box<ServiceReport>>,
    pub firewalls: Option<Box<FirewallReport>>,
}

pub struct NetworkOutputs {
    pub facts: watch::Receiver<RegisteredFacts>,
    pub problems: watch::Receiver<Vec<Problem>>,
    pub routes: watch::Receiver<Vec<ProviderRoute>>,
    /// As the network service and the launchers have it.
    pub directory: watch::Receiver<Directory>,
}

impl RegisteredFacts {
    /// Returns the private networks that work, including those that no VM needs yet.
    pub fn met_needs(&self) -> impl Iterator<Item = Need> {
        self.networks.iter().cloned().map(Need::Network)
    }

    pub fn tunnel(&self) -> Option<Box<TunnelRegistration>> {
        Some(Box::new(TunnelRegistration { endpoint: self.endpoint?, faults: self.faults.clone() }))
    }
}

struct Network {
    run_dir: RunDir,
    /// As the network service has it.
    directory: watch::Sender<Directory>,
    /// When the last write of the directory began.
    written_at: watch::Sender<BootTime>,
    /// Why that write has failed, if the directory has firewalls.
    firewall_write_error: watch::Sender<Option<String>>,
    /// The peers' addresses that have a host name, and the IP addresses of these.
    names: watch::Sender<BTreeSet<Address>>,
    resolved: watch::Sender<BTreeMap<Address, Address>>,
    facts: watch::Sender<RegisteredFacts>,
    problems: watch::Sender<Vec<Problem>>,
    routes: watch::Sender<Vec<ProviderRoute>>,
}

/// Starts the task. The last directory stays until the host has `registered`, because the state may be outdated before.
pub fn spawn(
    handle: Handle,
    host: NodeName,
    run_dir: RunDir,
    mut registered: watch::Receiver<bool>,
    tasks: &mut JoinSet<()>,
) -> NetworkOutputs {
    let network = Network::load(run_dir);
    let outputs = NetworkOutputs {
        facts: network.facts.subscribe(),
        problems: network.problems.subscribe(),
        routes: network.routes.subscribe(),
        directory: network.directory.subscribe(),
    };

    tasks.spawn(async move {
        tokio::join!(
            network.publish_once_registered(&handle, &mut registered),
            network.resolve(),
            network.watch_status(&host),
            network.probe(&handle)
        );
    });
    outputs
}

/// Makes the network service of a removed host delete its networks and floating addresses.
pub fn leave(run_dir: &RunDir) {
    let previous = exchange::directory(run_dir).ok().flatten().unwrap_or_default();
    let mut directory = Directory::default();
    keep_firewalls(run_dir, &mut directory, &previous, &BTreeSet::new());
    if let Err(error) = run_dir::write(&run_dir.network_directory(), &directory) {
        tracing::warn!(error = blixard_sys::error_chain(&error), "cannot remove this host's networks");
    }
}

/// Keeps the firewalls of the guests that are leaving this host, until they have stopped.
fn keep_firewalls(run_dir: &RunDir, directory: &mut Directory, previous: &Directory, placed: &BTreeSet<VmName>) {
    let known = &previous.firewalls.policies;
    if known.keys().any(|vm| !directory.firewalls.policies.contains_key(vm)) {
        let running = match guests::installed(run_dir) {
            Ok(installed) => installed.into_iter().map(|vm| vm.unit.instance.vm).collect(),
            Err(_) => known.keys().cloned().collect(),
        };
        directory.firewalls.keep_for_leaving(&previous.firewalls, &running, placed);
    }
}

fn firewall_report(status: &NetworkStatus, error: Option<&str>) -> Option<Box<FirewallReport>> {
    let report = FirewallReport { is_failing: error.is_some(), checks: status.firewalls.installed_checks() };
    (report != FirewallReport::default()).then(|| Box::new(report))
}

fn service_report(status: &NetworkStatus, directory: &Directory, now: BootTime) -> Option<Box<ServiceReport>> {
    let mut report = status.services.clone()?;
    // An address expires without the network service, or stays.
    report.held.retain(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    if status.is_expired(now) {
        // The kernel continues to forward, so stops still wait for this host. Only the network service could move an address.
        report.attached.clone_from(&report.held);
        report.released.clear();
    } else if status.updated_at.until(now) > 2 * exchange::POLL_INTERVAL {
        // The service has missed a pass. An address that is assigned to this host now would wait for it.
        report.attached.retain(|ip| directory.services.holdings.contains_key(ip));
    }
    Some(Box::new(report))
}

fn provider_routes(status: &NetworkStatus, directory: &Directory, now: BootTime) -> Vec<ProviderRoute> {
    let routes = status.provider_addresses.iter().map(|ip| {
        let mut route = ProviderRoute { address: ip.to_string(), ..ProviderRoute::default() };
        if let Some(holder) = directory.services.holdings.get(ip) {
            route.attempt = holder.attempt.0;
            if let Some(called) = status.provider_routes.get(ip).filter(|called| called.attempt == holder.attempt) {
                route.is_routed = called.is_routed;
                route.error = called.error.clone().unwrap_or_default();
            }
            if status.is_expired(now) {
                exchange::NOT_RUNNING.clone_into(&mut route.error);
            }
        }
        route
    });
    routes.collect()
}

/// The time of the last status that has missed a directory.
#[derive(Default)]
struct Lateness(Option<BootTime>);

impl Lateness {
    /// Only a newer status ends the lateness. The report of it changes the directory again, which must not.
    fn is_late(&mut self, updated_at: BootTime, written_at: BootTime, now: BootTime) -> bool {
        if updated_at < written_at && written_at.until(now) > exchange::POLL_INTERVAL {
            self.0 = Some(updated_at);
        }
        self.0 == Some(updated_at)
    }
}

fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| std::mem::replace(known, value) != *known);
}

impl Network {
    /// Continues from the directory and the status in the run directory, which outlast a restart of the agent.
    fn load(run_dir: RunDir) -> Self {
        let directory = exchange::directory(&run_dir).ok().flatten().unwrap_or_default();
        let status = NetworkStatus::read(&run_dir);
        let facts = RegisteredFacts {
            endpoint: status.endpoint,
            faults: directory.peers.iter().filter_map(|(node, peer)| Some((*node, peer.fault?))).collect(),
            services: service_report(&status, &directory, boot_time::now()),
            firewalls: firewall_report(&status, None),
            ..RegisteredFacts::default()
        };
        let routes = watch::Sender::new(provider_routes(&status, &directory, boot_time::now()));

        Self {
            run_dir,
            directory: watch::Sender::new(directory),
            written_at: watch::Sender::default(),
            firewall_write_error: watch::Sender::default(),
            names: watch::Sender::default(),
            resolved: watch::Sender::default(),
            facts: watch::Sender::new(facts),
            problems: watch::Sender::default(),
            routes,
        }
    }

    fn update_facts(&self, change: impl FnOnce(&mut RegisteredFacts)) {
        let mut facts = self.facts.borrow().clone();
        change(&mut facts);
        replace(&self.facts, facts);
    }

    /// Probes the tunnel, and records its faults in the facts.
    async fn probe(&self, handle: &Handle) {
        let has_leader = || handle.read(|_, raft_status| raft_status.leader.is_some()).unwrap_or(false);
        let report = |faults| self.update_facts(|facts| facts.faults = faults);
        probes::run(self.directory.subscribe(), has_leader, report).await;
    }

    /// Waits until this host is registered and its state is current, and then publishes the directory.
    async fn publish_once_registered(&self, handle: &Handle, registered: &mut watch::Receiver<bool>) {
        if registered.wait_for(|is_registered| *is_registered).await.is_err() {
            return;
        }
        // An older state could order a floating address whose release this host has reported.
        while handle.barrier().await.is_err() {
            sleep(STATUS_INTERVAL).await;
        }
        self.publish(handle).await;
    }

    /// Writes the directory whenever it has changed or its file is gone, until the node stops.
    async fn publish(&self, handle: &Handle) {
        let node = handle.node();
        let mut changes = handle.changes();
        let mut resolved = self.resolved.subscribe();
        let mut checks = tokio::time::interval(exchange::POLL_INTERVAL);
        let mut is_written = false;

        // A worker's state is empty until its first assignment, so nothing is written before it has a cluster.
        while let Ok(current) =
            handle.read(|state, _| state.cluster().map(|_| (state.network_directory(node), state.guests_on(node))))
        {
            if let Some((mut directory, placed)) = current {
                keep_firewalls(&self.run_dir, &mut directory, &self.directory.borrow(), &placed);
                let directory = self.with_ip_addresses(directory);

                let is_current = is_written && directory == *self.directory.borrow();
                if !is_current && let Err(error) = self.write_directory(directory) {
                    tracing::warn!(error, "cannot pass the networks to the network service");
                    is_written = false;
                    sleep(exchange::POLL_INTERVAL).await;
                    continue;
                }
                is_written = true;
            }

            sleep(PUBLISH_INTERVAL).await;
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                _ = resolved.changed() => {}
                _ = checks.tick() => is_written &= matches!(exchange::directory(&self.run_dir), Ok(Some(_))),
            }
        }
    }

    /// Passes `directory` to the network service, and records the outcome for the other tasks.
    fn write_directory(&self, directory: Directory) -> Result<(), String> {
        self.written_at.send_replace(boot_time::now());
        let written = run_dir::write(&self.run_dir.network_directory(), &directory);
        let written = written.map_err(|error| blixard_sys::error_chain(&error));

        let firewall_error = if directory.firewalls.is_used { written.clone().err() } else { None };
        self.firewall_write_error.send_replace(firewall_error);

        written?;
        self.directory.send_replace(directory);
        Ok(())
    }

    /// Replaces the host names that are resolved. The tunnel keeps the last endpoint of any other peer.
    fn with_ip_addresses(&self, mut directory: Directory) -> Directory {
        let by_name = directory.peers.values().filter(|peer| peer.address.ip().is_none());
        replace(&self.names, by_name.map(|peer| peer.address.clone()).collect());
        for peer in directory.peers.values_mut() {
            if let Some(address) = self.resolved.borrow().get(&peer.address) {
                peer.address = address.clone();
            }
        }
        directory
    }

    async fn resolve(&self) {
        let mut names = self.names.subscribe();
        loop {
            let wanted = names.borrow_and_update().clone();
            let lookups = wanted.into_iter().map(|name| async move {
                let address = look_up(&name).await.or_else(|| self.resolved.borrow().get(&name).cloned())?;
                Some((name, address))
            });
            replace(&self.resolved, join_all(lookups).await.into_iter().flatten().collect());
            _ = timeout(RESOLVE_INTERVAL, names.changed()).await;
        }
    }

    /// Returns why this host does not have the declared firewalls.
    fn firewall_error(&self, status: &NetworkStatus, lateness: &mut Lateness) -> Option<String> {
        let now = boot_time::now();
        let is_late = lateness.is_late(status.updated_at, *self.written_at.borrow(), now);

        if let Some(error) = self.firewall_write_error.borrow().clone() {
            return Some(error);
        }
        if !self.directory.borrow().firewalls.is_used {
            return None;
        }
        match status.firewall_error(now) {
            Some(error) => Some(error.to_owned()),
            None if is_late => Some("blixard-taps.service has not applied the last change".to_owned()),
            None => None,
        }
    }

    async fn watch_status(&self, host: &NodeName) {
        let mut directory = self.directory.subscribe();
        let mut lateness = Lateness::default();
        loop {
            let status = NetworkStatus::read(&self.run_dir);
            let firewall_error = self.firewall_error(&status, &mut lateness);
            self.update_facts(|facts| {
                facts.firewalls = firewall_report(&status, firewall_error.as_deref());
                facts.endpoint = status.endpoint;
                facts.services = service_report(&status, &directory.borrow(), boot_time::now());
                facts.networks =
                    directory.borrow().networks.keys().filter(|name| status.has_network(name)).cloned().collect();
            });
            replace(&self.routes, provider_routes(&status, &directory.borrow(), boot_time::now()));
            let mut found = problems::of(host, &status, &directory.borrow_and_update());
            found.extend(problems::of_firewalls(host, &status, firewall_error));
            replace(&self.problems, found);
            let is_complete = status.updated_at >= *self.written_at.borrow() || status.is_expired(boot_time::now());
            let interval = match (is_complete, awaits_connections(&status, &directory.borrow())) {
                (false, _) => FAST_STATUS_INTERVAL,
                (true, true) => LEAVING_STATUS_INTERVAL,
                (true, false) => STATUS_INTERVAL,
            };
            _ = timeout(interval, directory.changed()).await;
        }
    }
}

/// Returns whether a stop or a release waits for this host's open connections, whose end no directory announces.
fn awaits_connections(status: &NetworkStatus, directory: &Directory) -> bool {
    let Some(report) = &status.services else { return false };
    report.departed.iter().any(|departure| !report.departed.contains(&departure.finished()))
        || directory.services.holdings.iter().any(|(ip, holder)| holder.is_releasing && report.held.contains(ip))
}

/// Returns the lowest of a name's addresses, which prefers IPv4 and does not depend on the order of the response.
async fn look_up(name: &Address) -> Option<Address> {
    let lowest: SocketAddr = tokio::net::lookup_host(name.as_str()).await.ok()?.min()?;
    lowest.to_string().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_with_an_old_status_still_forwards_but_takes_no_floating_address() {
        let services = ServiceReport { attached: [[192, 0, 2, 80].into()].into(), ..ServiceReport::default() };
        let status = NetworkStatus { services: Some(services), ..NetworkStatus::default() };
        let attached = [6, 11, 99].map(|seconds| {
            let now = status.updated_at.after(Duration::from_secs(seconds));
            service_report(&status, &Directory::default(), now).unwrap().attached.len()
        });
        assert_eq!(attached, [1, 0, 0]);
    }

    #[test]
    fn a_late_service_stays_late_until_its_next_status() {
        let at = |seconds| BootTime::default().after(Duration::from_secs(seconds));
        let mut lateness = Lateness::default();
        let steps = [(0, 1, 2), (0, 1, 7), (0, 8, 9), (10, 8, 11)];
        let late = steps.map(|(updated, written, now)| lateness.is_late(at(updated), at(written), at(now)));
        assert_eq!(late, [false, true, true, false]);
    }
}
