//! Warnings about operations that take the quorum away or leave no server to spare.

use blixard_cluster::server::RaftStatus;
use blixard_core::schedule::breaks_quorum;
use blixard_core::state::State;
use blixard_core::types::NodeId;

use crate::api::view::survival;

/// What the loss of the quorum means to a user.
const EFFECT: &str = "without it, the cluster accepts no changes and VMs with automatic failover are suspended or killed; \
     a replicated VM whose standby is down cannot write";

/// The voting servers.
pub struct Voters<'a> {
    state: &'a State,
    nodes: Vec<NodeId>,
}

impl<'a> Voters<'a> {
    pub fn new(state: &'a State, raft_status: &RaftStatus) -> Self {
        Self { state, nodes: survival::voters(state, raft_status) }
    }

    /// Warns if the quorum needs a host that is drained, which is usually done in order to shut it down.
    pub fn shutdown_warning(&self, node: NodeId) -> Option<String> {
        self.is_needed(node).then(|| {
            format!("shutting {} down would take the quorum away ({}); {EFFECT}", self.name(node), self.count())
        })
    }

    pub fn reboot_warnings(&self, hosts: &[NodeId]) -> Vec<String> {
        let needed: Vec<_> = hosts.iter().filter(|node| self.is_needed(**node)).map(|node| self.name(*node)).collect();
        let quorum = (!needed.is_empty())
            .then(|| format!("rebooting {} takes the quorum away ({}); {EFFECT}", needed.join(" or "), self.count()));
        let unreachable = self.nodes.iter().filter(|node| !self.state.is_alive(**node)).map(|node| {
            format!("server {} is unreachable: no host reboots until it returns or is removed", self.name(*node))
        });
        unreachable.chain(quorum).collect()
    }

    /// Warns if a removal leaves no server to spare. One that leaves no quorum is refused.
    pub fn removal_warning(&self, node: NodeId) -> Option<String> {
        let left = self.nodes.len().checked_sub(1)?;
        let reachable = self.nodes.iter().filter(|other| **other != node && self.state.is_alive(**other)).count();
        (self.nodes.contains(&node) && reachable == left / 2 + 1).then(|| {
            format!(
                "without {}, the loss of one more server takes the quorum away (reachable servers: {reachable} of \
                 {left}), unless another host becomes a server",
                self.name(node)
            )
        })
    }

    /// Returns whether the other servers have no quorum without `node`.
    fn is_needed(&self, node: NodeId) -> bool {
        self.state.is_alive(node) && breaks_quorum(self.state, &self.nodes, |other| other == node)
    }

    fn count(&self) -> String {
        let reachable = self.nodes.iter().filter(|node| self.state.is_alive(**node)).count();
        format!("reachable servers: {reachable} of {}", self.nodes.len())
    }

    fn name(&self, node: NodeId) -> String {
        self.state.name_of(node)
    }
}
