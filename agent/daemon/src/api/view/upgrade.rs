//! The cluster's next feature level, and the hosts that block it.

use std::collections::BTreeSet;

use blixard_cluster::server::{OutdatedLevel, TICK};
use blixard_core::state::State;
use blixard_core::upgrade::PendingUpgrade;
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_model::types::Timestamp;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;
use blixard_sys::ErrorText;

/// What no prediction of a host's loss considers while the cluster's level is outdated.
pub const NO_FAILOVER: &str = "at this feature level, nothing fails over to an upgraded host, or while one leads";

/// Returns the progress towards the next feature level, as of `now`.
pub fn upgrade(state: &State, outlook: &PendingUpgrade, now: Timestamp) -> proto::Upgrade {
    let tick_ms = u64::try_from(TICK.as_millis()).expect("a tick in milliseconds fits in u64");
    proto::Upgrade {
        level: outlook.level.0,
        waits_for: outlook.lacking.iter().map(|node| state.name_of(*node)).collect(),
        rises_at: outlook.rises_in.map_or(0, |ticks| now.0.saturating_add(ticks.saturating_mul(tick_ms))),
    }
}

/// Returns the line of a plan whose manifest cannot be applied until agents are upgraded.
pub fn precondition(state: &State, outlook: &PendingUpgrade, manifest: &Manifest) -> Option<String> {
    let level = format::level_of(manifest);
    (Some(level) > state.level() && !outlook.lacking.is_empty()).then(|| {
        let lacking = state.names_of(&outlook.lacking);
        format!("first upgrade Blixard on {lacking}: the manifest requires feature level {level}")
    })
}

/// Returns the problem of a cluster whose level is too old for this agent.
pub fn outdated_problem(outdated: &OutdatedLevel) -> Problem {
    let text = outdated.to_string();
    let ErrorText { message, hint } = ErrorText::parse(&text);
    Problem::new(ProblemCode::UpgradeRequired, Subject::Cluster, message, hint.unwrap_or_default())
}

/// Corrects a status at an outdated level, at which the `upgraded` hosts report nothing and take no lease.
pub fn show_unreported(upgraded: &BTreeSet<String>, reply: &mut proto::StatusReply) {
    let mut unknown = BTreeSet::new();
    for instance in reply.instances.iter_mut().filter(|instance| upgraded.contains(&instance.node)) {
        if instance.state().is_some_and(|state| !state.has_exited() && state != InstanceState::Pending) {
            instance.state = InstanceState::Unknown.to_string();
            instance.since = 0;
            instance.reason = format!("{} reports no states at the cluster's feature level", instance.node);
            unknown.insert(instance.name.clone());
        }
    }
    for service in &mut reply.services {
        service.ready.retain(|replica| !unknown.contains(replica));
    }

    // The missing leases freeze failover, but the network is not at fault, and the raise ends that.
    let mut problems = std::mem::take(&mut reply.problem_details);
    problems.retain(|problem| !problem.is(ProblemCode::FailoverFrozen));
    reply.problems.clear();
    reply.add_problems(problems);
}

/// Returns a problem if manifests are waiting for agent upgrades.
pub fn problem(state: &State, outlook: &PendingUpgrade) -> Option<Problem> {
    let PendingUpgrade { level, lacking, awaited_by, .. } = outlook;
    if awaited_by.is_empty() || lacking.is_empty() {
        return None;
    }
    let waiting = state.names_of(awaited_by);
    let lacking = state.names_of(lacking);
    Some(Problem::new(
        ProblemCode::UpgradeRequired,
        Subject::Cluster,
        format!("the manifest of {waiting} requires feature level {level}"),
        format!("upgrade Blixard on {lacking}; start or remove any host that is down"),
    ))
}
