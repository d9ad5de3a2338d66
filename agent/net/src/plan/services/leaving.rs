//! What waits for open connections: the stop of a replica that has left its service, and the release of a floating address.
//!
//! Each wait ends with the last connection, or after `leaveSeconds`. A release ends the connections of its address, so
//! the holder first stops accepting new ones. TCP repeats their SYN, which reaches the next holder.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use blixard_model::network::Directory;
use blixard_model::service::{Backends, ServiceDeparture};
use blixard_model::types::Attempt;

use crate::facts::NetworkFacts;

/// The longest time for which a holder keeps new clients waiting.
pub const MAX_CLOSING_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leaving {
    pub replicas: BTreeMap<ServiceDeparture, LeavingReplica>,
    pub handovers: BTreeMap<Ipv4Addr, AddressHandover>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeavingReplica {
    pub ip: Ipv4Addr,
    pub timeout: Duration,
    /// Whether guests reach it without translation.
    pub is_direct: bool,
    pub is_finished: bool,
}

/// A floating address that this host still has, and must release.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressHandover {
    pub attempt: Attempt,
    /// The replicas that may still complete a request through this host, each with its timeout.
    pub replicas: BTreeMap<Ipv4Addr, Duration>,
    /// Those of them that belong to the VM that the address follows.
    pub followed: BTreeSet<Ipv4Addr>,
    pub phase: LeavePhase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LeavePhase {
    /// New TCP connections wait.
    #[default]
    Closing,
    /// An open connection lasts too long for that. New connections go to the replicas on this host, even to one that is leaving.
    Serving,
    Finished,
}

/// How far the waits have come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaveProgress {
    pub finished: BTreeSet<ServiceDeparture>,
    pub phases: BTreeMap<Attempt, LeavePhase>,
}

impl Leaving {
    pub(super) fn new(directory: &Directory, facts: &NetworkFacts, progress: &LeaveProgress) -> Self {
        let mut leaving = Self::default();
        for departure in &directory.services.departures {
            let Some(service) = directory.services.by_vm.get(&departure.instance.vm) else { continue };
            let Some(replica) = service.replicas.iter().find(|one| one.number == departure.instance.replica) else {
                continue;
            };
            let replica = LeavingReplica {
                ip: replica.ip,
                timeout: leave_time(service),
                is_direct: replica.has_address,
                is_finished: progress.finished.contains(departure),
            };
            leaving.replicas.insert(departure.clone(), replica);
        }

        let unfinished = leaving.replicas.values().filter(|replica| !replica.is_finished);
        let unfinished: BTreeSet<_> = unfinished.map(|replica| replica.ip).collect();
        for (&address, holder) in &directory.services.holdings {
            // A handover renews its address. One that is gone may already be on another host, and must never return.
            if holder.is_releasing && facts.links.has_floating(address) {
                let phase = progress.phases.get(&holder.attempt).copied().unwrap_or_default();
                let mut handover = AddressHandover {
                    attempt: holder.attempt,
                    replicas: BTreeMap::new(),
                    followed: BTreeSet::new(),
                    phase,
                };
                handover.add_replicas(address, directory, facts, &unfinished);
                if !handover.replicas.is_empty() {
                    leaving.handovers.insert(address, handover);
                }
            }
        }
        leaving
    }

    /// Returns the addresses that accept no new TCP connection.
    pub(super) fn closed_addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.handovers.iter().filter(|(_, handover)| handover.phase != LeavePhase::Serving).map(|(address, _)| *address)
    }

    /// Returns the replicas that still get the new connections to `address`, ready or not.
    pub(super) fn serving(&self, address: Ipv4Addr) -> Option<&BTreeSet<Ipv4Addr>> {
        let handover = self.handovers.get(&address)?;
        (handover.phase == LeavePhase::Serving).then_some(&handover.followed)
    }
}

impl AddressHandover {
    /// Adds the replicas whose connections delay the release of `address`.
    fn add_replicas(
        &mut self,
        address: Ipv4Addr,
        directory: &Directory,
        facts: &NetworkFacts,
        unfinished: &BTreeSet<Ipv4Addr>,
    ) {
        for service in directory.services.by_vm.values() {
            if !service.settings.floating_addresses().contains(&address) || leave_time(service).is_zero() {
                continue;
            }
            let working =
                service.replicas.iter().filter(|replica| replica.is_ready || unfinished.contains(&replica.ip));
            let working = working.map(|replica| replica.ip);

            // After a release, this host serves the other VMs of a provider's address until the route changes, so a wait
            // would protect none of their connections.
            if service.settings.leads(address) {
                self.followed.extend(working.filter(|ip| directory.is_local((*ip).into())));
                self.replicas.extend(self.followed.iter().map(|ip| (*ip, leave_time(service))));
            } else if !facts.provider_addresses.contains(&address) {
                // Nothing ties this VM's address to a host, and a drain before a shutdown must not run out of time for it.
                self.replicas.extend(working.map(|ip| (ip, leave_time(service).min(MAX_CLOSING_TIME))));
            }
        }
    }
}

fn leave_time(service: &Backends) -> Duration {
    Duration::from_secs(service.settings.leave_seconds.into())
}
