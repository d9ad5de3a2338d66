//! The agent's part in a suspension: whether the fence may suspend, what guests need afterwards, and the reports.

use std::time::Duration;

use blixard_cluster::server::{Handle, now};
use blixard_core::state::State;
use blixard_host::fence;
use blixard_host::run_dir::{self, RunDir};
use blixard_model::command::Command;
use blixard_model::fence::{Suspension, SuspensionPolicy};
use blixard_model::types::BootTime;
use blixard_proto::api as proto;
use blixard_sys::{boot_time, error_chain};
use tokio::sync::watch;

use super::lease::HeldLease;
use crate::api::ApiService;
use crate::api::handlers::host_reports::MAX_ENTRIES;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns this host's policy. `limit_seconds` is from its configuration.
pub(super) fn policy(limit_seconds: u32) -> SuspensionPolicy {
    if limit_seconds == 0 {
        SuspensionPolicy::Disabled
    } else if !fence::can_freeze_kvm() && std::path::Path::new("/dev/kvm").exists() {
        SuspensionPolicy::OldKernel
    } else {
        SuspensionPolicy::UpTo { seconds: limit_seconds }
    }
}

/// Makes the reconciler set the clocks of guests that are about to resume, and forget their failed liveness checks.
pub(super) fn prepare_resume(suspension: &Suspension, run_dir: &RunDir) {
    for instance in &suspension.instances.frozen {
        let prepared =
            run_dir.vm_clock_behind(instance).write(&()).and_then(|()| run_dir::remove(&run_dir.vm_failing(instance)));
        if let Err(error) = prepared {
            tracing::warn!(%instance, error = error_chain(&error), "cannot schedule setting the clock of a guest");
        }
    }
}

/// Shows in this host's API, which needs no quorum, that the fence has suspended or killed the instances.
pub async fn show(mut held: watch::Receiver<HeldLease>, api: ApiService) {
    let mut shown = None;
    let mut has_had_lease = false;
    loop {
        let HeldLease { epoch, suspension: last, is_idle, .. } = held.borrow_and_update().clone();
        has_had_lease |= epoch.is_some() || last.is_some();
        let suspended = last.filter(|last| last.outcome.is_none() && !last.instances.frozen.is_empty());
        let current = (suspended, is_idle && has_had_lease);
        if shown.as_ref() != Some(&current) {
            let (suspended, is_killed) = &current;
            let killed = is_killed.then(|| proto::Suspension { is_killed: true, ..<_>::default() });
            api.suspension().send_replace(suspended.as_ref().map(to_message).or(killed));
            shown = Some(current);
        }
        if held.changed().await.is_err() {
            return;
        }
    }
}

fn to_message(suspension: &Suspension) -> proto::Suspension {
    let to_millis = |time: BootTime| time.0 / 1_000_000;
    let booted_at = now().0.saturating_sub(to_millis(boot_time::now()));
    proto::Suspension {
        instances: suspension.instances.frozen.iter().take(MAX_ENTRIES).map(ToString::to_string).collect(),
        since: booted_at + to_millis(suspension.id.since),
        until: booted_at + to_millis(suspension.until),
        is_killed: false,
    }
}

/// Reports each suspension to the cluster once it has ended. The fence keeps the last one for the next agent.
pub async fn report(mut held: watch::Receiver<HeldLease>, handle: Handle) {
    let node = handle.node();
    loop {
        let last = held.borrow_and_update().suspension.clone();
        if let Some(suspension) = last.filter(|last| last.outcome.is_some() && !last.instances.is_empty()) {
            let is_known = |state: &State| {
                state.nodes().get(&node).is_some_and(|member| member.last_suspension == Some(suspension.id))
            };
            while !handle.read(|state, _| is_known(state)).unwrap_or(true) {
                match handle.propose(Command::ReportSuspension { node, suspension: suspension.clone() }).await {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(error = error_chain(&error), "cannot report a suspension; retrying"),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        if held.changed().await.is_err() {
            return;
        }
    }
}
