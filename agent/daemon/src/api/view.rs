//! Pure functions that convert the state and Raft status into API messages.

use blixard_cluster::pki::anchor_of;
use blixard_cluster::server::{self, RaftStatus};
use blixard_core::schedule::UnfitReason;
use blixard_core::state::{EpochOrigin, State, Token, TokenUse};
use blixard_model::types::{NodeId, TokenId};
use blixard_proto::api as proto;
use blixard_proto::state::TokenState;

mod addresses;
mod failover;
mod floating;
pub mod floating_moves;
pub mod forecast;
mod health;
mod held_updates;
mod instances;
pub mod leaderless;
mod lost_host;
pub mod maintenance;
pub mod manifest_plan;
pub mod manifests;
pub mod migrations;
mod networks;
mod nodes;
mod plan_warnings;
pub mod plans;
mod problems;
pub mod provider_routes;
mod redundancy;
pub mod releases;
mod rollouts;
pub mod rules;
mod secret;
mod services;
mod shutdown;
pub mod snapshots;
pub mod standbys;
mod stuck_tasks;
pub mod survival;
pub mod surviving_copies;
pub mod suspension;
mod tasks;
pub mod trials;
pub mod unjoined;
pub mod unknowns;
pub mod upgrade;
mod volumes;

pub use instances::{Page, explain, page};
use nodes::node;
use problems::problems;
pub use problems::{lagging, port_fault};
pub use tasks::tasks;
pub use volumes::{saved_files, volumes};

/// Maximum nodes named in a pending reason, so that status does not grow as nodes × instances. `explain` lists all.
const MAX_NAMED_NODES: usize = 10;

/// Returns the status without the instances, which are paged separately.
pub fn overview(state: &State, raft_status: &RaftStatus, routes: &provider_routes::Reported) -> proto::StatusReply {
    let mut nodes: Vec<_> = state.nodes().iter().map(|(id, member)| node(state, raft_status, *id, member)).collect();
    provider_routes::show(state, routes, &mut nodes);

    let problems = problems(state, raft_status, &nodes);
    let clock = server::now().into();
    let (rollouts, rollout_problems) = rollouts::rollouts(state, clock);
    let (services, service_problems) = services::all(state);
    let mut reply = proto::StatusReply {
        cluster: Some(cluster(state, raft_status)),
        nodes,
        held: manifests::pending(state),
        rollouts,
        services,
        reboots: maintenance::reboots(state, &raft_status.lagging, clock),
        shutdown: shutdown::phase(state).map_or_default(|phase| phase.to_string()),
        ..proto::StatusReply::default()
    };
    provider_routes::explain_reboot(&mut reply);
    reply.add_problems(problems.into_iter().chain(rollout_problems).chain(service_problems));
    reply
}

fn cluster(state: &State, raft_status: &RaftStatus) -> proto::Cluster {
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
        confirmed: false,
        feature_level: state.level().unwrap_or_default().0,
        checked_at: state.consistency_check().map_or(0, |check| check.at),
        checked_equal: state.consistency_check().map_or(0, |check| count(check.agreeing_servers())),
        epoch: state.cluster().map_or(0, |cluster| cluster.epoch.number),
        renewal: renewal.map_or("", |(how, _)| renewal_label(how)).to_owned(),
        renewed_at: renewal.map_or(0, |(_, at)| at.0),
        certificate_expires: 0,
        takeover: failover::status_label(state).to_owned(),
        upgrade: None,
        authority: state.cluster().and_then(anchor_of).map_or_else(String::new, |anchor| anchor.to_string()),
    }
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[allow(clippy::unnecessary_wraps, reason = "the protobuf field is an Option")]
fn amount(free: u64, total: u64) -> Option<proto::Amount> {
    Some(proto::Amount { free, total })
}

fn renewal_label(how: EpochOrigin) -> &'static str {
    match how {
        EpochOrigin::Recovered => "recovered",
        EpochOrigin::Restored => "restored",
    }
}

fn absent_names(state: &State) -> Option<String> {
    let names: Vec<_> = state.absent().keys().map(|node| state.name_of(*node)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns why nothing starts after a recovery, while hosts are absent.
fn absence_reason(state: &State) -> Option<String> {
    Some(format!("VMs may still be running on {}; see `blixard status` for what to do", absent_names(state)?))
}

/// Returns whether a workload with these verdicts only waits for the leader's next scheduling decision.
fn is_about_to_be_placed(state: &State, verdicts: &[(NodeId, Option<UnfitReason>)]) -> bool {
    state.absent().is_empty() && state.shutdown().is_none() && verdicts.iter().any(|(_, obstacle)| obstacle.is_none())
}

/// Summarises why no node was chosen, with a short reason per node.
fn pending_reason(state: &State, verdicts: &[(NodeId, Option<UnfitReason>)]) -> String {
    if let Some(reason) = absence_reason(state) {
        return reason;
    }
    if let Some(reason) = shutdown::reason(state) {
        return reason.to_owned();
    }
    if is_about_to_be_placed(state, verdicts) {
        return "about to be placed".to_owned();
    }
    if let Some((_, Some(blocked))) = verdicts.iter().find(|(_, unfit)| matches!(unfit, Some(UnfitReason::Blocked(_))))
    {
        return blocked.to_string();
    }
    if verdicts.is_empty() {
        return "the cluster has no hosts".to_owned();
    }
    let each = verdicts
        .iter()
        .filter_map(|(node, obstacle)| Some(format!("{}: {}", state.name_of(*node), obstacle.as_ref()?)));
    let more = (verdicts.len() > MAX_NAMED_NODES).then(|| format!("and {} more", verdicts.len() - MAX_NAMED_NODES));
    format!("no eligible host: {}", each.take(MAX_NAMED_NODES).chain(more).collect::<Vec<_>>().join(" · "))
}

pub fn tokens(state: &State) -> Vec<proto::Token> {
    let shown = |(id, token): (&TokenId, &Token)| {
        let (shown, node) = match token.used {
            TokenUse::Unused => (TokenState::Unused, None),
            TokenUse::By(node) => (TokenState::Used, Some(node)),
            TokenUse::Revoked => (TokenState::Revoked, None),
        };
        proto::Token {
            id: id.to_string(),
            state: shown.to_string(),
            node: node.map_or_default(|node| state.name_of(node)),
            created: token.created_at.0,
            expires: token.expires.0,
            role: token.role.map_or_else(String::new, |role| role.to_string()),
            creator: token.creator.clone(),
        }
    };
    let mut tokens: Vec<_> = state.tokens().iter().map(shown).collect();
    tokens.sort_by_key(|token| token.created);
    tokens
}
