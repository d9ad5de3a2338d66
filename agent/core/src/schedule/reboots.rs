//! The next step of reboots: a host has its turn once those before it are back.
//!
//! A majority of the servers must stay, so no host reboots while a server is away. What the last host ran has some time to
//! start again. It isn't waited for longer than that: a VM may be in trouble for another reason.

use super::is_away;
use crate::command::Command;
use crate::state::{Instance, State};
use crate::types::{InstanceId, NodeId, Timestamp};

/// The longest time from a host's turn until it has booted, its drain included.
const MAX_REBOOT_MS: u64 = 45 * 60 * 1000;
/// The longest time until the VMs run again after a boot.
const MAX_START_MS: u64 = 10 * 60 * 1000;

/// The leader's next decision. `leader` is its own node, and reboots last; `is_well` says whether a server follows.
#[must_use]
pub fn next(state: &State, leader: NodeId, is_well: impl Fn(NodeId) -> bool, now: Timestamp) -> Option<Command> {
    let reboots = state.reboots().filter(|reboots| reboots.halted.is_none())?;
    let since = now.0.saturating_sub(reboots.since.0);
    if let Some(node) = reboots.now {
        let why = || format!("{} hasn't booted {} minutes after its turn", state.name_of(node), MAX_REBOOT_MS / 60_000);
        return (since >= MAX_REBOOT_MS).then(|| Command::HaltReboots { why: Some(why()) });
    }
    if missing_server(state, is_well).is_some() || (since < MAX_START_MS && missing_vm(state).is_some()) {
        return None;
    }
    let next = reboots.left.iter().copied().min_by_key(|node| (*node == leader, *node))?;
    Some(Command::RebootNode { node: next })
}

/// The reason why no host may reboot: a server is away, or lags.
#[must_use]
pub fn missing_server(state: &State, is_well: impl Fn(NodeId) -> bool) -> Option<String> {
    let (server, node) = state.servers().find(|(id, _)| !state.is_alive(**id) || !is_well(**id))?;
    let what = if state.is_alive(*server) { "isn't up to date yet" } else { "doesn't answer" };
    Some(format!("{}, a server, {what}", node.name))
}

/// The reason why the next host waits for a while: a VM doesn't run yet.
#[must_use]
pub fn missing_vm(state: &State) -> Option<String> {
    let is_missed = |(id, instance): &(&InstanceId, &Instance)| is_away(state, id, instance) && state.is_desired(id);
    state.instances().iter().find(is_missed).map(|(id, _)| format!("{id} doesn't run yet"))
}
