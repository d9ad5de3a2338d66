//! Chooses the holders of floating addresses. A move ends the connections of an address, so it stays where it works.
//!
//! An address that keeps the clients' addresses, or from which a VM sends, works only on a host with a replica. It follows
//! that VM, and never the other way round.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use blixard_model::command::Command;
use blixard_model::health::Health;
use blixard_model::service::floating::{FloatingDecision, Holder};
use blixard_model::types::{Availability, Failover, NodeId, VmName};

use crate::state::State;

/// Why a host cannot hold a floating address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Unfit {
    Unreachable,
    Draining,
    /// Its network service has reported nothing.
    Unreported,
    /// It is not on the address's LAN, or cannot forward to the replicas.
    NotAttached,
    NoLease,
    TunnelBroken,
    /// The address follows a VM that runs elsewhere, and no other VM uses it.
    NoReplica,
}

pub(super) fn decide(state: &State) -> Vec<Command> {
    let mut decisions = Vec::new();
    for (&address, holder) in
        state.holders().iter().filter(|(address, holder)| should_release(state, **address, holder))
    {
        decisions.push(Command::DecideFloating { address, decision: FloatingDecision::Release(holder.attempt) });
    }
    let mut assigned: BTreeSet<_> = state.holders().keys().copied().collect();
    for service in state.services().values() {
        let free = service.floating_addresses().into_iter().filter(|address| assigned.insert(*address));
        for address in free.filter(|address| observed_holder(state, *address).is_none()) {
            let decision =
                successor(state, address, None).map(|node| FloatingDecision::Assign(node, failover(state, address)));
            decisions.extend(decision.map(|decision| Command::DecideFloating { address, decision }));
        }
    }
    decisions
}

fn should_release(state: &State, address: Ipv4Addr, holder: &Holder) -> bool {
    if holder.is_releasing || !state.is_alive(holder.node) {
        return false;
    }
    if state.floating_service(address).is_none() {
        return true;
    }
    let has_lost_lease = holder.lease.is_some_and(|lease| lease.epoch != state.nodes()[&holder.node].lease.epoch);
    let reason = unfit(state, holder.node, address);
    if has_lost_lease || reason == Some(Unfit::Draining) {
        return true;
    }
    let is_misplaced = holder.failover() != failover(state, address) || reason.is_some();
    let own = standing(state, holder.node, address);
    (is_misplaced || own != Standing::Suitable)
        && successor(state, address, None).is_some_and(|other| is_misplaced || standing(state, other, address) < own)
}

/// How well a host suits the VM that an address follows, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Standing {
    /// It has a replica, or the address follows no VM.
    Suitable,
    /// It has a replica that a drain has yet to move.
    Leaving,
    WithoutReplica,
}

fn standing(state: &State, node: NodeId, address: Ipv4Addr) -> Standing {
    match state.followed_vm(address) {
        Some(vm) if !state.serving_hosts(vm).contains(&node) => Standing::WithoutReplica,
        Some(_) if state.is_evacuating(node) => Standing::Leaving,
        _ => Standing::Suitable,
    }
}

/// Returns whether `address` follows a VM that does not serve it on `node`.
pub fn lacks_replica(state: &State, node: NodeId, address: Ipv4Addr) -> bool {
    standing(state, node, address) == Standing::WithoutReplica
}

fn failover(state: &State, address: Ipv4Addr) -> Failover {
    if state.manual_floating_reason(address).is_some() { Failover::Manual } else { Failover::Automatic }
}

/// Returns a reachable host that reports having the address. After a restore, that need not be the recorded holder.
pub fn observed_holder(state: &State, address: Ipv4Addr) -> Option<NodeId> {
    state.alive_nodes().find(|node| state.service_report(*node).is_some_and(|report| report.held.contains(&address)))
}

/// Returns the best holder other than `excluded`. A cordoned host is the last resort.
pub fn successor(state: &State, address: Ipv4Addr, excluded: Option<NodeId>) -> Option<NodeId> {
    state.floating_service(address)?;
    let eligible = state.alive_nodes().filter(|node| Some(*node) != excluded && unfit(state, *node, address).is_none());
    eligible.min_by_key(|node| {
        let is_cordoned = state.nodes()[node].availability != Availability::Active;
        let will_reboot = state.rolling_reboot().is_some_and(|reboots| reboots.pending.contains(node));
        // A server that cannot write its log does not learn that it has the address.
        let is_stalled = state.nodes()[node].is_disk_stalled;
        (is_stalled, standing(state, *node, address), is_cordoned, will_reboot, state.floating_on(*node).count())
    })
}

/// Returns whether a host other than `excluded` could hold the address, once it has a replica if it needs one.
pub fn has_other_host(state: &State, address: Ipv4Addr, excluded: NodeId) -> bool {
    let mut others = state.alive_nodes().filter(|node| *node != excluded);
    others.any(|node| matches!(unfit(state, node, address), None | Some(Unfit::NoReplica)))
}

pub fn unfit(state: &State, node: NodeId, address: Ipv4Addr) -> Option<Unfit> {
    let report = state.service_report(node);
    let standing = standing(state, node, address);
    if !state.is_alive(node) {
        Some(Unfit::Unreachable)
    } else if state.is_evacuating(node) && standing != Standing::Leaving {
        Some(Unfit::Draining)
    } else if report.is_none() {
        Some(Unfit::Unreported)
    } else if report.is_some_and(|report| !report.attached.contains(&address)) {
        Some(Unfit::NotAttached)
    } else if failover(state, address) == Failover::Automatic && state.nodes()[&node].lease.arming().is_none() {
        Some(Unfit::NoLease)
    } else if state.floating_services(address).any(|(vm, _)| is_cut_off(state, node, vm)) {
        Some(Unfit::TunnelBroken)
    } else if standing == Standing::WithoutReplica && state.floating_services(address).count() == 1 {
        Some(Unfit::NoReplica)
    } else {
        None
    }
}

/// Returns whether `vm` has ready replicas, and the tunnels from `node` to all of them lose its service's packets.
fn is_cut_off(state: &State, node: NodeId, vm: &VmName) -> bool {
    let name = state.services()[vm].network.as_deref();
    let Some(network) = name.and_then(|name| state.private_networks().get(name)) else { return false };
    let faults = state.tunnel(node).into_iter().flat_map(|tunnel| &tunnel.faults);
    let lossy: BTreeSet<_> = faults.filter(|(_, fault)| fault.breaks(network.mtu)).map(|(peer, _)| *peer).collect();
    let ready = state.instances_of(vm).filter(|(id, _)| state.health(id) == Some(Health::Ready));
    let hosts: BTreeSet<_> = ready.filter_map(|(id, _)| Some(state.placement(id)?.node)).collect();
    !hosts.is_empty() && hosts.is_subset(&lossy)
}
