//! Where floating addresses are, and why one is down.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_core::lease::failover_wait;
use blixard_core::schedule::floating::{Unfit, lacks_replica, observed_holder, successor, unfit};
use blixard_core::state::{FailoverState, State};
use blixard_model::types::{Failover, NodeId, VmName};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::failover::manual_reason;

/// Returns a problem if the floating `address` of `vm` is down or degraded.
pub fn problem(state: &State, vm: &VmName, address: Ipv4Addr) -> Option<Problem> {
    let observed = observed_holder(state, address);
    let is_detached = observed.is_some_and(|node| !can_serve(state, node, vm, address));
    // A host also declines an address if its replica fails on a single port, so a detached host may have a replica.
    let has_replica =
        state.followed_vm(address).is_some() && observed.is_some_and(|node| !lacks_replica(state, node, address));
    let owner = state.reserved_addresses().hosts.get(&address.into()).map(|node| state.name_of(*node));

    let (cause, hint) = match (state.holders().get(&address), observed) {
        _ if owner.is_some() => {
            (format!("is also configured on {}", owner?), "remove it there, or publish another address".to_owned())
        }
        (Some(holder), _) if !state.is_alive(holder.node) => {
            let host = state.name_of(holder.node);
            let hint = match (holder.failover(), state.failover_state()) {
                (Failover::Manual, _) => format!("if {host} is powered off, run `blixard node confirm-dead {host}`"),
                (_, FailoverState::Frozen { .. }) => "it moves once failover is no longer frozen".to_owned(),
                _ => format!("wait: it moves once the lease of {host} has expired"),
            };
            (format!("is on {host}, which is unreachable"), hint)
        }
        // The holder still serves the address while it waits for open connections.
        (Some(holder), Some(node))
            if holder.is_releasing && node == holder.node && (!is_detached || has_leaving_replica(state, node, vm)) =>
        {
            return None;
        }
        (Some(holder), _) if holder.is_releasing => {
            let host = state.name_of(holder.node);
            (format!("waits for {host} to release it"), journal_hint(&host))
        }
        (Some(holder), Some(node)) if node == holder.node && is_detached && has_replica => {
            let host = state.name_of(node);
            let hint =
                format!("see the other problems of {host}; if it has none, check its link and its default route");
            (format!("is on {host}, which cannot serve all of its ports"), hint)
        }
        (Some(holder), Some(node)) if node == holder.node && is_detached => without_host(state, address),
        (Some(holder), Some(node)) if node == holder.node => return None,
        (_, Some(node)) => {
            let host = state.name_of(node);
            (format!("is still on {host}"), journal_hint(&host))
        }
        (Some(holder), None) => {
            let host = state.name_of(holder.node);
            (format!("is missing on {host}"), journal_hint(&host))
        }
        (None, None) if !state.absent().is_empty() => {
            ("may still be on an absent host".to_owned(), "rejoin or remove the absent hosts".to_owned())
        }
        (None, None) if successor(state, address, None).is_some() => {
            ("has no host yet".to_owned(), "wait; it gets none while the cluster shuts down or starts".to_owned())
        }
        (None, None) => without_host(state, address),
    };

    let message = format!("the floating address {address} of {vm} {cause}");
    let code = if observed.is_some() && (has_replica || !is_detached) {
        ProblemCode::ServiceDegraded
    } else {
        ProblemCode::FloatingAddressDown
    };
    Some(Problem { resource: address.to_string(), ..Problem::new(code, Subject::Vm(vm.as_str()), message, hint) })
}

fn journal_hint(host: &str) -> String {
    format!("if this persists, see `journalctl -u blixard-taps -u blixard-fence` on {host}")
}

/// Returns whether the holder `node` can pass the connections of `vm` on. A VM without a reachable host has its own problem.
fn can_serve(state: &State, node: NodeId, vm: &VmName, address: Ipv4Addr) -> bool {
    let is_apart =
        state.followed_vm(address) == Some(vm) && lacks_replica(state, node, address) && has_reachable_host(state, vm);
    !is_apart && unfit(state, node, address) != Some(Unfit::NotAttached)
}

