//! What the loss of a host, a drain or the move of a VM does to floating addresses.

use std::net::Ipv4Addr;

use blixard_core::lease::is_frozen_without;
use blixard_core::schedule::floating::{has_other_host, lacks_replica, successor};
use blixard_core::state::State;
use blixard_model::types::{Failover, InstanceId, NodeId};
use blixard_proto::api::{AddressOutage, OperationPlan};

/// The code of an address with automatic failover that has no other host.
pub const NO_HOST: &str = "no-eligible-host";

/// Returns the addresses that would stay down without `node`, whose loss moves the instances in `moved`.
pub fn outages(state: &State, node: NodeId, moved: &[(InstanceId, NodeId)]) -> Vec<AddressOutage> {
    let outages = state.floating_on(node).filter_map(|(address, holder)| {
        let vm = state.followed_vm(address).or(state.floating_service(address).map(|(first, _)| first))?;
        let (code, cause) = if holder.failover() == Failover::Manual {
            ("manual-failover", "has manual failover")
        } else if is_frozen_without(state, |other| other == node) {
            ("failover-frozen", "waits, because failover would be frozen")
        } else if !has_other_host(state, address, node) {
            (NO_HOST, "has no other host")
        } else if is_left_behind(state, address, node, moved) {
            (NO_HOST, "cannot follow the VM to its next host")
        } else {
            return None;
        };
        let cause = format!("the floating address {address} of {vm} {cause}");
        Some(AddressOutage { address: address.to_string(), code: code.to_owned(), cause })
    });
    outages.collect()
}

/// Returns the holder of `address` after the drain of `node`, which moves the instances in `moved`.
pub fn after_drain(state: &State, address: Ipv4Addr, node: NodeId, moved: &[(InstanceId, NodeId)]) -> Option<NodeId> {
    let holder = state.holders()[&address].node;
    if holder != node {
        return Some(holder);
    }
    next_with_replica(state, address, node, moved).or_else(|| successor(state, address, Some(node)))
}

/// Adds what happens to the addresses that follow an instance when it moves to `to`.
pub fn add_move_to_plan(plan: &mut OperationPlan, state: &State, id: &InstanceId, to: NodeId) {
    let Some(from) = state.placement(id).map(|placement| placement.node) else { return };
    let moved = [(id.clone(), to)];
    add_to_plan(plan, state, state, |address| {
        let holder = state.holders()[&address].node;
        let must_leave = holder == from && loses_replicas(state, address, from, &moved);
        if must_leave && let Some(next) = next_with_replica(state, address, from, &moved) {
            Some(next)
        } else {
            Some(holder)
        }
    });
    warn_of_left_behind(plan, state, from, &moved);
}

/// Warns of each address on `node` that cannot follow its VM, whose instances are in `moved`.
pub fn warn_of_left_behind(plan: &mut OperationPlan, state: &State, node: NodeId, moved: &[(InstanceId, NodeId)]) {
    for (address, _) in state.floating_on(node).filter(|(address, _)| is_left_behind(state, *address, node, moved)) {
        let Some(vm) = state.followed_vm(address) else { continue };
        plan.warnings.push(format!("{vm} loses the floating address {address}, which its new host cannot hold"));
        add_down_vm(plan, vm.to_string());
    }
}

fn is_left_behind(state: &State, address: Ipv4Addr, node: NodeId, moved: &[(InstanceId, NodeId)]) -> bool {
    loses_replicas(state, address, node, moved) && next_with_replica(state, address, node, moved).is_none()
}

/// Returns whether `address` follows a VM of which `moved` takes the last replica from `node`.
fn loses_replicas(state: &State, address: Ipv4Addr, node: NodeId, moved: &[(InstanceId, NodeId)]) -> bool {
    let followed = state.followed_vm(address);
    let mut local = state.placed_on(node).filter(|id| Some(&id.vm) == followed).peekable();
    local.peek().is_some() && local.all(|id| moved.iter().any(|(other, _)| other == id))
}

/// Returns a host other than `node` that can hold `address`, and has or gets a replica if the address needs one.
fn next_with_replica(state: &State, address: Ipv4Addr, node: NodeId, moved: &[(InstanceId, NodeId)]) -> Option<NodeId> {
    let is_attached =
        |target: &NodeId| state.service_report(*target).is_some_and(|report| report.attached.contains(&address));
    let other = successor(state, address, Some(node)).filter(|other| !lacks_replica(state, *other, address));
    let followed = moved.iter().filter(|(id, _)| Some(&id.vm) == state.followed_vm(address));
    other.or_else(|| followed.map(|(_, to)| *to).find(is_attached))
}

/// Adds the addresses that change their host to `plan`. `next` returns the holder of an address afterwards.
pub fn add_to_plan(plan: &mut OperationPlan, before: &State, after: &State, next: impl Fn(Ipv4Addr) -> Option<NodeId>) {
    for (&address, holder) in before.holders() {
        let vms: Vec<_> = after.floating_services(address).map(|(vm, _)| vm.to_string()).collect();
        let Some(vm) = vms.first() else { continue };
        let subject = format!("the floating address {address} of {}", vms.join(", "));
        match next(address) {
            Some(node) if node == holder.node => {}
            Some(node) => plan.notes.push(format!(
                "{subject} moves from {} to {}, which ends its open connections",
                before.name_of(holder.node),
                after.name_of(node)
            )),
            None => {
                plan.warnings
                    .push(format!("{subject} is down, and no other host takes it; see `blixard explain {vm}`"));
                for vm in vms {
                    add_down_vm(plan, vm);
                }
            }
        }
    }
}

fn add_down_vm(plan: &mut OperationPlan, vm: String) {
    plan.destructive = true;
    if let Err(position) = plan.down_vms.binary_search(&vm) {
        plan.down_vms.insert(position, vm);
    }
}
