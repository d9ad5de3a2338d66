//! Rolling reboots: a host reboots once the previous hosts are back.
//!
//! A majority of the servers must stay up, so no host reboots while a server is down. The VMs of the previous host get
//! a limited time to start again. The wait is bounded because a VM may be down for an unrelated reason.

use super::is_unavailable;
use crate::command::Command;
use crate::state::{Instance, State};
use crate::types::{InstanceId, NodeId, Timestamp};

/// Timeout from a host's reboot decision until it has booted, including its drain.
const REBOOT_TIMEOUT_MS: u64 = 45 * 60 * 1000;
/// Timeout for VMs to run again after a boot.
const VM_START_TIMEOUT_MS: u64 = 10 * 60 * 1000;

/// Returns the next reboot decision. The `leader` reboots last. `is_caught_up` returns whether a server is up to date.
#[must_use]
pub fn next(state: &State, leader: NodeId, is_caught_up: impl Fn(NodeId) -> bool, now: Timestamp) -> Option<Command> {
    let reboots = state.rolling_reboot().filter(|reboots| reboots.halted.is_none())?;
    let since = now.0.saturating_sub(reboots.since.0);
    if let Some(node) = reboots.current {
        let why = || {
            format!("{} did not finish rebooting within {} minutes", state.name_of(node), REBOOT_TIMEOUT_MS / 60_000)
        };
        return (since >= REBOOT_TIMEOUT_MS).then(|| Command::HaltReboots { why: Some(why()) });
    }
    if missing_server(state, is_caught_up).is_some() || (since < VM_START_TIMEOUT_MS && missing_vm(state).is_some()) {
        return None;
    }
    let next = reboots.pending.iter().copied().min_by_key(|node| (*node == leader, *node))?;
    Some(Command::RebootNode { node: next })
}

/// Returns why no host may reboot, if a server is unreachable or lagging.
#[must_use]
pub fn missing_server(state: &State, is_caught_up: impl Fn(NodeId) -> bool) -> Option<String> {
    let (server, node) = state.servers().find(|(id, _)| !state.is_alive(**id) || !is_caught_up(**id))?;
    let what = if state.is_alive(*server) { "has not caught up yet" } else { "is unreachable" };
    Some(format!("server {} {what}", node.name))
}

/// Returns why the next reboot is delayed, if a VM is not running yet.
#[must_use]
pub fn missing_vm(state: &State) -> Option<String> {
    let is_missed =
        |(id, instance): &(&InstanceId, &Instance)| is_unavailable(state, id, instance) && state.is_desired(id);
    state.instances().iter().find(is_missed).map(|(id, _)| format!("{id} is not running yet"))
}
