//! Pure functions that compute the API's messages from the replicated state and the [observations] beside it.
//!
//! Every interface shows what these functions return. No handler corrects a reply afterwards; it may only remove what the
//! caller must not see.

use blixard_core::schedule::UnfitReason;
use blixard_core::state::{EpochOrigin, State, Token, TokenUse};
use blixard_model::types::{NodeId, TokenId};
use blixard_proto::api as proto;
use blixard_proto::state::TokenState;

mod addresses;
mod condition;
mod explanations;
mod failover;
mod floating;
pub mod floating_moves;
pub mod forecast;
mod health;
mod held_updates;
mod instance_problems;
mod instances;
mod lost_host;
pub mod maintenance;
pub mod manifest_plan;
pub mod manifests;
pub mod migrations;
mod networks;
mod nodes;
pub mod observations;
mod plan_warnings;
pub mod plans;
mod problems;
pub mod provider_routes;
mod redundancy;
pub mod releases;
pub mod reports;
mod rollouts;
pub mod rules;
mod secret;
mod services;
mod shutdown;
pub mod standbys;
mod status;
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

pub use explanations::{Rehearsals, explain, named};
pub use instances::page;
pub use status::{overview, status};
pub use tasks::tasks;
pub use volumes::{saved_files, volumes};

/// Maximum nodes named in a pending reason, so that status does not grow as nodes × instances. `explain` lists all.
const MAX_NAMED_NODES: usize = 10;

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

#[cfg(test)]
mod tests;
