//! The whole status: the cluster, its hosts and their problems, joined with the pages of instances.

use blixard_cluster::pki::anchor_of;
use blixard_cluster::server::RaftStatus;
use blixard_core::state::State;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;

use super::instances::Page;
use super::observations::{Confirmation, Observations};
use super::{
    count, failover, maintenance, manifests, nodes, problems, renewal_label, rollouts, services, shutdown, survival,
    upgrade,
};

/// The parts of a status that one read of the state gives.
pub struct Overview {
    /// It lacks the instances, the problems and the survival check.
    fields: proto::StatusReply,
    problems: Vec<Problem>,
}

pub fn overview(state: &State, raft_status: &RaftStatus, seen: &Observations) -> Overview {
    let clock = seen.now.into();
    let nodes: Vec<_> = state.nodes().keys().map(|id| nodes::node(state, raft_status, seen, *id)).collect();
    let (rollouts, rollout_problems) = rollouts::rollouts(state, clock);
    let (services, service_problems) = services::all(state, seen);

    let mut problems = problems::problems(state, raft_status, seen, &nodes);
    problems.extend(rollout_problems);
    problems.extend(service_problems);
    problems.extend(problems::observed(state, raft_status, seen));

    let complete_reports = seen.reports.all().filter(|(_, report)| report.is_complete);
    let fields = proto::StatusReply {
        cluster: Some(cluster(state, raft_status, seen)),
        nodes,
        held: manifests::pending(state),
        rollouts,
        services,
        reboots: maintenance::reboots(state, &raft_status.lagging, &seen.routes, clock),
        shutdown: shutdown::phase(state).map_or_default(|phase| phase.to_string()),
        volume_jobs: volume_jobs(state, seen),
        reporting_hosts: complete_reports.map(|(host, _)| host.to_string()).collect(),
        ..proto::StatusReply::default()
    };
    Overview { fields, problems }
}

/// Returns the status that consists of these parts.
pub fn status(
    seen: &Observations,
    overview: Overview,
    pages: Vec<Page>,
    checked: proto::Survival,
) -> proto::StatusReply {
    let Overview { fields, mut problems } = overview;
    let mut instances = Vec::new();
    for page in pages {
        instances.extend(page.instances);
        problems.extend(page.problems);
    }

    // Without a quorum, the check has counted hosts that may already be lost.
    let checked = if seen.lacks_quorum { proto::Survival::default() } else { checked };
    let survival = proto::Survival { unknown: [survival::caveats(seen), checked.unknown].concat(), ..checked };
    problems.extend(survival::problem(&survival));
    if let Some(reason) = &seen.later_epoch {
        problems = advise_only_rejoin(reason, problems);
    }

    let mut reply = proto::StatusReply { instances, survival: Some(survival), ..fields };
    reply.add_problems(problems);
    reply
}

fn cluster(state: &State, raft_status: &RaftStatus, seen: &Observations) -> proto::Cluster {
    let leader = raft_status.leader.and_then(|raft| state.node_of_raft(raft));
    let renewal = state.cluster().and_then(|cluster| cluster.epoch_origin);
    proto::Cluster {
        id: state.cluster().map_or_default(|cluster| cluster.id.to_string()),
        leader: leader.map_or_default(|(_, node)| node.name.to_string()),
        term: raft_status.term.0,
        quorum: raft_status.has_quorum(),
        servers: count(raft_status.voters.len()),
        applied: raft_status.applied,
        answered_by: state.name_of(raft_status.node),
        confirmed: seen.confirmation == Confirmation::Confirmed,
        feature_level: state.level().unwrap_or_default().0,
        checked_at: state.consistency_check().map_or(0, |check| check.at),
        checked_equal: state.consistency_check().map_or(0, |check| count(check.agreeing_servers())),
        epoch: state.cluster().map_or(0, |cluster| cluster.epoch.number),
        renewal: renewal.map_or("", |(how, _)| renewal_label(how)).to_owned(),
        renewed_at: renewal.map_or(0, |(_, at)| at.0),
        certificate_expires: seen.certificate_expires.map_or(0, |expires| expires.0),
        takeover: failover::status_label(state).to_owned(),
        upgrade: upgrade::upgrade(state, seen),
        authority: state.cluster().and_then(anchor_of).map_or_else(String::new, |anchor| anchor.to_string()),
    }
}

/// Returns the jobs of the reachable hosts. Those of any other may have ended since its report.
fn volume_jobs(state: &State, seen: &Observations) -> Vec<proto::VolumeJob> {
    let mut jobs = Vec::new();
    for (host, report) in seen.reports.all() {
        if state.node_named(host).is_some_and(|(node, _)| seen.is_reachable(state, node)) {
            jobs.extend(report.jobs.iter().cloned());
        }
    }
    jobs
}

/// Returns the problems for a host of an earlier epoch. Their own hints would give up the hosts with the current data.
fn advise_only_rejoin(reason: &str, problems: Vec<Problem>) -> Vec<Problem> {
    let ErrorText { message, hint } = ErrorText::parse(reason);
    let hint = hint.unwrap_or_default();
    let mut advised = vec![Problem::new(ProblemCode::RejoinPending, Subject::Cluster, &message, &hint)];
    for problem in problems.into_iter().filter(|problem| problem.message != message) {
        // An unreachable host is notified first, so its hint has the cause too.
        let hint = if problem.is(ProblemCode::HostUnreachable) { format!("{message}; {hint}") } else { String::new() };
        advised.push(Problem { hint, ..problem });
    }
    advised
}
