//! Decides whether a move or a drain migrates guests live.

use blixard_core::predict::forecast::DrainPlan;
use blixard_core::schedule::maintenance::migrations::{blocked_reason, live_mode};
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::manifest::LiveMode;
use blixard_model::migration::BlockedReason;
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api as proto;
use blixard_sys::ErrorText;
use tonic::Status;

use crate::api::ApiService;
use crate::api::view::migrations::target_reason;

pub(crate) const fn mode(live: proto::Live) -> LiveMode {
    match live {
        proto::Live::Auto => LiveMode::Auto,
        proto::Live::Always => LiveMode::Always,
        proto::Live::Never => LiveMode::Never,
    }
}

fn refuse(id: &InstanceId, reason: &BlockedReason) -> Status {
    let why = ErrorText::parse(&reason.to_string()).or_hint("pass --no-live to restart it");
    Status::failed_precondition(format!("cannot migrate {id} live: {why}"))
}

/// Returns whether a move to `to` is a live migration. Refuses one that must be and cannot.
pub(crate) fn is_live_move(state: &State, id: &InstanceId, to: NodeId, requested: LiveMode) -> Result<bool, Status> {
    let placement = state.running_placement(id);
    // The move has its own refusal.
    if placement.is_some_and(|placement| placement.node == to) {
        return Ok(false);
    }
    match (live_mode(state, id, requested), blocked_reason(state, id).or_else(|| target_reason(state, id, to))) {
        (LiveMode::Never, _) | (LiveMode::Auto, Some(_)) => Ok(false),
        // The VM's option protects a running guest only.
        (LiveMode::Always, Some(BlockedReason::NotRunning)) if requested == LiveMode::Auto => Ok(false),
        (LiveMode::Always, Some(reason)) => Err(refuse(id, &reason)),
        (_, None) => Ok(true),
    }
}

/// Refuses a drain for which the user has requested `mode`, if that insists on a live migration which is impossible.
pub(crate) fn check_drain(plan: &DrainPlan, mode: LiveMode) -> Result<(), Status> {
    if mode != LiveMode::Always {
        return Ok(());
    }
    for departure in &plan.departures {
        if let Some(reason) = &departure.not_live
            && *reason != BlockedReason::NotRunning
        {
            return Err(refuse(&departure.instance, reason));
        }
    }
    Ok(())
}

impl ApiService {
    /// Records the mode of the drain of `node`, or else of the rolling reboot.
    pub(crate) async fn set_live_mode(&self, node: Option<NodeId>, mode: LiveMode) -> Result<(), Status> {
        let is_needed = |state: &State| {
            let known = match node {
                Some(node) => state.nodes().get(&node).map(|member| member.live_mode),
                None => state.rolling_reboot().map(|reboots| reboots.live_mode),
            };
            known.unwrap_or_default() != mode
        };
        if self.read(|state, _| is_needed(state))? {
            self.change(Command::DrainLive { node, mode }).await?;
        }
        Ok(())
    }
}
