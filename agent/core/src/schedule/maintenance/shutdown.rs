//! The steps of a cluster shutdown: instances stop in the reverse of their start order, and then the hosts power off.
//!
//! A VM stops after the VMs that list it in `after`, and otherwise after those with a lower priority. An unreachable
//! host is waited for until it is fenced. A battery does not wait, so the order is given up after half of the timeout,
//! and the hosts power off at the timeout in any case. A guest with a long stop timeout leaves the order earlier.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_model::command::{Command, ShutdownStep};
use blixard_model::service::floating::FloatingDecision;
use blixard_model::types::{InstanceId, NodeId, Timestamp, VmName};

use crate::schedule::LeaderClock;
use crate::state::{EpochPhase, Shutdown, ShutdownPhase, State};

/// How long after the first host's boot the instances wait for the other hosts.
const BOOT_TIMEOUT_MS: u64 = 60 * 1000;
/// Maximum number of instances that one log entry stops.
const MAX_STOPS: usize = 1000;

/// Returns the next decision about the cluster's shutdown, if one is due.
#[must_use]
pub fn next(state: &State, clock: LeaderClock) -> Option<Command> {
    let shutdown = state.shutdown()?;
    let step = match shutdown.phase {
        ShutdownPhase::Stopping => {
            let step = stop(state, shutdown, clock);
            let mut held = state.holders().iter().filter(|(_, holder)| state.is_alive(holder.node)).peekable();
            let has_time = clock.elapsed_ms(shutdown.began) < u64::from(shutdown.timeout_seconds) * 1000 / 2;
            // A floating address would otherwise wait for its holder to boot again.
            if step == Some(ShutdownStep::PowerOff) && has_time && held.peek().is_some() {
                let (&address, holder) = held.find(|(_, holder)| !holder.is_releasing)?;
                return Some(Command::DecideFloating { address, decision: FloatingDecision::Release(holder.attempt) });
            }
            step
        }
        ShutdownPhase::PoweringOff => None,
        ShutdownPhase::Starting { since } => may_start(state, shutdown, since, clock).then_some(ShutdownStep::Finish),
    };
    step.map(|step| Command::StepShutdown { began: shutdown.began, step })
}

fn stop(state: &State, shutdown: &Shutdown, clock: LeaderClock) -> Option<ShutdownStep> {
    let armed = state.nodes().iter().filter(|(_, member)| member.lease.arming().is_some()).map(|(node, _)| *node);
    let nodes: BTreeSet<NodeId> = state.alive_nodes().chain(armed).collect();
    let remaining: Vec<&InstanceId> = nodes.into_iter().flat_map(|node| state.placed_on(node)).collect();
    let elapsed_ms = clock.elapsed_ms(shutdown.began);
    let timeout_ms = u64::from(shutdown.timeout_seconds) * 1000;
    if remaining.is_empty() || elapsed_ms >= timeout_ms {
        return Some(ShutdownStep::PowerOff);
    }
    let vms: BTreeSet<&VmName> = remaining.iter().map(|id| &id.vm).collect();
    let due = if elapsed_ms < timeout_ms / 2 { first_to_stop(state, vms) } else { vms };
    let is_due = |id: &&InstanceId| {
        state.running_placement(id).is_some_and(|placement| {
            // No moment is early enough for a stop timeout that exceeds the shutdown's, so that guest keeps the order.
            let latest = Duration::from_millis(timeout_ms).checked_sub(placement.unit.stop_timeout());
            due.contains(&id.vm) || latest.is_some_and(|latest| Duration::from_millis(elapsed_ms) >= latest)
        })
    };
    let stops: Vec<InstanceId> = remaining.iter().copied().filter(is_due).take(MAX_STOPS).cloned().collect();
    (!stops.is_empty()).then_some(ShutdownStep::Stop(stops))
}

/// Returns those of `vms` that would start last.
fn first_to_stop<'a>(state: &State, vms: BTreeSet<&'a VmName>) -> BTreeSet<&'a VmName> {
    let needed: BTreeSet<&VmName> =
        vms.iter().filter_map(|vm| state.rules(vm)).flat_map(|rules| &rules.after).collect();
    let mut by_priority = BTreeMap::<_, BTreeSet<_>>::new();
    for vm in vms.iter().copied().filter(|vm| !needed.contains(vm)) {
        by_priority.entry(state.priority_of(vm)).or_default().insert(vm);
    }
    // VMs that were created one by one can form a cycle, which has no order.
    by_priority.pop_first().map_or(vms, |(_, lowest)| lowest)
}

/// Returns whether all hosts have booted and can run automatic instances, or have had their time.
fn may_start(state: &State, shutdown: &Shutdown, since: Timestamp, clock: LeaderClock) -> bool {
    let is_arming = |node| {
        let member = &state.nodes()[&node];
        member.has_fence() && matches!(member.lease.phase, EpochPhase::Rebooted(_) | EpochPhase::Fenced)
    };
    let are_back = shutdown.hosts.is_empty() && !state.alive_nodes().any(is_arming);
    are_back || clock.elapsed_ms(since) >= BOOT_TIMEOUT_MS
}

#[cfg(test)]
mod tests;
