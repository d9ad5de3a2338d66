//! Consistency checks: every server hashes its state at the same log entry and reports the hash.
//!
//! Each server applies entries independently, and Raft compares only logs. Without this check, a disk or memory fault
//! or a non-deterministic command would go undetected.
//!
//! The leader proposes `CheckState` every ten minutes if anything has changed. Each server checkpoints exactly that
//! entry and hashes the stored rows on a separate thread. A server that differs from the majority stops and stays
//! stopped. If there is no majority, all servers stop.

use std::collections::BTreeMap;

use blixard_model::command::Reply;
use blixard_model::refusal::Refusal;
use blixard_model::types::{Hash, NodeId};
use serde::{Deserialize, Serialize};

use crate::REPLACE_NODE_HINT;
use crate::state::State;

/// One round of comparing the servers' state hashes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConsistencyCheck {
    /// The index of the `CheckState` entry, at which the states are compared.
    pub at: u64,
    /// The hash that each server has reported so far.
    pub hashes: BTreeMap<NodeId, Hash>,
    /// The servers that differed from the majority, in this check or an earlier one.
    pub diverged: BTreeMap<NodeId, Divergence>,
}

/// A mismatch between a server's state hash and that of other servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error(
    "state diverged after log entry {at}: this server has hash {own}, and {others} other server(s) have {other}; the \
     cause is a faulty disk, faulty memory or a bug in the agent; keep a copy of the data directory for a bug report; \
     {hint}",
    hint = REPLACE_NODE_HINT,
    own = .own.short(),
    other = .other.short()
)]
pub struct Divergence {
    pub at: u64,
    pub own: Hash,
    pub other: Hash,
    /// The number of servers that reported `other`.
    pub others: usize,
}

impl ConsistencyCheck {
    /// Returns the number of servers that reported the most common hash, or 0 if none has reported.
    pub fn agreeing_servers(&self) -> usize {
        self.counts().into_values().max().unwrap_or(0)
    }

    fn counts(&self) -> BTreeMap<Hash, usize> {
        let mut counts = BTreeMap::new();
        self.hashes.values().for_each(|hash| *counts.entry(*hash).or_default() += 1);
        counts
    }

    /// Compares the hash of `node` with the most common different hash, if there is one.
    fn difference(&self, node: NodeId) -> Option<Divergence> {
        let own = *self.hashes.get(&node)?;
        let others = self.counts().into_iter().filter(|(hash, _)| *hash != own);
        let (other, others) = others.max_by_key(|(_, count)| *count)?;
        Some(Divergence { at: self.at, own, other, others })
    }
}

impl State {
    pub fn consistency_check(&self) -> Option<&ConsistencyCheck> {
        self.consistency_check.as_ref()
    }

    /// Returns the divergence that requires `node` to stop, based on the reports so far.
    ///
    /// The majority is assumed to be correct. If the hashes differ and none has a majority, the correct state is
    /// unknown, so every server stops once all reachable servers have reported.
    pub fn divergence(&self, node: NodeId) -> Option<Divergence> {
        let check = self.consistency_check.as_ref()?;
        if let Some(divergence) = check.diverged.get(&node) {
            return Some(*divergence);
        }

        let difference = check.difference(node)?;
        let all_reported = self.servers().all(|(id, _)| !self.is_alive(*id) || check.hashes.contains_key(id));
        let has_no_majority = all_reported && check.agreeing_servers() <= self.servers().count() / 2;
        if has_no_majority { Some(difference) } else { None }
    }

    pub(in crate::state) fn begin_consistency_check(&mut self, index: u64) -> Reply {
        let diverged = self.consistency_check.take().map_or_default(|check| check.diverged);
        self.consistency_check = Some(ConsistencyCheck { at: index, hashes: BTreeMap::new(), diverged });
        self.dirty.consistency_check = true;
        Reply::Done
    }

    pub(in crate::state) fn record_state_hash(&mut self, node: NodeId, at: u64, hash: Hash) -> Result<Reply, Refusal> {
        self.member(node)?;
        let Some(check) = self.consistency_check.as_mut().filter(|check| check.at == at) else {
            return Err(Refusal::StaleStateHash { index: at });
        };
        check.hashes.insert(node, hash);
        let differences = check.hashes.keys().filter_map(|node| Some((*node, check.difference(*node)?)));
        let servers = self.nodes.values().filter(|node| node.raft.is_some()).count();
        let of_majority = differences.filter(|(_, difference)| difference.others > servers / 2);
        let diverged: Vec<_> = of_majority.collect();
        check.diverged.extend(diverged);
        self.dirty.consistency_check = true;
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::Command;

    use super::*;
    use crate::state::tests::Fixture;

    const NOBODY: [u64; 0] = [];

    /// Runs a check on `nodes` servers with the given reported states, and returns the nodes that must stop.
    fn stopped(nodes: u64, unreachable: &[u64], found: &[(u64, &str)]) -> Vec<u64> {
        let mut fixture = Fixture::of_nodes(nodes);
        for node in unreachable {
            fixture.decide(Command::SetNodeAlive { node: NodeId(*node), alive: false });
        }
        assert_eq!(fixture.decide(Command::CheckState), Reply::Done);
        let at = fixture.index;
        for (node, state) in found {
            let hash = Hash::of(state.as_bytes());
            assert_eq!(fixture.propose(Command::StateHash { node: NodeId(*node), at, hash }), Reply::Done);
        }
        let stopped =
            |fixture: &Fixture| (1..=nodes).filter(|node| fixture.state.divergence(NodeId(*node)).is_some()).collect();
        let found: Vec<u64> = stopped(&fixture);
        fixture.decide(Command::CheckState);
        assert!(found.len() > 1 || found == stopped(&fixture), "who was wrong once stays so");
        found
    }

    #[test]
    fn servers_with_equal_states_keep_running() {
        assert_eq!(stopped(3, &[], &[(1, "a"), (2, "a"), (3, "a")]), NOBODY);
        assert_eq!(stopped(1, &[], &[(1, "a")]), NOBODY);
    }

    #[test]
    fn a_diverged_server_stops_and_the_majority_keeps_running() {
        assert_eq!(stopped(3, &[], &[(1, "a"), (2, "b"), (3, "a")]), [2]);
        assert_eq!(stopped(5, &[5], &[(1, "b"), (2, "a"), (3, "a"), (4, "a")]), [1]);
    }

    #[test]
    fn no_server_stops_while_the_result_is_undecided() {
        assert_eq!(stopped(3, &[], &[(1, "a"), (2, "b")]), NOBODY);
    }

    #[test]
    fn all_servers_stop_without_a_majority() {
        assert_eq!(stopped(3, &[3], &[(1, "a"), (2, "b")]), [1, 2]);
        assert_eq!(stopped(3, &[], &[(1, "a"), (2, "b"), (3, "c")]), [1, 2, 3]);
        assert_eq!(stopped(2, &[], &[(1, "a"), (2, "b")]), [1, 2]);
        assert_eq!(stopped(4, &[], &[(1, "a"), (2, "b"), (3, "b"), (4, "a")]), [1, 2, 3, 4]);
    }

    #[test]
    fn a_hash_for_an_earlier_check_is_refused() {
        let mut fixture = Fixture::of_nodes(1);
        fixture.decide(Command::CheckState);
        let at = fixture.index;
        fixture.decide(Command::CheckState);
        let late = Command::StateHash { node: NodeId(1), at, hash: Hash::of(b"") };
        assert!(fixture.propose(late).refusal().is_some());
    }
}
