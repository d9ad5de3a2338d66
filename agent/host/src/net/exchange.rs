//! The files through which the agent and the network service communicate. Either works while the other is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use blixard_model::firewall::Counter;
use blixard_model::manifest::PublishedPort;
use blixard_model::network::{Directory, TunnelEndpoint};
use blixard_model::service::ServiceReport;
use blixard_model::types::{self, BootTime, Hash, InstanceId, NetworkName, VmName};
use blixard_sys::boot_time;
use serde::{Deserialize, Serialize};

use crate::run_dir::{self, FileError, RunDir};

/// How often the network service looks for what causes no event, and renews its status.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The age from which a status shows that the service is not running.
const EXPIRY: Duration = Duration::from_secs(30);
pub const NOT_RUNNING: &str = "blixard-taps.service is not running, is stalled, or cannot write to /run";

/// The instances that are disconnected from the network, each with a short reason.
pub type TapFaults = BTreeMap<InstanceId, String>;

/// What the network service has done. Its release may differ from the agent's, so every field has a default.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkStatus {
    /// When the service read the directory.
    pub updated_at: BootTime,
    pub endpoint: Option<TunnelEndpoint>,
    /// The private networks of the directory, each with the reason if it does not work. Readers use
    /// [`Self::network`], which also notices that the service has stopped.
    pub networks: BTreeMap<NetworkName, Result<(), String>>,
    /// Why the DNS and DHCP server of these networks does not work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_error: Option<String>,
    /// The interface indexes of the taps whose rules are installed.
    pub filtered_taps: BTreeSet<u32>,
    /// Why the anti-spoofing rules are not installed.
    pub filter_error: Option<String>,
    /// Why the filter that limits forwarding to guests is not installed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarding_error: Option<String>,
    /// The taps, by interface index, on which only this host can reach the login port.
    #[serde(skip_serializing_if = "GuardStatus::is_unused")]
    pub login_ports: GuardStatus,
    /// The units with user networking, by cgroup id, that cannot reach the host's own ports.
    #[serde(skip_serializing_if = "GuardStatus::is_unused")]
    pub loopback: GuardStatus,
    pub attempts: Vec<SpoofingAttempt>,
    /// `None` without services.
    pub services: Option<ServiceReport>,
    pub service_faults: BTreeMap<VmName, ServiceFault>,
    /// The ports of replicas that fail their probes. They stay skipped across a restart of the service.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_probes: BTreeSet<SocketAddrV4>,
    /// The floating addresses of this host that another machine has too, each with that machine's MAC address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub address_conflicts: BTreeMap<Ipv4Addr, String>,
    /// The floating addresses that this host can get from its provider, and serves whenever that delivers them here.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub provider_addresses: BTreeSet<Ipv4Addr>,
    /// The floating addresses of this host that its provider must route to it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub provider_routes: BTreeMap<Ipv4Addr, ProviderRoute>,
    /// A file that the program of such an address lacks, whether or not this host holds the address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub missing_credentials: BTreeMap<Ipv4Addr, PathBuf>,
    /// The connections that this host has sent to the replicas of each service.
    pub connections: BTreeMap<VmName, u64>,
    pub firewalls: FirewallStatus,
}

/// The state of rules that a guest needs before it starts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardStatus {
    /// The ids of what the installed rules cover.
    pub guarded: BTreeSet<u64>,
    /// Why the rules are not installed.
    pub error: Option<String>,
}

impl GuardStatus {
    /// Returns the status after an attempt to install the rules for `wanted`. A failure matters only if there are any.
    pub fn new(wanted: BTreeSet<u64>, result: Result<(), String>) -> Self {
        match result {
            Err(error) if !wanted.is_empty() => Self { guarded: BTreeSet::new(), error: Some(error) },
            _ => Self { guarded: wanted, error: None },
        }
    }

    fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// The results of the program that routes a floating address to this host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProviderRoute {
    /// Identifies the assignment of the address.
    pub attempt: types::Attempt,
    /// Whether any call has succeeded since then.
    pub is_routed: bool,
    /// Why the last call has failed.
    pub error: Option<String>,
}

/// Returns the unit that runs the declared program of a provider's address.
pub fn route_unit(address: Ipv4Addr) -> String {
    format!("blixard-route-{address}.service")
}

