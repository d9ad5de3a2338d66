//! Predicts the impact of losing a node, in slices, because a read of the state delays applying entries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_core::limits;
use blixard_core::schedule::LossEstimator;
use blixard_core::state::State;
use blixard_core::types::NodeId;
use blixard_proto::api as proto;
use tokio::sync::watch;
use tonic::Status;

use super::view::survival;
use super::{Api, check_size, to_status};

/// Maximum time of one read, once it has covered one node.
const MAX_READ_TIME: Duration = Duration::from_millis(4);
/// How long the result for an unchanged state is reused. Only disruption budgets change it meanwhile.
const MAX_AGE: Duration = Duration::from_secs(10);
/// With more instances, a result is also reused for a changed state, for [`IDLE_FACTOR`] times as long as it took.
const MAX_EXACT_INSTANCES: usize = 1000;
const IDLE_FACTOR: u32 = 20;

/// The last survival check of this server.
pub(super) type SurvivalCache = watch::Sender<Option<Arc<Check>>>;

pub(super) struct Check {
    applied: u64,
    finished: Instant,
    took: Duration,
    losses: Vec<proto::Loss>,
}

impl Api {
    /// Predicts the loss of node `name`, or of each node if it is empty.
    pub(super) async fn predict_losses(&self, name: &str) -> Result<proto::ForeseeLossReply, Status> {
        check_size(limits::NAME, "node", name.len())?;
        let is_named = |state: &State, node| name.is_empty() || state.nodes()[&node].name.as_str() == name;
        let voters = self.read(survival::voters)?;
        let with_quorum = |state: &State, gone, loss| {
            Some(proto::Loss { ends_quorum: survival::breaks_quorum(state, &voters, |node| node == gone), ..loss })
        };
        Ok(proto::ForeseeLossReply { losses: estimate(&self.handle()?, is_named, with_quorum).await? })
    }
}

/// Returns whether the cluster survives the loss of any one host.
pub(super) async fn check_survival(handle: &Handle, cache: &SurvivalCache) -> Result<proto::Survival, Status> {
    let progress = handle.read(|state, raft_status| (raft_status.applied, state.instances().len()));
    let (applied, instances) = progress.map_err(|error| to_status(&error))?;
    let known = cache.borrow().clone().filter(|check| {
        let age = check.finished.elapsed();
        (check.applied == applied && age < MAX_AGE)
            || (instances > MAX_EXACT_INSTANCES && age < check.took * IDLE_FACTOR)
    });
    let losses = if let Some(check) = known {
        check.losses.clone()
    } else {
        let begun = Instant::now();
        let is_occupied = |state: &State, node| state.is_alive(node) && state.placed_on(node).next().is_some();
        let losses = estimate(handle, is_occupied, |_, _, loss| survival::harm(loss)).await?;
        let check = Check { applied, finished: Instant::now(), took: begun.elapsed(), losses: losses.clone() };
        cache.send_replace(Some(Arc::new(check)));
        losses
    };
    let survival =
        handle.read(|state, raft_status| survival::survival(state, &survival::voters(state, raft_status), losses));
    survival.map_err(|error| to_status(&error))
}

/// Estimates the loss of each selected node, and returns what `keep` makes of it. Entries may be applied between nodes.
async fn estimate(
    handle: &Handle,
    is_selected: impl Fn(&State, NodeId) -> bool,
    keep: impl Fn(&State, NodeId, proto::Loss) -> Option<proto::Loss>,
) -> Result<Vec<proto::Loss>, Status> {
    let (mut losses, mut from) = (Vec::new(), Some(NodeId(0)));
    while let Some(first) = from {
        let slice = handle.read(|state, _| {
            let (until, mut estimator) = (Instant::now() + MAX_READ_TIME, None);
            for node in state.nodes().range(first..).map(|(node, _)| *node).filter(|node| is_selected(state, *node)) {
                if estimator.is_some() && Instant::now() >= until {
                    return Some(node);
                }
                let estimator = estimator.get_or_insert_with(|| LossEstimator::new(state, now().into()));
                losses.extend(keep(state, node, survival::loss(state, node, estimator.estimate(node))));
            }
            None
        });
        from = slice.map_err(|error| to_status(&error))?;
        tokio::task::yield_now().await;
    }
    Ok(losses)
}
