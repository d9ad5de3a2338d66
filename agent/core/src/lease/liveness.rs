//! The leader's failure detector. It tracks the last contact with each node in memory, in ticks. Only transitions
//! between reachable and unreachable enter the log.

use std::collections::BTreeMap;

use blixard_model::command::Command;
use blixard_model::types::NodeId;

use crate::state::State;

/// The leader's last contact with each node in its term, in its own ticks.
#[derive(Debug, Default)]
pub struct Liveness {
    last_contact: BTreeMap<NodeId, u64>,
    /// The nodes without any contact yet, each with the tick at which the leader started waiting for it.
    awaited: BTreeMap<NodeId, u64>,
    /// The tick at which this leader's term started.
    since: u64,
}

impl Liveness {
    /// Starts a new term without any contacts. A node that was reachable under the previous leader gets the full
    /// timeout. An unreachable node stays unreachable until it makes contact.
    pub fn restart(&mut self, now_tick: u64) {
        *self = Self { since: now_tick, ..Self::default() };
    }

    pub fn record_contact(&mut self, node: NodeId, now_tick: u64) {
        self.last_contact.insert(node, now_tick);
        self.awaited.remove(&node);
    }

    /// Returns whether the node made contact in this term and within `timeout_ticks`.
    pub fn is_reachable(&self, node: NodeId, now_tick: u64, timeout_ticks: u64) -> bool {
        self.last_contact.get(&node).is_some_and(|contact| now_tick.saturating_sub(*contact) < timeout_ticks)
    }

    /// Returns whether the node has made no contact for `ticks`, as far as this leader knows.
    pub fn is_unreachable_for(&self, node: NodeId, now_tick: u64, ticks: u64) -> bool {
        self.ticks_without_contact(node, now_tick) >= ticks
    }

    /// Returns the ticks since the node's last contact, or else since the start of the term.
    pub fn ticks_without_contact(&self, node: NodeId, now_tick: u64) -> u64 {
        let contact = self.last_contact.get(&node).copied().unwrap_or(self.since);
        now_tick.saturating_sub(contact)
    }

    /// Returns the decisions for nodes that have made no contact for `timeout_ticks`, and for nodes that are back.
    pub fn decide(&mut self, state: &State, own_node: NodeId, now_tick: u64, timeout_ticks: u64) -> Vec<Command> {
        self.record_contact(own_node, now_tick);
        let mut decisions = Vec::new();
        for node in state.nodes().keys().copied() {
            let Some(was_alive) = state.node_liveness(node).map(|status| status.alive) else { continue };
            let is_recent = |tick: u64| now_tick.saturating_sub(tick) < timeout_ticks;
            let alive = match self.last_contact.get(&node) {
                Some(contact) => is_recent(*contact),
                None => was_alive && is_recent(*self.awaited.entry(node).or_insert(now_tick)),
            };
            if alive != was_alive {
                decisions.push(Command::SetNodeAlive { node, alive });
            }
        }
        decisions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Fixture;

    const TIMEOUT_TICKS: u64 = 300;

    fn set(node: u64, alive: bool) -> Command {
        Command::SetNodeAlive { node: NodeId(node), alive }
    }

    /// Returns the decisions of node 1 as the leader.
    fn decided(liveness: &mut Liveness, fixture: &Fixture, tick: u64) -> Vec<Command> {
        liveness.decide(&fixture.state, NodeId(1), tick, TIMEOUT_TICKS)
    }

    #[test]
    fn a_node_is_unreachable_after_the_timeout_and_alive_after_contact() {
        let mut fixture = Fixture::of_nodes(2);
        let mut liveness = Liveness::default();
        liveness.record_contact(NodeId(2), 10);
        assert_eq!(decided(&mut liveness, &fixture, 309), []);
        assert_eq!(decided(&mut liveness, &fixture, 310), [set(2, false)]);
        fixture.decide(set(2, false));
        assert_eq!(decided(&mut liveness, &fixture, 400), []);
        liveness.record_contact(NodeId(2), 401);
        assert_eq!(decided(&mut liveness, &fixture, 402), [set(2, true)]);
    }

    #[test]
    fn a_new_leader_gives_reachable_nodes_the_full_timeout() {
        let fixture = Fixture::of_nodes(2);
        let mut liveness = Liveness::default();
        liveness.record_contact(NodeId(2), 10);
        liveness.restart(1000);
        assert_eq!(decided(&mut liveness, &fixture, 1000), []);
        assert_eq!(decided(&mut liveness, &fixture, 1299), []);
        assert_eq!(decided(&mut liveness, &fixture, 1300), [set(2, false)]);
    }

    #[test]
    fn unreachable_time_counts_from_this_leaders_last_contact() {
        let mut liveness = Liveness::default();
        liveness.restart(1000);
        let is_unreachable = |liveness: &Liveness, tick| liveness.is_unreachable_for(NodeId(2), tick, 500);
        assert!(!is_unreachable(&liveness, 1499) && is_unreachable(&liveness, 1500));
        liveness.record_contact(NodeId(2), 1600);
        assert!(!is_unreachable(&liveness, 2099) && is_unreachable(&liveness, 2100));
        liveness.restart(3000);
        assert!(!is_unreachable(&liveness, 3499), "a new leader restarts the count");
    }

    #[test]
    fn a_new_leader_keeps_a_node_unreachable_until_it_makes_contact() {
        let mut fixture = Fixture::of_nodes(3);
        let mut liveness = Liveness::default();
        fixture.decide(set(3, false));
        liveness.restart(1000);
        assert_eq!(decided(&mut liveness, &fixture, 1000), []);
        assert_eq!(decided(&mut liveness, &fixture, 1299), []);
        liveness.record_contact(NodeId(3), 1299);
        assert_eq!(decided(&mut liveness, &fixture, 1299), [set(3, true)]);
    }
}
