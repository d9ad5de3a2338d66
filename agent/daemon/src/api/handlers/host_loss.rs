//! Predicts the impact of losing a node, in slices, because a read of the state delays applying entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_core::schedule::{LossEstimate, LossEstimator};
use blixard_core::state::State;
use blixard_model::limits;
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api as proto;
use tokio::sync::watch;
use tonic::Status;

use crate::api::view::survival;
use crate::api::view::unknowns::Unknowns;
use crate::api::{ApiService, check_size, to_status};

/// Maximum time of one read, once it has covered one node.
const MAX_READ_TIME: Duration = Duration::from_millis(4);
/// How long the result for an unchanged state is reused. Only disruption budgets change it meanwhile.
const MAX_AGE: Duration = Duration::from_secs(10);
/// With more instances, a result is also reused for a changed state, for [`IDLE_FACTOR`] times as long as it took.
const MAX_EXACT_INSTANCES: usize = 1000;
const IDLE_FACTOR: u32 = 20;

/// The last survival check of this server.
pub(crate) type SurvivalCache = watch::Sender<Option<Arc<Check>>>;

pub(crate) struct Check {
    applied: u64,
    finished: Instant,
    took: Duration,
    losses: Vec<proto::Loss>,
    unknown: Vec<String>,
    /// The instances that each node would take over after the loss of some other node.
    takeovers: BTreeMap<NodeId, BTreeSet<InstanceId>>,
}

impl Check {
    /// Returns whether this result may stand in for a check of the state at index `applied`.
    fn is_reusable(&self, applied: u64, instance_count: usize) -> bool {
        let age = self.finished.elapsed();
        (self.applied == applied && age < MAX_AGE)
            || (instance_count > MAX_EXACT_INSTANCES && age < self.took * IDLE_FACTOR)
    }
}

impl ApiService {
    /// Predicts the loss of node `name`, or of each node if it is empty.
    pub(crate) async fn predict_losses(&self, name: &str) -> Result<proto::ForeseeLossReply, Status> {
        check_size(limits::NAME, "node", name.len())?;
        let is_named = |state: &State, node| name.is_empty() || state.nodes()[&node].name.as_str() == name;
        let voters = self.read(|state, raft_status| raft_status.voters(state))?;
        let caveats = survival::caveats(&self.observations(&self.handle()?)?);
        let mut losses = Vec::new();
        let add = |state: &State, gone, estimate: LossEstimate| {
            let ends_quorum = voters.breaks_quorum(state, |node| node == gone);
            let mut unknowns = Unknowns::as_of(state);
            estimate.moved.iter().for_each(|(id, node)| unknowns.add_start(state, id, *node));
            losses.push(proto::Loss {
                ends_quorum,
                unknown: caveats.iter().cloned().chain(unknowns.lines()).collect(),
                ..survival::loss(state, gone, &estimate)
            });
        };
        estimate(&self.handle()?, is_named, add).await?;
        Ok(proto::ForeseeLossReply { losses })
    }
}

/// Returns whether the cluster survives the loss of any one host.
pub(crate) async fn check_survival(handle: &Handle, cache: &SurvivalCache) -> Result<proto::Survival, Status> {
    let check = recent_check(handle, cache).await?;
    let found = proto::Survival { losses: check.losses.clone(), unknown: check.unknown.clone() };
    let survival = handle.read(|state, raft_status| survival::with_quorum(state, &raft_status.voters(state), found));
    survival.map_err(|error| to_status(&error))
}

/// Returns the instances that would start on `node` after the loss of some other node.
pub(crate) async fn takeovers(
    handle: &Handle,
    cache: &SurvivalCache,
    node: NodeId,
) -> Result<BTreeSet<InstanceId>, Status> {
    Ok(recent_check(handle, cache).await?.takeovers.get(&node).cloned().unwrap_or_default())
}

/// Returns the cached survival check if it is recent enough. Otherwise runs a new check, and caches it.
async fn recent_check(handle: &Handle, cache: &SurvivalCache) -> Result<Arc<Check>, Status> {
    let progress = handle.read(|state, raft_status| (raft_status.applied, state.instances().len()));
    let (applied, instance_count) = progress.map_err(|error| to_status(&error))?;
    let cached = cache.borrow().clone();
    if let Some(check) = cached
        && check.is_reusable(applied, instance_count)
    {
        return Ok(check);
    }

    let begun = Instant::now();
    let mut losses = Vec::new();
    let mut unknowns = handle.read(|state, _| Unknowns::as_of(state)).map_err(|error| to_status(&error))?;
    let mut takeovers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    estimate(handle, is_occupied, |state, gone, loss| {
        losses.extend(survival::harm(state, gone, &loss));
        for (id, node) in loss.moved {
            unknowns.add_start(state, &id, node);
            takeovers.entry(node).or_default().insert(id);
        }
    })
    .await?;

    let check = Arc::new(Check {
        applied,
        finished: Instant::now(),
        took: begun.elapsed(),
        losses,
        unknown: unknowns.lines(),
        takeovers,
    });
    cache.send_replace(Some(Arc::clone(&check)));
    Ok(check)
}

/// Returns whether `node` is reachable, and has or is about to receive a workload.
fn is_occupied(state: &State, node: NodeId) -> bool {
    state.is_alive(node) && (!state.is_empty(node) || state.arrivals().any(|(to, _)| to == node))
}

/// Estimates the loss of each selected node, and passes it to `add`. Entries may be applied between nodes.
async fn estimate(
    handle: &Handle,
    is_selected: impl Fn(&State, NodeId) -> bool,
    mut add: impl FnMut(&State, NodeId, LossEstimate),
) -> Result<(), Status> {
    let mut from = Some(NodeId(0));
    while let Some(first) = from {
        let slice = handle.read(|state, _| {
            let until = Instant::now() + MAX_READ_TIME;
            let mut estimator = None;
            for node in state.nodes().range(first..).map(|(node, _)| *node).filter(|node| is_selected(state, *node)) {
                if estimator.is_some() && Instant::now() >= until {
                    return Some(node);
                }
                let estimator = estimator.get_or_insert_with(|| LossEstimator::new(state, now().into()));
                add(state, node, estimator.estimate(node));
            }
            None
        });
        from = slice.map_err(|error| to_status(&error))?;
        tokio::task::yield_now().await;
    }
    Ok(())
}
