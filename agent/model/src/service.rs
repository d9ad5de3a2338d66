//! What hosts must know to forward the connections of services, and what they report about that.
//!
//! docs/internals/networking.md has the reasons. The invariants are:
//!
//! 1. A host sends a new connection only to a replica that is ready in its directory, and refuses it if none is.
//!    While no replica is known to be ready and reachable, those count that fail only the default check and still
//!    answer, or else those that last were ready, or else those that are paused.
//!    The one exception is a leaving replica whose floating address waits for long requests before it moves.
//! 2. A change of the ready replicas moves no open TCP connection.
//! 3. A voluntary stop waits until all hosts that are reachable or have a lease have applied it, for a bounded time,
//!    and then until their connections to the replica have ended or had `leaveSeconds`.
//! 4. No two hosts have the same floating address; see [`floating`].
//! 5. A published port never takes the place of one that a host listens on.
//! 6. If a service keeps the client's address, no host replaces that of a client outside the private networks. Such a
//!    client reaches only the replicas on the host that it connects to.
//! 7. A VM with an outbound address opens no connection to the outside from another one.

pub mod floating;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::manifest::Service;
use crate::types::{Attempt, Generation, InstanceId, NodeEpoch, VmName};

/// How long a stop waits for hosts to report that the replica has left. Such a host loses requests from then on, so this
/// must outlast an overload, an election or a restart of its network service.
pub const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of a host's [`Directory`](crate::network::Directory) that is about services.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServiceDirectory {
    pub by_vm: BTreeMap<VmName, Backends>,
    pub departures: BTreeSet<ServiceDeparture>,
    /// The departures from this host.
    pub stop_delays: BTreeMap<InstanceId, StopDelay>,
    /// The floating addresses of which this host is the holder.
    pub holdings: BTreeMap<Ipv4Addr, floating::Holder>,
    /// The host's current epoch.
    pub epoch: NodeEpoch,
}

/// A service and its placed replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backends {
    pub settings: Service,
    /// Whether the service's network is a private one.
    pub is_private: bool,
    /// The internal address.
    pub address: Option<Ipv4Addr>,
    /// The number of declared replicas.
    pub declared: usize,
    pub replicas: Vec<ServiceReplica>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServiceReplica {
    pub number: u16,
    pub ip: Ipv4Addr,
    /// In a directory: whether the host sends it new connections.
    pub is_ready: bool,
    /// Whether the guest has booted with the service's internal address.
    pub has_address: bool,
}

/// A replica that has left its service, because it is about to stop or to be updated.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ServiceDeparture {
    pub instance: InstanceId,
    pub generation: Generation,
    /// One generation can begin with an update and end with a stop.
    pub is_stop: bool,
}

/// What the stop or the update of a replica waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopDelay {
    /// Whether all hosts that are reachable or have a lease have reported the departure.
    pub is_confirmed: bool,
    /// It is 0 once all those hosts have reported the departure as [finished](ServiceDeparture::finished).
    pub leave_seconds: u16,
}

/// What a host registers while its network service is applying services.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The replicas to which the host no longer sends new connections, and the [marks](ServiceDeparture::finished) of those whose
    /// open ones are over.
    pub departed: BTreeSet<ServiceDeparture>,
    /// The floating addresses that the host could serve.
    pub attached: BTreeSet<Ipv4Addr>,
    /// Those that its kernel has.
    pub held: BTreeSet<Ipv4Addr>,
    pub released: BTreeSet<Attempt>,
}

impl ServiceDeparture {
    /// Returns the mark with which a host reports that its connections to the replica have ended or had their time.
    ///
    /// No placement has generation 0. So the report keeps its released encoding, and released servers ignore the mark.
    #[must_use]
    pub fn finished(&self) -> Self {
        Self { generation: Generation(0), ..self.clone() }
    }
}

impl ServiceDirectory {
    pub fn floating_addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.by_vm.values().flat_map(|service| service.settings.floating_addresses())
    }

    /// Returns the services with an address in a private network.
    pub fn internal(&self, network: &str) -> impl Iterator<Item = (&VmName, Ipv4Addr)> {
        let own = self.by_vm.iter().filter(move |(_, service)| service.settings.network.as_deref() == Some(network));
        own.filter_map(|(vm, service)| Some((vm, service.address?)))
    }

    pub fn internal_addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.by_vm.values().filter_map(|service| service.address)
    }
}

impl Backends {
    pub fn ready(&self) -> impl Iterator<Item = &ServiceReplica> {
        self.replicas.iter().filter(|replica| replica.is_ready)
    }
}
