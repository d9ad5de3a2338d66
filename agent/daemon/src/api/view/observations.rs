//! The view's input beside the replicated state: what the answering server has observed, and what the hosts report.
//!
//! The state can only change with a quorum, so it is out of date exactly when users need it most.

use std::collections::BTreeSet;

use blixard_cluster::server::OutdatedLevel;
use blixard_core::schedule::maintenance::routes::RouteReports;
use blixard_core::state::{Placement, State};
use blixard_core::upgrade::PendingUpgrade;
use blixard_model::health::Health;
use blixard_model::types::{Failover, Hash, InstanceId, NodeId, Timestamp};
use blixard_proto::api as proto;

use super::reports::HostReports;

#[derive(Default)]
pub struct Observations {
    pub now: Timestamp,
    pub reports: HostReports,
    pub routes: RouteReports,

    pub lacks_quorum: bool,
    pub confirmation: Confirmation,
    /// The hosts that this server finds unreachable while no leader can record that.
    pub unreachable: BTreeSet<NodeId>,
    /// The advice on how to regain a quorum, once the outage has lasted.
    pub recovery_hint: Option<String>,
    /// Why this host must rejoin, if the cluster was recovered or restored without it.
    pub later_epoch: Option<String>,

    pub upgrade: Option<PendingUpgrade>,
    pub outdated_level: Option<OutdatedLevel>,
    /// The hosts that report nothing and take no lease, because the cluster's level is too old for their agents.
    pub unreporting: BTreeSet<NodeId>,

    /// This host and its current boot, until it has registered that.
    pub own_boot: Option<(NodeId, Hash)>,
    pub certificate_expires: Option<Timestamp>,
    pub port_faults: Vec<String>,
}

/// Whether a quorum has confirmed that the state is current.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Confirmation {
    #[default]
    NotRequested,
    Confirmed,
    TimedOut {
        is_disk_slow: bool,
    },
}

/// A fact about a placed instance that contradicts its recorded state.
#[derive(Clone, Copy, PartialEq)]
pub enum Unrecorded<'a> {
    Suspended(&'a proto::Suspension),
    /// Its host has rebooted, and starts no VM until it has registered.
    Rebooted(Awaited),
    /// Its host is one of [`Observations::unreporting`].
    Unreported,
    /// Its host is one of [`Observations::unreachable`].
    Unreachable,
    /// Its host has lost its lease, and has killed it.
    Killed,
}

/// What a host needs in order to register.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Awaited {
    Quorum,
    FeatureLevel,
    /// Only the commit of its registration, which normally takes a moment.
    Registration,
}

impl Observations {
    pub fn is_reachable(&self, state: &State, node: NodeId) -> bool {
        state.is_alive(node) && !self.unreachable.contains(&node)
    }

    /// Returns whether a host is unreachable, although the state still has it as reachable.
    pub fn is_unrecorded_loss(&self, state: &State, node: NodeId) -> bool {
        self.unreachable.contains(&node) && state.is_alive(node)
    }

    /// Returns what a host waits for, if it has rebooted and has not registered since.
    pub fn unregistered_reboot(&self, state: &State, node: NodeId) -> Option<Awaited> {
        let boot = match self.own_boot {
            Some((own, boot)) if own == node => boot,
            _ if self.unreachable.contains(&node) => return None,
            _ => self.reports.of_node(state, node)?.unregistered_boot?,
        };
        if state.nodes().get(&node)?.boot? == boot {
            return None;
        }

        Some(if self.lacks_quorum {
            Awaited::Quorum
        } else if self.unreporting.contains(&node) {
            Awaited::FeatureLevel
        } else {
            Awaited::Registration
        })
    }

    /// Returns whether a host has lost the lease that the state may still record.
    pub fn has_lost_lease(&self, state: &State, node: NodeId) -> bool {
        let is_fenced = self.reports.of_node(state, node).is_some_and(|report| report.suspension.is_some());
        is_fenced || self.unregistered_reboot(state, node).is_some()
    }

    /// Returns what the host of a placed instance reports about its guest.
    pub fn guest(&self, state: &State, id: &InstanceId) -> Option<&proto::GuestReport> {
        self.reports.of_node(state, state.placement(id)?.node)?.guests.get(id)
    }

    /// Returns whether an instance that is recorded as ready is known not to serve.
    pub fn is_interrupted(&self, state: &State, id: &InstanceId) -> bool {
        self.unrecorded(state, id).is_some() || self.guest(state, id).is_some_and(|guest| guest.awaits_mirror)
    }

    /// Returns the fact that replaces the recorded state of an instance. If several apply, the first one here wins.
    pub fn unrecorded(&self, state: &State, id: &InstanceId) -> Option<Unrecorded<'_>> {
        let placement = state.placement(id)?;
        let node = placement.node;
        let report = self.reports.of_node(state, node);
        let suspension = report.and_then(|report| report.suspension.as_ref());

        if report.is_some_and(|report| report.suspended.contains(id)) {
            return suspension.map(Unrecorded::Suspended);
        }
        if is_active(placement)
            && let Some(awaited) = self.unregistered_reboot(state, node)
        {
            return Some(Unrecorded::Rebooted(awaited));
        }
        if self.unreporting.contains(&node) && (is_active(placement) || placement.stopping) {
            return Some(Unrecorded::Unreported);
        }
        if self.is_unrecorded_loss(state, node) {
            return Some(Unrecorded::Unreachable);
        }

        // An instance that is starting may only be waiting for the host's next lease.
        let had_guest = state.health(id).is_some_and(|health| is_active(placement) && health != Health::Starting);
        let is_killed = suspension.is_some_and(|suspension| suspension.is_killed);
        (is_killed && had_guest && placement.unit.failover == Failover::Automatic).then_some(Unrecorded::Killed)
    }
}

/// Returns whether an instance is recorded as starting or started.
fn is_active(placement: &Placement) -> bool {
    !placement.stopping && !matches!(placement.health(), Health::Exited(_) | Health::Stopped)
}
