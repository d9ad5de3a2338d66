//! The cluster's next feature level, and the hosts that block it.

use blixard_cluster::server::TICK;
use blixard_core::state::State;
use blixard_core::upgrade::PendingUpgrade;
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;

use super::observations::Observations;

/// Returns the progress towards the next feature level.
pub(super) fn upgrade(state: &State, seen: &Observations) -> Option<proto::Upgrade> {
    let outlook = pending(state, seen)?;
    let tick_ms = u64::try_from(TICK.as_millis()).expect("a tick in milliseconds fits in u64");
    Some(proto::Upgrade {
        level: outlook.level.0,
        waits_for: outlook.lacking.iter().map(|node| state.name_of(*node)).collect(),
        rises_at: outlook.rises_in.map_or(0, |ticks| seen.now.0.saturating_add(ticks.saturating_mul(tick_ms))),
    })
}

/// Returns the upgrade that has yet to happen. The leader withdraws it only some time after the level has been raised.
fn pending<'a>(state: &State, seen: &'a Observations) -> Option<&'a PendingUpgrade> {
    seen.upgrade.as_ref().filter(|outlook| state.level() < Some(outlook.level))
}

/// Returns the line of a plan whose manifest cannot be applied until agents are upgraded.
pub fn precondition(state: &State, outlook: &PendingUpgrade, manifest: &Manifest) -> Option<String> {
    let level = format::level_of(manifest);
    (Some(level) > state.level() && !outlook.lacking.is_empty()).then(|| {
        let lacking = state.names_of(&outlook.lacking);
        format!("first upgrade Blixard on {lacking}: the manifest requires feature level {level}")
    })
}

/// Returns a problem if this agent waits for the cluster's level, or if manifests wait for the upgrade of agents.
pub(super) fn problem(state: &State, seen: &Observations) -> Option<Problem> {
    if let Some(outdated) = &seen.outdated_level {
        let ErrorText { message, hint } = ErrorText::parse(&outdated.to_string());
        return Some(Problem::new(ProblemCode::UpgradeRequired, Subject::Cluster, message, hint.unwrap_or_default()));
    }

    let PendingUpgrade { level, lacking, awaited_by, .. } = pending(state, seen)?;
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
