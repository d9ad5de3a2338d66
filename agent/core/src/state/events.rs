//! The event history of the cluster, its nodes and its instances, limited to the newest [`MAX_EVENTS`] events.
//!
//! `apply` records events in the same transaction as the rows they describe, so every snapshot and backup includes
//! them. Events are numbered, so a reader can detect gaps. Workers store no events.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::State;
use super::packed::Packed;
use crate::command::Entry;
use crate::types::{InstanceId, NodeId, Timestamp};

mod kind;

pub use kind::{Happening, LostBecause, OfCluster, OfInstance, OfNode, OfRollout, PlacedBecause, StopBecause};

/// Maximum number of retained events. The oldest is evicted first.
pub const MAX_EVENTS: usize = 10_000;

/// A record in the event history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The log entry that caused the event; 0 for the start of a new cluster epoch, which has no entry.
    pub index: u64,
    pub at: Timestamp,
    pub what: Happening,
}

/// The retained events, keyed by consecutive numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Events {
    kept: BTreeMap<u64, Packed<Event>>,
    /// The newest event in which each instance left its node. Derived from `retained`.
    departures: BTreeMap<InstanceId, u64>,
}

impl Events {
    /// Builds the history from rows in any order.
    pub(super) fn of(rows: Vec<(u64, Packed<Event>)>) -> Self {
        let mut events = Self { kept: rows.into_iter().collect(), departures: BTreeMap::new() };
        for (number, event) in &events.kept {
            follow(&mut events.departures, *number, &event.value().what);
        }
        events
    }

    /// Returns the row of an event, or `None` if it has been evicted.
    pub(super) fn row(&self, number: u64) -> Option<&Packed<Event>> {
        self.kept.get(&number)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.kept.keys().copied()
    }

    /// Adds an event and returns the numbers of the rows evicted and added.
    fn add(&mut self, event: &Event) -> impl Iterator<Item = u64> + use<> {
        let number = self.kept.last_key_value().map_or(0, |(last, _)| *last).saturating_add(1);
        follow(&mut self.departures, number, &event.what);
        self.kept.insert(number, Packed::of(event));
        let oldest = (self.kept.len() > MAX_EVENTS).then(|| self.kept.pop_first().expect("there are many"));
        let dropped = oldest.map(|(oldest, event)| {
            if let Happening::Instance { instance, .. } = event.value().what
                && self.departures.get(&instance) == Some(&oldest)
            {
                self.departures.remove(&instance);
            }
            oldest
        });
        dropped.into_iter().chain([number])
    }
}

fn follow(departures: &mut BTreeMap<InstanceId, u64>, number: u64, what: &Happening) {
    if let Happening::Instance { instance, what, .. } = what
        && what.is_departure()
    {
        departures.insert(instance.clone(), number);
    }
}

impl State {
    /// Returns the events after `number`, oldest first, with their numbers.
    pub fn events_after(&self, number: u64) -> impl Iterator<Item = (u64, Event)> {
        let behind = (Bound::Excluded(number), Bound::Unbounded);
        self.events.kept.range::<u64, _>(behind).map(|(number, event)| (*number, event.value()))
    }

    /// Returns the number of the oldest retained event.
    pub fn oldest_event(&self) -> Option<u64> {
        self.events.kept.keys().next().copied()
    }

    /// Returns the number of the newest event, or 0 if there is none.
    pub fn newest_event(&self) -> u64 {
        self.events.kept.keys().next_back().copied().unwrap_or_default()
    }

    /// Derives the reason for a new placement from how the instance left its previous node.
    pub(super) fn placed_because(&self, id: &InstanceId) -> PlacedBecause {
        let departure = self.events.departures.get(id).and_then(|number| self.events.row(*number));
        match departure.map(|event| event.value().what) {
            Some(Happening::Instance { node, what: OfInstance::Lost(_), .. }) => PlacedBecause::Lost { from: node },
            Some(Happening::Instance { node, .. }) => PlacedBecause::Stopped { on: node },
            _ => PlacedBecause::Waited,
        }
    }

    /// Records an event for an instance on its current or former node.
    pub(super) fn happened_to(&mut self, id: &InstanceId, node: NodeId, what: OfInstance) {
        let Some(member) = self.nodes.get(&node) else { return };
        let (instance, node) = (id.clone(), member.name.clone());
        self.dirty.happened.push(Happening::Instance { instance, node, what });
    }

    /// Records an event for a member node.
    pub(super) fn happened_on(&mut self, node: NodeId, what: OfNode) {
        let Some(member) = self.nodes.get(&node) else { return };
        self.dirty.happened.push(Happening::Node { node: member.name.clone(), what });
    }

    pub(super) fn happened(&mut self, what: OfCluster) {
        self.dirty.happened.push(Happening::Cluster(what));
    }

    /// Records the entry's audit event, if any, before the events that the entry caused.
    pub(super) fn note_deed(&mut self, entry: &Entry) {
        if let Some(deed) = entry.request.as_ref().and_then(|request| request.deed.clone()) {
            self.dirty.happened.insert(0, Happening::Asked(deed));
        }
    }

    /// Numbers and stores the events recorded since the last call.
    pub(super) fn enter_events(&mut self, index: u64, at: Timestamp) {
        for what in std::mem::take(&mut self.dirty.happened) {
            let touched = self.events.add(&Event { index, at, what });
            self.dirty.events.extend(touched);
        }
    }
}

#[cfg(test)]
pub mod tests;
