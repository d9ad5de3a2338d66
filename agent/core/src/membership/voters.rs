//! Which servers count towards a quorum, for the guards and predictions outside the leader.
//!
//! A server works if its host is reachable and the leader does not report it as lagging. A lagging server does not
//! respond to the leader, or [its disk has stalled](crate::driver::PeerDisk::Stalled).

use blixard_model::types::NodeId;

use crate::state::State;

/// Returns whether `server` counts towards a quorum.
pub fn is_working_server(state: &State, lagging: &[NodeId], server: NodeId) -> bool {
    state.is_alive(server) && !lagging.contains(&server)
}

/// The voting servers.
#[derive(Clone, Debug, Default)]
pub struct Voters {
    pub nodes: Vec<NodeId>,
    pub lagging: Vec<NodeId>,
}

impl Voters {
    /// Returns the servers of `state`, assuming that all of them vote and none lags.
    pub fn assumed(state: &State) -> Self {
        Self { nodes: state.servers().map(|(node, _)| *node).collect(), lagging: Vec::new() }
    }

    pub fn working<'a>(&'a self, state: &'a State) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes.iter().copied().filter(|node| is_working_server(state, &self.lagging, *node))
    }

    /// Returns whether the quorum is lost with the nodes that `is_gone`.
    pub fn breaks_quorum(&self, state: &State, is_gone: impl Fn(NodeId) -> bool) -> bool {
        let left = self.working(state).filter(|node| !is_gone(*node)).count();
        self.nodes.iter().any(|node| is_gone(*node)) && left <= self.nodes.len() / 2
    }

    /// Returns whether `node` works, and the other servers have no quorum without it.
    pub fn is_needed(&self, state: &State, node: NodeId) -> bool {
        is_working_server(state, &self.lagging, node) && self.breaks_quorum(state, |other| other == node)
    }
}