/// Why a service does not work on this host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServiceFault {
    /// The error of a step.
    Failed(String),
    ForwardingOff,
    /// The replicas are behind this bridge. With `br_netfilter`, a translated packet cannot leave by the port of its arrival.
    BridgeNetfilter(String),
    /// A program of the host listens on it. With an address, the port stays published on the others.
    PortInUse(PublishedPort),
    /// This port of a ready replica has not responded to the latest connections or probes.
    Unresponsive(SocketAddrV4),
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallStatus {
    /// Why the rules of the directory are not installed.
    pub error: Option<String>,
    pub gaps: BTreeMap<InstanceId, Unenforceable>,
    pub counters: BTreeMap<VmName, Vec<Counter>>,
    /// The version of each VM's policy.
    pub versions: BTreeMap<VmName, Hash>,
    /// The version of the checks of translated connections, if the manifest has firewalls.
    pub checks: Option<Hash>,
    /// The VMs that have recently had more UDP flows than the host tracks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub overflowing: BTreeSet<VmName>,
}

impl FirewallStatus {
    pub fn installed_checks(&self) -> Option<Hash> {
        if self.error.is_none() { self.checks } else { None }
    }
}

/// Why rules on its taps cannot confine a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Unenforceable {
    #[error("its runner has user networking, a macvtap, or another interface that is not a tap of the host")]
    NotATap,
    #[error("its runner does not state the guest's MAC address")]
    UnknownMac,
}

impl Unenforceable {
    pub const HINT: &str = "give the VM only taps with MAC addresses, or declare it with firewall.exempt and no rules";
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Forgery {
    /// An ARP or NDP claim of a host's address.
    HostAddress,
    /// Any other use of an address that is not the guest's.
    ForeignAddress,
    DhcpReply,
    RouterAdvertisement,
}

impl Forgery {
    pub const ALL: [Self; 4] = [Self::HostAddress, Self::ForeignAddress, Self::DhcpReply, Self::RouterAdvertisement];
}

/// The latest forgery of one kind on one tap.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpoofingAttempt {
    pub instance: InstanceId,
    pub forgery: Forgery,
    pub ip: IpAddr,
    /// `None` on a private network.
    pub lan: Option<String>,
    pub is_dropped: bool,
    pub tap_index: u32,
    pub seen_at: BootTime,
}

impl NetworkStatus {
    pub fn read(run_dir: &RunDir) -> Self {
        run_dir::read(&run_dir.network_status()).ok().flatten().unwrap_or_default()
    }

    /// Returns `None` until the service has handled the network. A stopped service follows no change, which is a fault.
    pub fn network(&self, name: &NetworkName) -> Option<Result<(), String>> {
        self.network_at(name, boot_time::now())
    }

    fn network_at(&self, name: &NetworkName, now: BootTime) -> Option<Result<(), String>> {
        if self.is_expired(now) {
            return Some(Err(NOT_RUNNING.to_owned()));
        }
        self.networks.get(name).cloned()
    }

    /// Returns why the host cannot install the rules of firewalls.
    pub fn firewall_error(&self, now: BootTime) -> Option<&str> {
        if self.is_expired(now) { Some(NOT_RUNNING) } else { self.firewalls.error.as_deref() }
    }

    pub fn is_expired(&self, now: BootTime) -> bool {
        self.updated_at.until(now) > EXPIRY
    }

    pub fn has_network(&self, name: &NetworkName) -> bool {
        self.network(name) == Some(Ok(()))
    }
}

/// Returns the last directory, if the agent has written one.
///
/// # Errors
/// The file is unreadable.
pub fn directory(run_dir: &RunDir) -> Result<Option<Directory>, FileError> {
    run_dir::read(&run_dir.network_directory())
}

impl RunDir {
    /// Holds a [`Directory`]. The network service watches its folder.
    pub fn network_directory(&self) -> PathBuf {
        self.taps().with_file_name("network").join("directory.json")
    }

    /// Opening this file wakes the network service, which needs no write access to the run directory.
    pub fn network_wakeup(&self) -> PathBuf {
        self.network_directory().with_file_name("wakeup")
    }

    /// Holds a [`NetworkStatus`].
    pub fn network_status(&self) -> PathBuf {
        self.taps().with_file_name("network-status.json")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_networks_of_a_stopped_service_are_faulty() {
        let names: [NetworkName; 2] = ["known", "new"].map(|name| name.parse().unwrap());
        let status = NetworkStatus { networks: [(names[0].clone(), Ok(()))].into(), ..NetworkStatus::default() };
        let works = |age| names.each_ref().map(|name| Some(status.network_at(name, BootTime(0).after(age))?.is_ok()));
        assert_eq!([POLL_INTERVAL, 2 * EXPIRY].map(works), [[Some(true), None], [Some(false); 2]]);
    }
}
