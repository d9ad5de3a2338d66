//! A node's assignment: the subset of the state that it needs, mainly its own placements and tasks, and the servers.
//!
//! A worker has no log and holds only its assignment. A server derives the assignment from the full state after taking
//! a read index. It sends the complete assignment at the start of each stream and after every change; deltas would be
//! smaller but error-prone. The worker loads it as an ordinary [`State`], so `reconcile` works the same on workers and
//! servers. A worker rejects an assignment older than the one it has.

use std::collections::BTreeSet;

use blixard_model::command::RunnersDigest;
use blixard_model::format::{self, Unreadable};
use blixard_model::network::{self, Directory};
use blixard_model::types::{Need, NodeId, Priority, RaftId, VmName};
use serde::{Deserialize, Serialize};

use super::replay::levels::INVENTORY_SINCE;
use super::rows::{Dirty, RowError};
use super::{IdCounters, RowChange, State, StateTable};

/// The rows that one node needs, as of one log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The index of the last entry reflected in the rows.
    pub applied: u64,
    rows: Vec<(StateTable, Vec<u8>, Vec<u8>)>,
    /// See [`State::needs`].
    #[serde(default, with = "format::grown_since_5")]
    needs: BTreeSet<Need>,
    /// See [`State::runners_digest`].
    #[serde(default, with = "format::since_8")]
    runners_digest: RunnersDigest,
    #[serde(default, with = "format::since_9")]
    directory: Option<Box<Directory>>,
}

