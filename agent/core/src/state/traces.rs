//! Propagation of trace context from user actions to the hosts.
//!
//! No call chain links an action to a unit: the leader decides later, and hosts act on the state. The state therefore
//! stores the trace context for each instance that the action affects, until that instance starts or is removed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Happening, OfInstance, State};
use crate::command::{Entry, TraceParent};
use crate::types::{InstanceId, Timestamp};

/// Lifetime of a trace. Not every affected instance restarts, so a later unit change must have another cause.
const LASTS_MS: u64 = 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Traced {
    parent: TraceParent,
    since: Timestamp,
}

impl State {
    /// Returns the trace that a change to this instance's unit belongs to.
    pub fn trace_of(&self, id: &InstanceId, now: Timestamp) -> Option<TraceParent> {
        let traced = self.traces.get(id)?;
        (now.0.saturating_sub(traced.since.0) < LASTS_MS).then_some(traced.parent)
    }

    /// Starts and ends traces according to the rows that `entry` modified.
    pub(super) fn follow_traces(&mut self, entry: &Entry) {
        let order = entry.request.as_ref().filter(|request| request.deed.is_some());
        let traced = order.and_then(|order| order.trace).map(|parent| Traced { parent, since: entry.at });
        if traced.is_none() && self.traces.is_empty() {
            return;
        }
        // An action without a trace clears the trace of an earlier action.
        let ordered = if order.is_some() { self.touched() } else { BTreeSet::new() };
        for id in ordered {
            self.set_trace(id, traced);
        }
        let arrived = self.dirty.happened.iter().filter_map(|happened| match happened {
            Happening::Instance { instance, what: OfInstance::Started | OfInstance::Ended(_), .. } => Some(instance),
            Happening::Instance { instance, what: OfInstance::Lost(_), .. } if order.is_none() => Some(instance),
            _ => None,
        });
        let mut over: Vec<_> = arrived.cloned().collect();
        // An instance that was never placed has no row, so only its VM is dirty.
        let of_vms = self.dirty.vms.iter().flat_map(|vm| {
            let id = |replica| InstanceId { vm: vm.clone(), replica };
            self.traces.range(id(0)..=id(u16::MAX)).map(|(id, _)| id)
        });
        over.extend(self.dirty.instances.iter().chain(of_vms).filter(|id| !self.instances.contains_key(*id)).cloned());
        for id in over {
            self.set_trace(id, None);
        }
    }

    fn touched(&self) -> BTreeSet<InstanceId> {
        let dirty = &self.dirty;
        let of_vms = dirty.vms.iter().chain(&dirty.rollouts).flat_map(|vm| self.instances_of(vm)).map(|(id, _)| id);
        let of_nodes = dirty.nodes.iter().filter(|node| self.is_emptied(**node)).flat_map(|node| self.placed_on(*node));
        dirty.instances.iter().chain(of_vms).chain(of_nodes).cloned().collect()
    }

    fn set_trace(&mut self, id: InstanceId, traced: Option<Traced>) {
        let before = match traced {
            Some(traced) => self.traces.insert(id.clone(), traced),
            None => self.traces.remove(&id),
        };
        if before != traced {
            self.dirty.traces.insert(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Fixture, TERM, id, vm};
    use super::*;
    use crate::command::{Command, Deed, InstancePhase, Request};
    use crate::types::{Availability, ClientId, NodeId};

    const PARENT: TraceParent = TraceParent { trace: [1; 16], span: [2; 8] };

    /// Applies `command` as a user action and returns the kinds of the resulting events.
    fn order(fixture: &mut Fixture, command: Command) -> Vec<&'static str> {
        let deed = Some(Box::new(Deed { person: "oncall".to_owned(), ..Deed::default() }));
        let request = Some(Request { deed, trace: Some(PARENT), ..Request::new(ClientId(1), 1, 1, 1000) });
        let before = fixture.state.newest_event();
        fixture.index += 1;
        let entry = Entry { at: Timestamp(0), decided_in: None, request, command };
        // Bypass `apply`: the fixture compares the state with its rows, which do not include sessions.
        let reply = fixture.state.carry_out(fixture.index, TERM, &entry);
        let outcome = fixture.state.outcome(crate::command::Answer { index: fixture.index, reply });
        fixture.keep(outcome.changes);
        fixture.state.events_after(before).map(|(_, event)| event.kind()).collect()
    }

    fn running() -> Fixture {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("web", vm("web", 2))]);
        fixture.run();
        fixture
    }

    #[test]
    fn the_trace_of_a_drain_reaches_the_old_host_and_the_new_one_and_ends_with_the_start() {
        let mut fixture = running();
        let from = fixture.node_of("web-0").unwrap();
        let (node, availability) = (NodeId(from), Availability::Draining);
        let kinds = order(&mut fixture, Command::SetAvailability { node, availability, abandon_volumes: false });
        assert_eq!(kinds, ["asked", "draining"]);
        let told = |fixture: &Fixture, node, now| {
            let state = fixture.state.assignment(NodeId(node), fixture.index).state().unwrap();
            ["web-0", "web-1"].map(|name| state.trace_of(&id(name), Timestamp(now)))
        };
        fixture.settle();
        assert_eq!(told(&fixture, from, 0), [Some(PARENT), None]);
        assert_eq!(told(&fixture, from, LASTS_MS), [None, None]);
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(told(&fixture, 3 - from, 0), [Some(PARENT), None]);
        fixture.report("web-0", InstancePhase::Running);
        assert!(fixture.state.traces.is_empty());
    }

    #[test]
    fn a_refused_action_leaves_no_event_and_a_removed_vm_no_trace() {
        let mut fixture = running();
        assert_eq!(order(&mut fixture, Command::Restart { instance: id("nobody-0") }), [""; 0]);
        let name = || "db".parse().unwrap();
        order(&mut fixture, Command::PutVm { name: name(), spec: vm("db", 2), running: true, must: None });
        assert_eq!(fixture.state.traces.len(), 2);
        fixture.say(Command::RemoveVm { name: name() });
        assert!(fixture.state.traces.is_empty());
    }
}
