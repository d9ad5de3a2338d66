//! Whether the cluster survives the loss of each host.

use blixard_core::membership::Voters;
use blixard_core::schedule::{LeaderClock, LossEstimate, LossEstimator, Outage};
use blixard_core::state::State;
use blixard_model::types::NodeId;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

use super::floating_moves;
use super::observations::Observations;
use super::unknowns::Unknowns;

/// Maximum number of hosts that the notice names.
const MAX_NAMED_HOSTS: usize = 5;

/// Returns the effects of the loss of `node`, apart from those on the quorum.
pub fn loss(state: &State, node: NodeId, LossEstimate { moved, outages }: &LossEstimate) -> proto::Loss {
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
        unknown: Vec::new(),
        outages: shown.collect(),
        addresses: floating_moves::outages(state, node, moved),
    }
}

fn code(outage: &Outage) -> &'static str {
    match outage {
        Outage::Manual(_) => "manual-failover",
        Outage::NoCurrentCopy => "copy-out-of-sync",
        Outage::NoCapacity(_) => "no-capacity",
        Outage::NoEligibleHost(_) => "no-eligible-host",
        Outage::Preempted(_) => "preempted",
        Outage::Frozen => "failover-frozen",
        Outage::AbsentHosts => "hosts-absent",
    }
}

/// Returns the survival of a cluster with these voting servers. It examines all instances at once.
pub fn check(state: &State, voters: &Voters, clock: LeaderClock, mut unknowns: Unknowns) -> proto::Survival {
    let mut estimator = LossEstimator::new(state, clock);
    let mut losses = Vec::new();
    for node in state.alive_nodes() {
        let estimate = estimator.estimate(node);
        losses.extend(harm(state, node, &estimate));
        estimate.moved.iter().for_each(|(id, to)| unknowns.add_start(state, id, *to));
    }
    with_quorum(state, voters, proto::Survival { losses, unknown: unknowns.lines() })
}

/// Returns what a status has of the loss of `node`, if it leaves instances or floating addresses down.
pub fn harm(state: &State, node: NodeId, estimate: &LossEstimate) -> Option<proto::Loss> {
    let is_survived = estimate.outages.is_empty() && floating_moves::outages(state, node, &estimate.moved).is_empty();
    (!is_survived).then(|| proto::Loss { moved: Vec::new(), ..loss(state, node, estimate) })
}

/// Adds the losses that end the quorum, and sorts all by host.
pub fn with_quorum(state: &State, voters: &Voters, survival: proto::Survival) -> proto::Survival {
    let proto::Survival { mut losses, unknown } = survival;
    let needed = voters.nodes.iter().filter(|voter| voters.is_needed(state, **voter));
    for node in needed.map(|voter| state.name_of(*voter)) {
        match losses.iter_mut().find(|loss| loss.node == node) {
            Some(loss) => loss.ends_quorum = true,
            None => losses.push(proto::Loss { node, ends_quorum: true, ..proto::Loss::default() }),
        }
    }
    losses.sort_by(|one, other| one.node.cmp(&other.node));
    proto::Survival { losses, unknown }
}

/// Returns what makes every prediction of a failover void at present.
pub fn caveats(seen: &Observations) -> Vec<String> {
    let mut caveats = Vec::new();
    if seen.lacks_quorum {
        caveats.push("this host has no quorum, and nothing fails over without one".to_owned());
    }
    if seen.outdated_level.is_some() {
        caveats.push("at this feature level, nothing fails over to an upgraded host, or while one leads".to_owned());
    }
    caveats
}

/// Returns a notice if something with automatic failover would find no host. A lost quorum has problems of its own.
pub fn problem(survival: &proto::Survival) -> Option<Problem> {
    let is_short = |loss: &&proto::Loss| {
        !loss.ends_quorum
            && (!loss.stranded.is_empty() || loss.addresses.iter().any(|one| one.code == floating_moves::NO_HOST))
    };
    let has_vms = survival.losses.iter().filter(is_short).any(|loss| !loss.stranded.is_empty());
    let what = if has_vms { "VMs" } else { "a floating address" };
    let hosts: Vec<_> = survival.losses.iter().filter(is_short).map(|loss| loss.node.as_str()).collect();
    let first = hosts.first()?;
    let named = hosts[..hosts.len().min(MAX_NAMED_HOSTS)].join(" or ");
    let more = if hosts.len() > MAX_NAMED_HOSTS {
        format!(" or {} others", hosts.len() - MAX_NAMED_HOSTS)
    } else {
        String::new()
    };
    Some(Problem::new(
        ProblemCode::FailoverWithoutHost,
        Subject::Cluster,
        format!("the loss of {named}{more} would leave {what} without a host"),
        format!(
            "see `blixard what-if lose {first}`; add capacity, provide what the other hosts lack, or relax the VMs' requirements"
        ),
    ))
}
