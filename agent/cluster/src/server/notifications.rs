//! The news of a node's loop.

use blixard_core::types::{NodeId, RaftId};
use blixard_core::upgrade::{Agent, Outlook};
use tokio::sync::watch;

use super::Renewed;

/// The news of the loop for all that watch it.
#[derive(Default)]
pub(crate) struct News {
    /// Grows with every change of the state, the leader or the servers.
    pub revision: watch::Sender<u64>,
    /// Grows with every change of what is placed on this node.
    pub assignment: watch::Sender<u64>,
    pub leader: watch::Sender<Option<RaftId>>,
    /// The server that this node follows, if it is none itself.
    pub followed: watch::Sender<Option<NodeId>>,
    /// The outcomes of the renewals of this node's lease, if it is no server.
    pub renewed: watch::Sender<Renewed>,
    /// This node's agent, as it describes itself to the leader.
    pub agent: watch::Sender<Agent>,
    /// The later level that the cluster comes to, as its leader has said last.
    pub outlook: watch::Sender<Option<Outlook>>,
    /// The servers that don't follow the leader, as it has said last.
    pub straying: watch::Sender<Vec<NodeId>>,
}
