//! The event history of the cluster, its nodes and its instances, limited to the newest [`MAX_EVENTS`] events.
//!
//! `apply` records events in the same transaction as the rows they describe, so every snapshot and backup includes
//! them. Events are numbered, so a reader can detect gaps. Workers store no events.

use std::collections::BTreeMap;
use std::ops::Bound;

use blixard_model::command::LogEntry;
use blixard_model::types::{InstanceId, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use super::State;
use super::packed::Packed;

mod copy;
mod kind;
mod migration;

pub use copy::CopyEvent;
pub use kind::{
    ClusterEvent, EventKind, InstanceEvent, LostReason, NodeEvent, PlacementReason, RolloutEvent, StopReason,
};
pub use migration::MigrationEvent;

/// Maximum number of retained events. The oldest is evicted first.
pub const MAX_EVENTS: usize = 10_000;

/// A record in the event history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The log entry that caused the event; 0 for the start of a new cluster epoch, which has no entry.
    pub index: u64,
    pub at: Timestamp,
    pub what: EventKind,
}

/// The retained events, keyed by consecutive numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct EventLog {
    retained: BTreeMap<u64, Packed<Event>>,
    /// The newest event in which each instance left its node. Derived from `retained`.
    departures: BTreeMap<InstanceId, u64>,
}

impl EventLog {
    /// Builds the history from rows in any order.
    pub(super) fn from_rows(rows: Vec<(u64, Packed<Event>)>) -> Self {
        let mut events = Self { retained: rows.into_iter().collect(), departures: BTreeMap::new() };
        for (number, event) in &events.retained {
            track_departure(&mut events.departures, *number, &event.value().what);
        }
        events
    }

    /// Returns the row of an event, or `None` if it has been evicted.
    pub(super) fn row(&self, number: u64) -> Option<&Packed<Event>> {
        self.retained.get(&number)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.retained.keys().copied()
    }

    /// Adds an event and returns the numbers of the rows evicted and added.
    fn add(&mut self, event: &Event) -> impl Iterator<Item = u64> + use<> {
        let number = self.retained.last_key_value().map_or(0, |(last, _)| *last).saturating_add(1);
        track_departure(&mut self.departures, number, &event.what);
        self.retained.insert(number, Packed::of(event));
        let oldest =
            (self.retained.len() > MAX_EVENTS).then(|| self.retained.pop_first().expect("the history is not empty"));
        let dropped = oldest.map(|(oldest, event)| {
            if let EventKind::Instance { instance, .. } = event.value().what
                && self.departures.get(&instance) == Some(&oldest)
            {
                self.departures.remove(&instance);
            }
            oldest
        });
        dropped.into_iter().chain([number])
    }
}

fn track_departure(departures: &mut BTreeMap<InstanceId, u64>, number: u64, what: &EventKind) {
    if let EventKind::Instance { instance, what, .. } = what
        && what.is_departure()
    {
        departures.insert(instance.clone(), number);
    }
}

impl State {
    /// Returns the events after `number`, oldest first, with their numbers.
    pub fn events_after(&self, number: u64) -> impl Iterator<Item = (u64, Event)> {
        let range = (Bound::Excluded(number), Bound::Unbounded);
        self.events.retained.range::<u64, _>(range).map(|(number, event)| (*number, event.value()))
    }

    /// Returns the number of the oldest retained event.
    pub fn oldest_event(&self) -> Option<u64> {
        self.events.retained.keys().next().copied()
    }

    /// Returns the number of the newest event, or 0 if there is none.
    pub fn newest_event(&self) -> u64 {
        self.events.retained.keys().next_back().copied().unwrap_or_default()
    }

    /// Derives the reason for a new placement from how the instance left its previous node.
    pub(super) fn placement_reason(&self, id: &InstanceId) -> PlacementReason {
        let departure = self.events.departures.get(id).and_then(|number| self.events.row(*number));
        match departure.map(|event| event.value().what) {
            Some(EventKind::Instance { node, what: InstanceEvent::Lost(_), .. }) => {
                PlacementReason::Lost { from: node }
            }
            Some(EventKind::Instance { node, .. }) => PlacementReason::Stopped { on: node },
            _ => PlacementReason::Unplaced,
        }
    }

    /// Records an event for an instance on its current or former node.
    pub(super) fn record_instance_event(&mut self, id: &InstanceId, node: NodeId, what: InstanceEvent) {
        let Some(member) = self.nodes.get(&node) else { return };
        let instance = id.clone();
        let node = member.name.clone();
        self.dirty.new_events.push(EventKind::Instance { instance, node, what });
    }

    /// Records an event for a member node.
    pub(super) fn record_node_event(&mut self, node: NodeId, what: NodeEvent) {
        let Some(member) = self.nodes.get(&node) else { return };
        self.dirty.new_events.push(EventKind::Node { node: member.name.clone(), what });
    }

    pub(super) fn record_cluster_event(&mut self, what: ClusterEvent) {
        self.dirty.new_events.push(EventKind::Cluster(what));
    }

    /// Records the entry's audit event, if any, before the events that the entry caused.
    pub(super) fn record_audit_event(&mut self, entry: &LogEntry) {
        if let Some(action) = entry.request.as_ref().and_then(|request| request.action.clone()) {
            self.dirty.new_events.insert(0, EventKind::Audit(action));
        }
    }

    /// Numbers and stores the events recorded since the last call.
    pub(super) fn commit_events(&mut self, index: u64, at: Timestamp) {
        for what in std::mem::take(&mut self.dirty.new_events) {
            let touched = self.events.add(&Event { index, at, what });
            self.dirty.events.extend(touched);
        }
    }
}

#[cfg(test)]
pub mod tests;
