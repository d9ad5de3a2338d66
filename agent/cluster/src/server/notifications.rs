//! Watch channels of a node's event loop.

use blixard_core::types::{NodeId, RaftId};
use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use tokio::sync::watch;

use super::RenewalHistory;

/// Values that the event loop publishes to watchers.
#[derive(Default)]
pub(crate) struct Notifications {
    /// Increases on every change of the state, the leader or the servers.
    pub revision: watch::Sender<u64>,
    /// Increases on every change of this node's placements.
    pub assignment: watch::Sender<u64>,
    pub leader: watch::Sender<Option<RaftId>>,
    /// Server that this node follows. Workers only.
    pub followed: watch::Sender<Option<NodeId>>,
    /// Recent results of this node's lease renewals. Workers only.
    pub renewals: watch::Sender<RenewalHistory>,
    /// Description of this agent that is reported to the leader.
    pub agent: watch::Sender<AgentInfo>,
    /// Upcoming feature level last reported by the leader.
    pub outlook: watch::Sender<Option<PendingUpgrade>>,
    /// Lagging servers last reported by the leader.
    pub lagging: watch::Sender<Vec<NodeId>>,
}