/// The reason why an assignment was rejected.
#[derive(Debug, thiserror::Error)]
pub enum AssignmentError {
    #[error("cannot decode the assignment")]
    Unreadable(#[source] Unreadable),
    #[error("the assignment contains an invalid row")]
    Row(#[source] RowError),
    #[error("the assignment is stale: it is from log entry {found}, and this host already has entry {known}")]
    Stale { found: u64, known: u64 },
}

impl State {
    /// Returns the priority of a VM. An assignment has it for the VMs that are placed on its node.
    pub fn priority_of(&self, name: &VmName) -> Priority {
        self.vm(name).map_or_default(|vm| vm.spec.priority)
    }

    /// Returns the assignment of `node`. `applied` is the index of the last entry applied to this state.
    pub fn assignment(&self, node: NodeId, applied: u64) -> Assignment {
        let mut rows = Vec::new();
        for RowChange { table, key, value } in self.rows(self.rows_needed_by(node)) {
            if let Some(value) = value {
                rows.push((table, key, value.to_vec()));
            }
        }

        // Send only these counters: the others change with activity on unrelated nodes.
        let counters = IdCounters { node: self.counters.node, raft: self.counters.raft, ..IdCounters::default() };
        rows.push((StateTable::Counters, Vec::new(), format::encode_row(&counters)));

        Assignment {
            applied,
            rows,
            needs: self.needs().clone(),
            runners_digest: if self.level() >= Some(INVENTORY_SINCE) {
                self.runners_digest
            } else {
                RunnersDigest::default()
            },
            directory: (self.level() >= Some(network::SINCE)).then(|| Box::new(self.network_directory(node))),
        }
    }

    /// Selects the rows of the assignment of `node`, except for the counters.
    fn rows_needed_by(&self, node: NodeId) -> Dirty {
        // A node starts its VMs in priority order. Every release can read VM rows, so this needs no feature level.
        let mut vms: BTreeSet<&VmName> = self.placed_on(node).map(|id| &id.vm).collect();
        vms.retain(|name| self.priority_of(name) != Priority::default());
        vms.extend(self.placed_on(node).filter(|id| self.has_newer_disk_limits(id)).map(|id| &id.vm));

        // A primary needs the address of its standby's relay, and a migration's source that of its target's. A standby
        // needs its primary's liveness, because it keeps its copy, and keeps it current, while the primary is
        // unreachable.
        let mut targets = BTreeSet::new();
        let mut primaries = BTreeSet::new();
        for instance in self.copies_on(node).filter_map(|id| self.instances.get(id)) {
            targets.extend(instance.standby().map(|standby| standby.node));
            targets.extend(instance.previous_standby().map(|standby| standby.node));
            primaries.extend(instance.volumes_on());
        }
        targets.extend(self.migrations_on(node).filter_map(|id| Some(self.migration(id)?.to)));
        targets.remove(&node);
        primaries.remove(&node);
        let peers = &targets | &primaries;

        let instances = self.placed_on(node).chain(self.copies_on(node)).chain(self.migrations_on(node));
        Dirty {
            vms: vms.into_iter().cloned().collect(),
            cluster: true,
            nodes: self.servers().map(|(id, _)| *id).chain([node]).chain(peers.iter().copied()).collect(),
            node_liveness: peers,
            // Its own resources limit its test copies.
            node_infos: targets.into_iter().chain([node]).collect(),
            instances: instances.cloned().collect(),
            saved_files: self.placed_on(node).filter(|id| self.saved_files.contains_key(*id)).cloned().collect(),
            traces: self.placed_on(node).filter(|id| self.traces.contains_key(*id)).cloned().collect(),
            tasks: self.tasks_on(node).collect(),
            leases: BTreeSet::from([node]),
            directories: if self.directories.contains_key(&node) { BTreeSet::from([node]) } else { BTreeSet::new() },
            ..Dirty::default()
        }
    }
}

impl Assignment {
    pub fn encode(&self) -> Vec<u8> {
        format::encode_row(self)
    }

    /// Decodes an assignment that must be at least as recent as the entry `known`.
    ///
    /// # Errors
    /// Fails if the assignment is unreadable or stale. The caller should then stop following the sender.
    pub fn decode(bytes: &[u8], known: u64) -> Result<Self, AssignmentError> {
        let assignment: Self = format::decode_row(bytes).map_err(AssignmentError::Unreadable)?;
        let found = assignment.applied;
        if found < known { Err(AssignmentError::Stale { found, known }) } else { Ok(assignment) }
    }

    /// Builds a state from the rows.
    ///
    /// # Errors
    /// Returns [`AssignmentError::Row`] if a row cannot be decoded.
    pub fn state(&self) -> Result<State, AssignmentError> {
        let rows = self.rows.iter().map(|(table, key, value)| (*table, key, value));
        let mut state = State::from_rows(rows).map_err(AssignmentError::Row)?;
        state.needs.all.clone_from(&self.needs);
        state.runners_digest = self.runners_digest;
        state.received_directory.clone_from(&self.directory);
        Ok(state)
    }

    /// Returns whether both assignments have the same content, ignoring the applied index.
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.rows == other.rows
            && self.needs == other.needs
            && self.runners_digest == other.runners_digest
            && self.directory == other.directory
    }
}

impl State {
    /// Returns the Raft id under which `node` should become a server, if it is newer than the last id that the node
    /// has used.
    pub fn new_raft_id_of(&self, node: NodeId, last_used: RaftId) -> Option<RaftId> {
        self.nodes.get(&node)?.raft.filter(|raft| *raft > last_used)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use blixard_model::command::{Command, TaskSpec};
    use blixard_model::types::{NodeEpoch, Resources};
    use blixard_model::unit::{Observed, ObservedVm, UnitPhase};

    use super::super::tests::{Fixture, vm};
    use super::*;
    use crate::reconcile::{KnownAttempts, reconcile, report};

    fn fixture() -> Fixture {
        let mut fixture = Fixture::of_nodes(7);
        fixture.declare(&[("web", vm("web", 9)), ("db", vm("db", 2))]);
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        for _ in 0..9 {
            fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
        }
        fixture.settle();
        fixture
    }

    #[test]
    fn a_node_reconciles_the_same_from_its_assignment_as_from_the_full_state() {
        let mut fixture = fixture();
        fixture.propose(Command::RemoveNode { node: NodeId(7), dead: false, abandon_volumes: false });
        fixture.settle();
        let full_state = &fixture.state;
        let stray = ObservedVm { phase: UnitPhase::Running, installed: None, restarts: 0, last_exit: None };
        let vms = BTreeMap::from([("stray-0".parse().unwrap(), stray)]);
        let observed = Observed { armed: Some(NodeEpoch(1)), vms, ..Observed::default() };
        for node in full_state.nodes().keys().copied() {
            let own = Assignment::decode(&full_state.assignment(node, 9).encode(), 9).unwrap().state().unwrap();
            let attempts = KnownAttempts::default();
            let actions = reconcile(node, &own, &observed, &attempts);
            assert!(actions.len() > 1 || node == NodeId(7), "{node} has something to do");
            assert_eq!(actions, reconcile(node, full_state, &observed, &attempts));
            assert_eq!(report(node, &own, &observed, &attempts), report(node, full_state, &observed, &attempts));
            assert_eq!(own.nodes()[&node].leaving, full_state.nodes()[&node].leaving);
            assert_eq!((own.node_info(node), own.used(node)), (full_state.node_info(node), full_state.used(node)));
            let servers = |state: &State| state.servers().map(|(id, node)| (*id, node.raft)).collect::<Vec<_>>();
            assert_eq!(servers(&own), servers(full_state));
            assert_eq!(
                (own.newest_node(), own.newest_raft_id()),
                (full_state.newest_node(), full_state.newest_raft_id())
            );
        }
    }

    #[test]
    fn a_worker_knows_the_priorities_of_its_vms() {
        let mut fixture = Fixture::of_nodes(2);
        let router = blixard_model::manifest::VmSpec { priority: Priority::MAX, ..vm("router", 2) };
        fixture.declare(&[("router", router), ("web", vm("web", 2))]);
        fixture.settle();
        let node = NodeId(fixture.node_of("router-1").unwrap());
        let own = fixture.state.assignment(node, 9).state().unwrap();
        let priorities = ["router", "web"].map(|name| own.priority_of(&name.parse().unwrap()));
        assert_eq!(priorities, [Priority::MAX, Priority::default()]);
        assert!(own.placed_on(node).eq(fixture.state.placed_on(node)));
    }

    #[test]
    fn an_assignment_is_unaffected_by_changes_on_other_nodes() {
        let mut fixture = fixture();
        let of = |fixture: &Fixture, node| fixture.state.assignment(NodeId(node), fixture.index);
        let before = [6, 7].map(|node| of(&fixture, node));
        let placed = fixture.state.placed_on(NodeId(7)).next().unwrap().to_string();
        fixture.report(&placed, blixard_model::command::InstancePhase::Running);
        assert!(of(&fixture, 6).has_same_content(&before[0]) && !of(&fixture, 7).has_same_content(&before[1]));
    }

    #[test]
    fn a_stale_or_truncated_assignment_is_rejected() {
        let state = fixture().state;
        let bytes = state.assignment(NodeId(6), 7).encode();
        assert!(Assignment::decode(&bytes, 7).is_ok());
        assert!(matches!(Assignment::decode(&bytes, 8), Err(AssignmentError::Stale { found: 7, known: 8 })));
        assert!(matches!(Assignment::decode(&bytes[..bytes.len() - 1], 0), Err(AssignmentError::Unreadable(_))));
    }

    #[test]
    fn a_removed_node_sees_its_removal_in_its_assignment() {
        let mut fixture = fixture();
        fixture.decide(Command::SetNodeAlive { node: NodeId(7), alive: false });
        fixture.propose(Command::RemoveNode { node: NodeId(7), dead: true, abandon_volumes: false });
        let own = fixture.state.assignment(NodeId(7), 9).state().unwrap();
        assert!(own.is_removed(NodeId(7)));
    }

    #[test]
    fn a_node_becomes_a_server_only_with_an_unused_raft_id() {
        let mut fixture = Fixture::of_nodes(2);
        let node = NodeId(2);
        let enlisted = |fixture: &Fixture, last_used| fixture.state.new_raft_id_of(node, RaftId(last_used));
        assert_eq!(enlisted(&fixture, 0), Some(RaftId(2)));
        assert_eq!(enlisted(&fixture, 2), None, "as reported by a lagging server");
        fixture.remove_server(RaftId(2));
        assert_eq!(enlisted(&fixture, 2), None);
        fixture.decide(Command::AddServer { node });
        assert_eq!(enlisted(&fixture, 2), Some(RaftId(3)));
    }
}
