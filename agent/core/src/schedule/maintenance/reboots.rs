//! Rolling reboots: a host reboots once the previous hosts are back.
//!
//! No host is selected while a server is down. The drain can take long, so the selected host checks the quorum again
//! just before it reboots. The VMs of the previous host get a limited time to become ready. That wait is bounded
//! because a VM may be down for an unrelated reason; the disruption budget protects each VM in any case.

use blixard_model::command::{Command, Downtime};
use blixard_model::types::{Availability, InstanceId, NodeId};

use super::budget::{ReplicaReadiness, readiness};
use crate::membership::is_working_server;
use crate::schedule::LeaderClock;
use crate::state::{Node, State};

/// Timeout from a host's reboot decision until it has booted, including its drain. It starts again after each
/// move of volumes, which may take any time.
const REBOOT_TIMEOUT_MS: u64 = 45 * 60 * 1000;
/// Timeout for the lease of a host that has booted.
const LEASE_TIMEOUT_MS: u64 = 60 * 1000;
/// Timeout for VMs to run again after a boot.
const VM_START_TIMEOUT_MS: u64 = 10 * 60 * 1000;

/// What a rolling reboot is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RebootWait {
    /// This server is unreachable, lagging or about to shut down.
    Server(NodeId),
    /// This instance is not ready.
    Instance(InstanceId),
    /// All remaining hosts are being removed; this is the first.
    Removal(NodeId),
    /// The selected host still has instances or tasks, or is sending volumes.
    Drain(NodeId),
    /// The selected host has yet to boot, or the previous one to get its lease.
    Boot(NodeId),
}

/// Returns the next reboot decision. The `leader` reboots last. `is_caught_up` returns whether a server is up to date.
#[must_use]
pub fn next(
    state: &State,
    leader: NodeId,
    is_caught_up: impl Fn(NodeId) -> bool,
    clock: impl Into<LeaderClock>,
) -> Option<Command> {
    step(state, Some(leader), is_caught_up, clock.into())?.ok()
}

/// Returns what the rolling reboot is waiting for. `lagging` has the servers that the leader reports as such.
#[must_use]
pub fn wait(state: &State, lagging: &[NodeId], clock: LeaderClock) -> Option<RebootWait> {
    step(state, None, |server| is_working_server(state, lagging, server), clock)?.err()
}

/// Returns the next decision of the rolling reboot, or what it is waiting for. Returns `None` if it is not active.
fn step(
    state: &State,
    leader: Option<NodeId>,
    is_caught_up: impl Fn(NodeId) -> bool,
    clock: LeaderClock,
) -> Option<Result<Command, RebootWait>> {
    let reboots = state.rolling_reboot()?;
    if reboots.halted.is_some() || state.shutdown().is_some() {
        return None;
    }

    let elapsed_ms = clock.elapsed_ms(reboots.since);
    if let Some(node) = reboots.current {
        return Some(follow(state, node, is_caught_up, elapsed_ms));
    }

    for (&server, _) in state.servers() {
        if !is_up(state, server) || !is_caught_up(server) {
            return Some(Err(RebootWait::Server(server)));
        }
    }
    if elapsed_ms < VM_START_TIMEOUT_MS
        && let Some(id) = unready_instance(state, clock)
    {
        return Some(Err(RebootWait::Instance(id.clone())));
    }
    if elapsed_ms < LEASE_TIMEOUT_MS
        && let Some(node) = node_without_lease(state)
    {
        return Some(Err(RebootWait::Boot(node)));
    }

    // Hosts that are being removed go last. Before them come the unreachable ones, and before those the leader.
    let is_leaving = |node: NodeId| state.nodes().get(&node).is_some_and(|member| member.leaving);
    let pending = reboots.pending.iter().copied();
    let node = pending.min_by_key(|&node| (is_leaving(node), !state.is_alive(node), Some(node) == leader, node))?;
    Some(if is_leaving(node) { Err(RebootWait::Removal(node)) } else { Ok(Command::RebootNode { node }) })
}

