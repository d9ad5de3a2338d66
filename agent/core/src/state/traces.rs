//! Propagation of trace context from user actions to the hosts.
//!
//! No call chain links an action to a unit: the leader decides later, and hosts act on the state. The state therefore
//! stores the trace context for each instance that the action affects, until that instance starts or is removed.

use std::collections::BTreeSet;

use blixard_model::command::{LogEntry, TraceParent};
use blixard_model::types::{InstanceId, Timestamp};
use serde::{Deserialize, Serialize};

use super::{EventKind, InstanceEvent, State};

/// Lifetime of a trace. Not every affected instance restarts, so a later unit change must have another cause.
const TRACE_TTL_MS: u64 = 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ActiveTrace {
    parent: TraceParent,
    since: Timestamp,
}

impl State {
    /// Returns the trace that a change to this instance's unit belongs to.
    pub fn trace_of(&self, id: &InstanceId, now: Timestamp) -> Option<TraceParent> {
        let trace = self.traces.get(id)?;
        (now.0.saturating_sub(trace.since.0) < TRACE_TTL_MS).then_some(trace.parent)
    }

    /// Starts and ends traces according to the rows that `entry` modified.
    pub(super) fn update_traces(&mut self, entry: &LogEntry) {
        let action = entry.request.as_ref().filter(|request| request.action.is_some());
        let trace = action.and_then(|action| action.trace).map(|parent| ActiveTrace { parent, since: entry.at });
        if trace.is_none() && self.traces.is_empty() {
            return;
        }

        // An action without a trace clears the trace of an earlier action.
        if action.is_some() {
            for id in self.affected_instances() {
                self.set_trace(id, trace);
            }
        }

        let mut ended = self.removed_instances();
        for event in &self.dirty.new_events {
            let EventKind::Instance { instance, what, .. } = event else { continue };
            let ends_trace = match what {
                InstanceEvent::Started | InstanceEvent::Exited(_) => true,
                InstanceEvent::Lost(_) => action.is_none(),
                _ => false,
            };
            if ends_trace {
                ended.push(instance.clone());
            }
        }
        for id in ended {
            self.set_trace(id, None);
        }
    }

    /// Returns the instances that the current entry has removed and that may have a trace.
    fn removed_instances(&self) -> Vec<InstanceId> {
        let mut candidates: Vec<_> = self.dirty.instances.iter().collect();

        // An instance that was never placed has no row, so only its VM is dirty.
        for vm in &self.dirty.vms {
            let first = InstanceId { vm: vm.clone(), replica: 0 };
            let last = InstanceId { vm: vm.clone(), replica: u16::MAX };
            candidates.extend(self.traces.range(first..=last).map(|(id, _)| id));
        }

        candidates.into_iter().filter(|id| !self.instances.contains_key(*id)).cloned().collect()
    }

    fn affected_instances(&self) -> BTreeSet<InstanceId> {
        let dirty = &self.dirty;
        let of_vms = dirty.vms.iter().chain(&dirty.rollouts).flat_map(|vm| self.instances_of(vm)).map(|(id, _)| id);
        let of_nodes =
            dirty.nodes.iter().filter(|node| self.is_evacuating(**node)).flat_map(|node| self.placed_on(*node));
        dirty.instances.iter().chain(of_vms).chain(of_nodes).cloned().collect()
    }

    fn set_trace(&mut self, id: InstanceId, trace: Option<ActiveTrace>) {
        let before = match trace {
            Some(trace) => self.traces.insert(id.clone(), trace),
            None => self.traces.remove(&id),
        };
        if before != trace {
            self.dirty.traces.insert(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{AuditAction, Command, InstancePhase, RequestIdentity};
    use blixard_model::types::{Availability, ClientId, NodeId};

    use super::super::tests::{Fixture, TERM, id, vm};
    use super::*;

    const PARENT: TraceParent = TraceParent { trace: [1; 16], span: [2; 8] };

    /// Applies `command` as a user action and returns the kinds of the resulting events.
    fn apply_user_action(fixture: &mut Fixture, command: Command) -> Vec<&'static str> {
        let action = Some(Box::new(AuditAction { user: "oncall".to_owned(), ..AuditAction::default() }));
        let request =
            Some(RequestIdentity { action, trace: Some(PARENT), ..RequestIdentity::new(ClientId(1), 1, 1, 1000) });
        let before = fixture.state.newest_event();
        fixture.index += 1;
        let entry = LogEntry { at: Timestamp(0), decided_in: None, request, command };
        // Bypass `apply`: the fixture compares the state with its rows, which do not include sessions.
        let reply = fixture.state.execute(fixture.index, TERM, &entry);
        let outcome =
            fixture.state.take_outcome(blixard_model::command::CommandResponse { index: fixture.index, reply });
        fixture.store_changes(outcome.changes);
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
        let node = NodeId(from);
        let availability = Availability::Draining;
        let kinds =
            apply_user_action(&mut fixture, Command::SetAvailability { node, availability, abandon_volumes: false });
        assert_eq!(kinds, ["asked", "draining"]);
        let traces_on = |fixture: &Fixture, node, now| {
            let state = fixture.state.assignment(NodeId(node), fixture.index).state().unwrap();
            ["web-0", "web-1"].map(|name| state.trace_of(&id(name), Timestamp(now)))
        };
        fixture.settle();
        assert_eq!(traces_on(&fixture, from, 0), [Some(PARENT), None]);
        assert_eq!(traces_on(&fixture, from, TRACE_TTL_MS), [None, None]);
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.settle();
        assert_eq!(traces_on(&fixture, 3 - from, 0), [Some(PARENT), None]);
        fixture.report("web-0", InstancePhase::Running);
        assert!(fixture.state.traces.is_empty());
    }

    #[test]
    fn a_refused_action_leaves_no_event_and_a_removed_vm_no_trace() {
        let mut fixture = running();
        assert_eq!(
            apply_user_action(&mut fixture, Command::Restart { instance: id("nobody-0"), force: false }),
            [""; 0]
        );
        let name = || "db".parse().unwrap();
        apply_user_action(&mut fixture, Command::PutVm { name: name(), spec: vm("db", 2), running: true, must: None });
        assert_eq!(fixture.state.traces.len(), 2);
        fixture.propose(Command::RemoveVm { name: name() });
        assert!(fixture.state.traces.is_empty());
    }
}
