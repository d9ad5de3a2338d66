//! The second copy of an instance's volumes: its state, and what the instance waits for.

use blixard_core::schedule::{Capacity, DisruptionBudgets, Shortfall, UnfitReason};
use blixard_core::state::{Instance, State};
use blixard_model::replication::{CopyState, Standby, VolumeHandover};
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api::{self as proto, RelayStatus};
use blixard_proto::state::{StandbyPurpose, SyncState};
use blixard_sys::ErrorText;

use super::maintenance::shortfall_text;
use super::observations::Observations;

mod problems;

pub use problems::accept_command;

/// Returns why `node` could not run an instance if it had a copy of the volumes. A standby's reservation counts.
pub fn target_obstacle(state: &State, capacity: &Capacity, id: &InstanceId, node: NodeId) -> Option<UnfitReason> {
    capacity.unfit_reason(state, id, node, &state.next_spec(id)?)
}

/// Returns each node other than the primary, with its [`target_obstacle`]. Returns none without volumes.
pub fn targets(state: &State, capacity: &Capacity, id: &InstanceId) -> Vec<(NodeId, Option<UnfitReason>)> {
    let Some(primary) = state.volumes_on(id) else { return Vec::new() };
    let others = state.nodes().keys().filter(|node| **node != primary);
    others.map(|node| (*node, target_obstacle(state, capacity, id, *node))).collect()
}

/// An instance with volumes, and what is known about their copy.
pub(super) struct Copies<'a> {
    state: &'a State,
    capacity: &'a Capacity,
    seen: &'a Observations,
    id: &'a InstanceId,
    instance: &'a Instance,
    primary: NodeId,
}

impl<'a> Copies<'a> {
    pub fn of(state: &'a State, capacity: &'a Capacity, seen: &'a Observations, id: &'a InstanceId) -> Option<Self> {
        let instance = state.instances().get(id)?;
        Some(Self { state, capacity, seen, id, instance, primary: instance.volumes_on()? })
    }

    pub fn current_standby(&self) -> Option<proto::Standby> {
        self.instance.standby().map(|standby| self.standby(standby))
    }

    pub fn previous_standby(&self) -> Option<proto::Standby> {
        self.state.previous_standby(self.id).map(|previous| self.standby(previous))
    }

    fn standby(&self, standby: &Standby) -> proto::Standby {
        let is_in_sync = standby.copy.is_current() && standby.handover != Some(VolumeHandover::OlderCopy);
        let relay = self.relay(self.primary);
        let progress = if is_in_sync { None } else { self.progress() };
        let state = match progress {
            _ if is_in_sync => SyncState::InSync,
            None if standby.copy != CopyState::Precopied => SyncState::OutOfSync,
            _ => SyncState::Syncing,
        };
        let purpose = if standby.handover.is_some() { StandbyPurpose::Move } else { StandbyPurpose::Replica };
        proto::Standby {
            host: self.state.name_of(standby.node),
            purpose: purpose.to_string(),
            state: state.to_string(),
            complete_at: standby.complete_at.map_or(0, |at| at.0),
            progress,
            sent_bytes: relay.map_or(0, |relay| relay.sent_bytes),
            writes_wait: relay.is_some_and(|relay| relay.writes_wait),
            unclean: self.is_unclean(standby),
        }
    }

    fn is_unclean(&self, standby: &Standby) -> bool {
        standby.complete_at.is_some() && self.relay(standby.node).is_some_and(|relay| relay.unclean)
    }

    /// Returns the report of a reachable node's relay.
    fn relay(&self, node: NodeId) -> Option<&'a RelayStatus> {
        if !self.seen.is_reachable(self.state, node) {
            return None;
        }
        self.seen.reports.of_node(self.state, node)?.relays.get(self.id)
    }

    fn progress(&self) -> Option<proto::CopyProgress> {
        self.relay(self.primary)?.progress
    }

    /// Returns the last error of the primary's relay or else the standby's, unless the copy is making progress.
    fn error(&self) -> Option<ErrorText> {
        if self.progress().is_some() {
            return None;
        }
        self.relay_error(self.primary).or_else(|| self.relay_error(self.instance.standby()?.node))
    }

    /// Returns the last error that the relay of `node` has reported.
    fn relay_error(&self, node: NodeId) -> Option<ErrorText> {
        let relay = self.relay(node).filter(|relay| !relay.error.is_empty())?;
        let host = self.state.name_of(node);
        let ErrorText { message, hint } = ErrorText::parse(&relay.error);
        Some(ErrorText { message: format!("{host} reports: {message}"), hint })
    }

    /// Returns what keeps a running instance from stopping for its move, once the copy is ready.
    fn shortfall(&self, standby: &Standby) -> Option<Shortfall> {
        let is_running = self.instance.placement.as_ref().is_some_and(|placement| !placement.stopping);
        let is_budgeted = matches!(standby.handover, Some(VolumeHandover::Move { force: false, .. }));
        let is_due = is_running && is_budgeted && standby.copy != CopyState::OutOfSync;
        is_due.then(|| DisruptionBudgets::new(self.state, self.seen.now.into()).check(self.id).err())?
    }

    /// Returns the instance's reason while it waits for a copy or for its installation.
    pub fn wait(&self) -> Option<String> {
        let Self { state, id, instance, primary, .. } = *self;
        if instance.incoming_copy().is_some() {
            return Some(format!("waiting for {} to install the copy of its volumes", state.name_of(primary)));
        }
        let standby = instance.standby()?;
        let is_placed = instance.placement.is_some();
        let host = state.name_of(standby.node);
        let what = match (standby.handover, standby.copy) {
            // The drain has its own reason.
            (None | Some(VolumeHandover::Drain), _) if is_placed => return None,
            (None, CopyState::InSync) if !state.is_alive(primary) && state.is_alive(standby.node) => {
                return state.is_desired(id).then(|| format!("waiting for {host} to sync and close its copy"));
            }
            (None, _) => return None,
            (_, CopyState::OutOfSync) => "the copy of its volumes".to_owned(),
            (_, CopyState::Restoring) => format!("{host} to restore the older copy"),
            _ if is_placed => {
                self.shortfall(standby).map_or_else(|| "its stop".to_owned(), |lack| shortfall_text(&lack))
            }
            (_, CopyState::Precopied) => "the final pass over its volumes".to_owned(),
            (_, CopyState::InSync) => format!("{host} to sync and close its copy"),
            (_, CopyState::Sealed) => "its placement there".to_owned(),
        };
        Some(format!("moving to {host}; waiting for {what}"))
    }
}