/// Returns the decision to halt because of the selected host, or what that host is waiting for.
fn follow(
    state: &State,
    node: NodeId,
    is_working: impl Fn(NodeId) -> bool,
    elapsed_ms: u64,
) -> Result<Command, RebootWait> {
    let halt = |what: &str| Ok(Command::HaltReboots { why: Some(format!("{} {what}", state.name_of(node))) });
    if !state.is_evacuating(node) {
        return halt("was uncordoned before it rebooted");
    }
    // A migration has its own timeout, and may be waiting for a long backup.
    let mut migrations = state.migrations_on(node).filter_map(|id| state.migration(id));
    let is_sending_guest = migrations.any(|migration| migration.from == node && migration.phase.is_undecided());
    if state.is_alive(node) && (is_sending_guest || state.is_sending_volumes(node)) {
        return Err(RebootWait::Drain(node));
    }
    if elapsed_ms >= REBOOT_TIMEOUT_MS {
        return halt(&format!("did not finish rebooting within {} minutes", REBOOT_TIMEOUT_MS / 60_000));
    }
    Err(match quorum_blocker(state, node, is_working) {
        _ if !state.is_alive(node) => RebootWait::Boot(node),
        _ if !state.is_empty(node) || state.is_handing_over(node) => RebootWait::Drain(node),
        Some(server) => RebootWait::Server(server),
        None => RebootWait::Boot(node),
    })
}

/// Returns a server that must return before `node` can shut down without stopping the cluster.
///
/// With one or two servers, every reboot of a server stops the cluster. The plan of the rolling reboot says so.
#[must_use]
pub fn quorum_blocker(state: &State, node: NodeId, is_working: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    state.nodes().get(&node)?.raft?;
    let may_be_down = (state.servers().count() - 1) / 2;
    let others = state.servers().map(|(id, _)| *id).filter(|server| *server != node);
    let mut down = others.filter(|server| !is_up(state, *server) || !is_working(*server));
    down.nth(may_be_down.saturating_sub(1))
}

/// Returns whether a server is reachable and is not shutting down outside the rolling reboot.
fn is_up(state: &State, server: NodeId) -> bool {
    // An operator may have drained a server for the reboot that it is now queued for.
    let is_queued = state.rolling_reboot().is_some_and(|reboots| reboots.pending.contains(&server));
    let is_shutting_down = |node: &Node| {
        node.accepted_downtime == Downtime::All || (node.availability == Availability::Rebooting && !is_queued)
    };
    state.is_alive(server) && !state.nodes().get(&server).is_some_and(is_shutting_down)
}

/// Returns a node that has booted, and cannot take over automatic instances until its fence is armed again.
fn node_without_lease(state: &State) -> Option<NodeId> {
    state.alive_nodes().find(|node| {
        let member = &state.nodes()[node];
        member.has_fence() && member.booted_at.is_some() && member.lease.arming().is_none()
    })
}

/// Returns an instance that should be running and is not ready.
fn unready_instance(state: &State, clock: LeaderClock) -> Option<&InstanceId> {
    let mut vm = None;
    let unready = state.instances().iter().find(|(id, instance)| {
        if id.replica == 0 {
            vm = state.vm(&id.vm).filter(|vm| vm.running);
        }
        vm.as_ref().filter(|vm| usize::from(id.replica) < vm.spec.runners.len()).is_some_and(|vm| {
            let has_finished = instance.placement.as_ref().is_some_and(|placement| placement.is_finished())
                || instance.final_exit(id, &vm.spec).is_some();
            !has_finished
                && !state.is_withheld(id)
                && !state.is_spare(id)
                && readiness(state, id, &vm.spec, clock) != ReplicaReadiness::Ready
        })
    });
    unready.map(|(id, _)| id)
}
