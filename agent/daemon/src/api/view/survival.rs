//! Whether the cluster survives the loss of each host.

use blixard_cluster::server::RaftStatus;
use blixard_core::schedule::{Clock, LossEstimate, LossEstimator, Outage};
use blixard_core::state::State;
use blixard_core::types::NodeId;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

/// Maximum number of hosts that the notice names.
const MAX_NAMED_HOSTS: usize = 5;

/// Returns the effects of the loss of `node`, apart from those on the quorum.
pub fn loss(state: &State, node: NodeId, LossEstimate { moved, outages }: LossEstimate) -> proto::Loss {
    let names = |is_stranded| {
        outages.iter().filter(|(_, outage)| outage.is_stranded() == is_stranded).map(|(id, _)| id.to_string()).collect()
    };
    let mut shown: Vec<_> = outages.iter().collect();
    shown.sort_by_key(|(_, outage)| !outage.is_stranded());
    let shown = shown.into_iter().map(|(id, outage)| proto::Outage {
        instance: id.to_string(),
        code: code(outage).to_owned(),
        cause: outage.describe(state, id),
    });
    proto::Loss {
        node: state.name_of(node),
        moved: moved.iter().map(|(id, _)| id.to_string()).collect(),
        stranded: names(true),
        waiting: names(false),
        ends_quorum: false,
        outages: shown.collect(),
    }
}

fn code(outage: &Outage) -> &'static str {
    match outage {
        Outage::Manual(_) => "manual-failover",
        Outage::NoCurrentCopy => "copy-out-of-sync",
        Outage::NoCapacity(_) => "no-capacity",
        Outage::NoEligibleHost(_) => "no-eligible-host",
        Outage::Preempted(_) => "preempted",
    }
}

/// Returns the losses of reachable hosts that leave instances down. It examines all instances at once.
pub fn harmful_losses(state: &State, clock: Clock) -> Vec<proto::Loss> {
    let mut estimator = LossEstimator::new(state, clock);
    let reachable = state.nodes().keys().filter(|node| state.is_alive(**node));
    reachable.filter_map(|node| harm(loss(state, *node, estimator.estimate(*node)))).collect()
}

/// Returns what a status has of a loss, if it leaves instances down.
pub fn harm(loss: proto::Loss) -> Option<proto::Loss> {
    (!loss.outages.is_empty()).then(|| proto::Loss { moved: Vec::new(), ..loss })
}

/// Returns whether the quorum is lost with the nodes that `is_gone`. `voters` are the voting servers.
pub fn breaks_quorum(state: &State, voters: &[NodeId], is_gone: impl Fn(NodeId) -> bool) -> bool {
    let left = voters.iter().filter(|node| !is_gone(**node) && state.is_alive(**node));
    voters.iter().any(|node| is_gone(*node)) && left.count() <= voters.len() / 2
}

pub fn voters(state: &State, raft_status: &RaftStatus) -> Vec<NodeId> {
    raft_status.voters.iter().filter_map(|raft| Some(state.node_of_raft(*raft)?.0)).collect()
}

/// Returns the survival of a cluster with these [`harmful_losses`], sorted by host.
pub fn survival(state: &State, voters: &[NodeId], mut losses: Vec<proto::Loss>) -> proto::Survival {
    let is_needed = |voter: &&NodeId| state.is_alive(**voter) && breaks_quorum(state, voters, |node| node == **voter);
    for node in voters.iter().filter(is_needed).map(|voter| state.name_of(*voter)) {
        match losses.iter_mut().find(|loss| loss.node == node) {
            Some(loss) => loss.ends_quorum = true,
            None => losses.push(proto::Loss { node, ends_quorum: true, ..proto::Loss::default() }),
        }
    }
    losses.sort_by(|one, other| one.node.cmp(&other.node));
    proto::Survival { losses }
}

/// Returns a notice if instances with automatic failover would find no host. A lost quorum has problems of its own.
pub fn problem(survival: &proto::Survival) -> Option<Problem> {
    let is_short = |loss: &&proto::Loss| !loss.stranded.is_empty() && !loss.ends_quorum;
    let hosts: Vec<_> = survival.losses.iter().filter(is_short).map(|loss| loss.node.as_str()).collect();
    let (first, named) = (hosts.first()?, hosts[..hosts.len().min(MAX_NAMED_HOSTS)].join(" or "));
    let more = if hosts.len() > MAX_NAMED_HOSTS {
        format!(" or {} others", hosts.len() - MAX_NAMED_HOSTS)
    } else {
        String::new()
    };
    Some(Problem::new(
        ProblemCode::FailoverWithoutHost,
        Subject::Cluster,
        format!("the loss of {named}{more} would leave VMs without a host"),
        format!("see `blixard what-if lose {first}`; add capacity, or relax the VMs' requirements"),
    ))
}
