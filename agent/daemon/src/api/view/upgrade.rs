//! The cluster's next feature level, and the hosts that block it.

use blixard_cluster::server::TICK;
use blixard_core::state::State;
use blixard_core::types::Timestamp;
use blixard_core::upgrade::PendingUpgrade;
use blixard_proto::api as proto;

/// Returns the progress towards the next feature level, as of `now`.
pub fn upgrade(state: &State, outlook: &PendingUpgrade, now: Timestamp) -> proto::Upgrade {
    let tick_ms = u64::try_from(TICK.as_millis()).expect("a tick is short");
    proto::Upgrade {
        level: outlook.level.0,
        waits_for: outlook.lacking.iter().map(|node| state.name_of(*node)).collect(),
        rises_at: outlook.rises_in.map_or(0, |ticks| now.0.saturating_add(ticks.saturating_mul(tick_ms))),
    }
}

/// Returns a problem if manifests are waiting for agent upgrades.
pub fn problem(state: &State, outlook: &PendingUpgrade) -> Option<String> {
    let PendingUpgrade { level, lacking, awaited_by, .. } = outlook;
    if awaited_by.is_empty() || lacking.is_empty() {
        return None;
    }
    let (waiting, lacking) = (state.names_of(awaited_by), state.names_of(lacking));
    Some(format!(
        "the manifest of {waiting} waits for feature level {level}: upgrade Blixard on {lacking} (a host that is off has to \
         start, or to be removed from the cluster)"
    ))
}