fn has_leaving_replica(state: &State, node: NodeId, vm: &VmName) -> bool {
    let mut placements = state.instances_of(vm).filter_map(|(_, instance)| instance.placement.as_deref());
    placements.any(|placement| placement.node == node && state.has_open_connections(placement))
}

fn has_reachable_host(state: &State, vm: &VmName) -> bool {
    state.serving_hosts(vm).into_iter().any(|node| state.is_alive(node))
}

/// Returns a problem for each address that is no longer declared, and that its holder has not released.
pub fn leftovers(state: &State) -> impl Iterator<Item = Problem> {
    state.holders().iter().filter(|(address, _)| state.floating_service(**address).is_none()).map(
        |(address, holder)| {
            let host = state.name_of(holder.node);
            let message = format!("{host} may still have the removed floating address {address}");
            let hint = format!("do not reuse the address until {host} has released it or is powered off");
            let problem = Problem::new(ProblemCode::ServiceDegraded, Subject::Host(&host), message, hint);
            Problem { resource: address.to_string(), ..problem }
        },
    )
}

/// Returns the cause and the hint for an address that no host can hold.
fn without_host(state: &State, address: Ipv4Addr) -> (String, String) {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for node in state.nodes().keys().copied() {
        if let Some(reason) = unfit(state, node, address) {
            hosts.entry(reason).or_default().push(node);
        }
    }
    let reasons: Vec<_> =
        hosts.iter().map(|(why, nodes)| format!("{}: {}", state.names_of(nodes), text(*why))).collect();
    let hint = match state.followed_vm(address) {
        Some(followed) if !has_reachable_host(state, followed) => {
            format!("it follows {followed}, which runs on no reachable host; see `blixard explain {followed}`")
        }
        Some(followed) => format!(
            "it follows {followed}; run that VM on hosts that have another address of its subnet, or list it in \
             services.blixard.providerAddresses"
        ),
        None => "it needs a host that is not drained, forwards to the replicas, and has a connected link with another \
                 address of its subnet or lists it in services.blixard.providerAddresses"
            .to_owned(),
    };
    (format!("has no eligible host: {}", reasons.join(" · ")), hint)
}

const fn text(unfit: Unfit) -> &'static str {
    match unfit {
        Unfit::Unreachable => "unreachable",
        Unfit::Draining => "drained",
        Unfit::Unreported => "no report from the network service",
        Unfit::NotAttached => {
            "not a free address of a connected subnet or of its provider, no forwarding to a replica that responds, or no \
             network service"
        }
        Unfit::NoLease => "no lease",
        Unfit::TunnelBroken => "no working tunnel to a ready replica",
        Unfit::NoReplica => "no replica that could serve it",
    }
}

/// Returns a line with the failover mode of each floating address of a VM.
pub fn explained(state: &State, vm: &VmName) -> Vec<String> {
    let Some(service) = state.services().get(vm) else { return Vec::new() };
    let lines = service.floating_addresses().into_iter().map(|address| {
        let Some(holder) = state.holders().get(&address) else {
            return format!("floating address {address} has no host; see `blixard status`");
        };
        let host = state.name_of(holder.node);
        let because = state.manual_floating_reason(address).map(|why| format!(", {}", manual_reason(why)));
        let mode = match holder.lease {
            Some(lease) => format!(
                "automatic failover: if {host} is unreachable for {} s, it releases the address, which moves after {} s",
                lease.terms.lease().as_secs_f64(),
                failover_wait(state, holder.node, lease.terms).as_secs_f64()
            ),
            None => format!(
                "manual failover{}: if {host} is lost, the address moves after `blixard node confirm-dead {host}`",
                because.as_deref().unwrap_or_default()
            ),
        };
        format!("floating address {address} on {host} has {mode}")
    });
    lines.collect()
}
