//! Which nodes are servers. Each server has a Raft id; these are sequential and never reused.

use blixard_model::command::Reply;
use blixard_model::manifest::MAX_SERVERS;
use blixard_model::refusal::Refusal;
use blixard_model::types::{NodeId, NodeRole, RaftId};

use crate::state::{Node, NodeEvent, State};

impl State {
    /// Returns the nodes that are servers or are becoming servers.
    pub fn servers(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        let known = self.index.servers.iter().filter_map(|id| self.nodes.get_key_value(id));
        // The index is stale if the current entry has removed a node's Raft id.
        known.filter(|(_, node)| node.raft.is_some())
    }

    /// Returns the eventual number of servers, given the hosts listed at bootstrap and the manifest's target. It is at
    /// least the current number.
    pub(in crate::state) fn configured_servers(&self) -> usize {
        let wanted = self.settings().servers;
        let may_serve = self.nodes.values().filter(|node| node.role != NodeRole::Worker && !node.leaving);
        // This runs for every placement and there may be thousands of nodes, so stop counting at the target.
        let may_serve = may_serve.take(wanted).count() + self.unjoined_servers();
        may_serve.min(wanted).max(self.servers().count())
    }

    /// Returns how many fewer hosts have ever joined than were listed as servers at bootstrap.
    pub(crate) fn unjoined_servers(&self) -> usize {
        let listed = self.cluster.as_ref().map_or(0, |cluster| cluster.listed_servers);
        let joined = usize::try_from(self.counters.node.0).unwrap_or(usize::MAX);
        listed.saturating_sub(joined)
    }

    pub fn node_of_raft(&self, raft: RaftId) -> Option<(NodeId, &Node)> {
        self.servers().find(|(_, node)| node.raft == Some(raft)).map(|(id, node)| (*id, node))
    }

    /// Returns the last allocated Raft id.
    pub fn newest_raft_id(&self) -> RaftId {
        self.counters.raft
    }

    /// Returns whether `raft` has been allocated and does not, or no longer, belong to `node`.
    pub fn is_demoted(&self, node: NodeId, raft: RaftId) -> bool {
        raft <= self.newest_raft_id() && self.nodes.get(&node).is_none_or(|node| node.raft != Some(raft))
    }

    /// Returns whether a node with `role` should become a server as soon as it joins.
    pub(in crate::state) fn needs_server(&self, role: NodeRole) -> bool {
        let wanted = match role {
            NodeRole::Auto => self.settings().servers,
            NodeRole::Server => MAX_SERVERS,
            NodeRole::Worker => 0,
        };
        self.servers().count() < wanted
    }

    pub(in crate::state) fn allocate_raft_id(&mut self) -> RaftId {
        self.counters.raft.0 += 1;
        self.dirty.counters = true;
        self.counters.raft
    }

    pub(in crate::state) fn add_server(&mut self, node: NodeId) -> Result<Reply, Refusal> {
        let member = self.member(node)?;
        if member.raft.is_some() {
            return Err(Refusal::AlreadyServer { node: member.name.clone() });
        }
        if member.role == NodeRole::Worker {
            return Err(Refusal::NodeIsWorker { node: member.name.clone() });
        }
        let raft = self.allocate_raft_id();
        self.node_mut(node)?.raft = Some(raft);
        self.record_node_event(node, NodeEvent::ServerAdded);
        Ok(Reply::Done)
    }

    /// Clears a Raft id from the member that has it, if any, after the Raft group has removed that server.
    pub(in crate::state) fn demote(&mut self, raft: RaftId) {
        if let Some(node) = self.node_of_raft(raft).map(|(node, _)| node) {
            self.nodes.get_mut(&node).expect("the node was looked up above").raft = None;
            self.dirty.nodes.insert(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, ManifestOrigin};
    use blixard_model::types::Failover;

    use super::*;
    use crate::state::tests::{Fixture, manifest, vm};

    #[test]
    fn a_joining_node_becomes_a_server_if_one_is_needed() {
        let mut fixture = Fixture::of_nodes(1);
        assert_eq!(fixture.join(2, NodeRole::Worker), None);
        assert_eq!(fixture.join(3, NodeRole::Auto), Some(RaftId(2)));
        assert_eq!(fixture.join(4, NodeRole::Auto), Some(RaftId(3)));
        assert_eq!(fixture.join(5, NodeRole::Auto), None, "three are enough");
        assert_eq!(fixture.join(6, NodeRole::Server), Some(RaftId(4)), "a declared host is a spare");
        assert_eq!(fixture.join(7, NodeRole::Server), Some(RaftId(5)));
        assert_eq!(fixture.join(8, NodeRole::Server), None, "five is the maximum");
    }

    #[test]
    fn servers_that_have_yet_to_join_count_as_configured() {
        for (listed, wanted, expected) in [(3, 3, 3), (5, 5, 5), (1, 3, 1), (2, 3, 2), (3, 1, 1)] {
            let mut fixture = Fixture::bootstrapped(listed, NodeRole::Auto);
            let mut manifest = manifest(&[("a", vm("a", 1))]);
            manifest.cluster.servers = wanted;
            fixture.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("test".to_owned()) });
            assert_eq!(fixture.state.configured_servers(), expected, "{listed} listed, {wanted} wanted");
            fixture.settle();
            let failover = if expected < 3 { Failover::Manual } else { Failover::Automatic };
            assert_eq!(fixture.placement("a-0").unwrap().unit.failover, failover, "{expected}");
        }
        let mut fixture = Fixture::bootstrapped(3, NodeRole::Auto);
        for node in [2, 3] {
            fixture.join(node, NodeRole::Worker);
        }
        assert_eq!(fixture.state.configured_servers(), 1, "no node is configured as a server");
    }

    #[test]
    fn a_node_gets_a_fresh_raft_id_each_time_it_becomes_a_server() {
        let mut fixture = Fixture::of_nodes(2);
        let node = NodeId(2);
        let first = RaftId(2);
        assert!(!fixture.state.is_demoted(node, first));
        fixture.remove_server(first);
        assert!(fixture.state.is_demoted(node, first) && fixture.state.node_of_raft(first).is_none());
        assert!(!fixture.state.is_demoted(node, RaftId(3)), "the state does not know this Raft ID yet");
        assert_eq!(fixture.decide(Command::AddServer { node }), Reply::Done);
        assert_eq!(fixture.state.nodes()[&node].raft, Some(RaftId(3)));
        assert!(fixture.decide(Command::AddServer { node }).refusal().is_some());
        assert!(fixture.state.is_demoted(node, first), "the first never comes back");
    }

    #[test]
    fn a_declared_worker_never_becomes_a_server() {
        let mut fixture = Fixture::of_nodes(1);
        fixture.join(2, NodeRole::Worker);
        assert!(fixture.decide(Command::AddServer { node: NodeId(2) }).refusal().is_some());
    }
}
