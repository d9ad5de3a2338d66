//! Predicts the impact of losing a node.

use blixard_cluster::server::RaftStatus;
use blixard_core::limits;
use blixard_core::schedule::{LossEstimate, LossEstimator};
use blixard_core::state::State;
use blixard_core::types::{InstanceId, NodeId};
use blixard_proto::api as proto;
use tonic::Status;

use super::{Api, check_size};

impl Api {
    /// Predicts the loss of node `name`, or of each node if it is empty. Entries may be applied between nodes.
    pub(super) async fn predict_losses(&self, name: &str) -> Result<proto::ForeseeLossReply, Status> {
        check_size(limits::NAME, "node", name.len())?;
        let (mut foresight, nodes) = self.read(|state, _| {
            let named = state.nodes().iter().filter(|(_, node)| name.is_empty() || node.name.as_str() == name);
            (LossEstimator::new(state), named.map(|(id, node)| (*id, node.name.to_string())).collect::<Vec<_>>())
        })?;
        let names = |instances: Vec<InstanceId>| instances.iter().map(ToString::to_string).collect();
        let mut losses = Vec::new();
        for (id, node) in nodes {
            let LossEstimate { moved, stranded, waiting } = self.read(|state, _| foresight.estimate(state, id))?;
            let ends_quorum = self.read(|state, raft_status| breaks_quorum(state, raft_status, id))?;
            losses.push(proto::Loss {
                node,
                moved: names(moved),
                stranded: names(stranded),
                waiting: names(waiting),
                ends_quorum,
            });
            tokio::task::yield_now().await;
        }
        Ok(proto::ForeseeLossReply { losses })
    }
}

fn breaks_quorum(state: &State, raft_status: &RaftStatus, gone: NodeId) -> bool {
    let is_voter =
        state.nodes().get(&gone).and_then(|node| node.raft).is_some_and(|raft| raft_status.voters.contains(&raft));
    let voters = raft_status.voters.iter().filter_map(|raft| Some(state.node_of_raft(*raft)?.0));
    let left = voters.filter(|node| *node != gone && state.is_alive(*node));
    is_voter && left.count() <= raft_status.voters.len() / 2
}
