//! Warnings about operations that take the quorum away or leave no server to spare.

use blixard_cluster::server::RaftStatus;
use blixard_core::membership::Voters;
use blixard_core::state::State;
use blixard_model::types::NodeId;

/// What the loss of the quorum means to a user.
const EFFECT: &str = "without it, the cluster accepts no changes and VMs with automatic failover are suspended or killed; \
     a replicated VM whose standby is down cannot write";

/// The voting servers of a state.
pub struct Quorum<'a> {
    state: &'a State,
    voters: Voters,
}

impl<'a> Quorum<'a> {
    pub fn new(state: &'a State, raft_status: &RaftStatus) -> Self {
        Self { state, voters: raft_status.voters(state) }
    }

    /// Warns if the quorum needs a host that is drained, which is usually done in order to shut it down.
    pub fn shutdown_warning(&self, node: NodeId) -> Option<String> {
        self.is_needed(node).then(|| {
            format!("shutting {} down would take the quorum away ({}); {EFFECT}", self.name(node), self.count())
        })
    }

    pub fn reboot_warnings(&self, hosts: &[NodeId]) -> Vec<String> {
        let mut warnings = Vec::new();
        for &node in &self.voters.nodes {
            let name = self.name(node);
            if !self.state.is_alive(node) {
                warnings.push(format!("server {name} is unreachable: no host reboots until it returns or is removed"));
            } else if self.voters.lagging.contains(&node) {
                warnings.push(format!("server {name} is not following the leader: no host reboots until it does"));
            }
        }

        let needed: Vec<_> = hosts.iter().filter(|node| self.is_needed(**node)).map(|node| self.name(*node)).collect();
        if !needed.is_empty() {
            let needed = needed.join(" or ");
            warnings.push(format!("rebooting {needed} takes the quorum away ({}); {EFFECT}", self.count()));
        }
        warnings
    }

    /// Warns if a removal leaves no server to spare. One that leaves no quorum is refused.
    pub fn removal_warning(&self, node: NodeId) -> Option<String> {
        let left = self.voters.nodes.len().checked_sub(1)?;
        let working = self.voters.working(self.state).filter(|other| *other != node).count();
        (self.voters.nodes.contains(&node) && working == left / 2 + 1).then(|| {
            format!(
                "without {}, the loss of one more server takes the quorum away (working servers: {working} of \
                 {left}), unless another host becomes a server",
                self.name(node)
            )
        })
    }

    fn is_needed(&self, node: NodeId) -> bool {
        self.voters.is_needed(self.state, node)
    }

    fn count(&self) -> String {
        format!("working servers: {} of {}", self.voters.working(self.state).count(), self.voters.nodes.len())
    }

    fn name(&self, node: NodeId) -> String {
        self.state.name_of(node)
    }
}
