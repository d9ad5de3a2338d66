//! Watch channels of a node's event loop.

use blixard_model::types::{NodeId, RaftId};
use tokio::sync::watch;

/// Values that the event loop publishes to watchers.
#[derive(Default)]
pub(crate) struct PublishedValues {
    /// Increases on every change of the state, the leader or the servers.
    pub revision: watch::Sender<u64>,
    /// Increases on every change of this node's placements.
    pub assignment: watch::Sender<u64>,
    pub leader: watch::Sender<Option<RaftId>>,
    /// Server that this node follows. Workers only.
    pub followed: watch::Sender<Option<NodeId>>,
}
