//! The addresses and the ready replicas of services, and their problems.

use blixard_core::state::{Rollout, State};
use blixard_model::manifest::PublishedPort;
use blixard_model::service::Backends;
use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

use super::observations::Observations;
use super::{count, floating};

pub fn all(state: &State, seen: &Observations) -> (Vec<proto::Service>, Vec<Problem>) {
    let mut services = Vec::new();
    let mut problems: Vec<_> = floating::leftovers(state).collect();
    for (vm, service) in state.services() {
        let backends = state.backends(vm, service);
        let network = service.network.as_deref().and_then(|name| state.private_networks().get_key_value(name));
        let dns_name = match network {
            Some((name, _)) if service.internal => format!("{vm}.{}", name.domain()),
            _ => String::new(),
        };
        let ready = backends.ready().map(|replica| InstanceId { vm: vm.clone(), replica: replica.number });
        services.push(proto::Service {
            vm: vm.to_string(),
            address: backends.address.map_or_default(|ip| ip.to_string()),
            dns_name,
            ports: service.publish.iter().map(|port| published(state, *port)).collect(),
            ready: ready.filter(|id| !seen.is_interrupted(state, id)).map(|id| id.to_string()).collect(),
            replicas: count(backends.declared),
            keeps_client_address: service.keep_client_address,
            outbound_address: service.outbound_address.map_or_default(|ip| ip.to_string()),
        });

        problems.extend(problem(state, vm, &backends));
        problems.extend(service.floating_addresses().into_iter().filter_map(|ip| floating::problem(state, vm, ip)));
    }
    (services, problems)
}

fn published(state: &State, port: PublishedPort) -> proto::PublishedPort {
    let holder = port.address.and_then(|ip| state.holders().get(&ip));
    proto::PublishedPort {
        address: port.address.map_or_default(|ip| ip.to_string()),
        port: port.port.get().into(),
        last_port: port.last_port.map_or(0, |last| last.get().into()),
        guest_port: port.guest_port.get().into(),
        protocol: port.protocol.to_string(),
        holder: holder.map_or_default(|holder| state.name_of(holder.node)),
    }
}

fn problem(state: &State, vm: &VmName, backends: &Backends) -> Option<Problem> {
    let subject = Subject::Vm(vm.as_str());
    if backends.ready().next().is_none() {
        let degraded = state.degraded_backends(vm, &backends.settings);
        if let Some(replica) = degraded.ready().next() {
            let id = format!("{vm}-{}", replica.number);
            let message =
                format!("the service {vm} has no ready replica, so it uses those that still answer, such as {id}");
            return Some(Problem::new(
                ProblemCode::ServiceDegraded,
                subject,
                message,
                format!("see `blixard logs {id}`"),
            ));
        }

        let message = format!("the service {vm} has no ready replica");
        let hint = match state.desired_replicas(vm) {
            0 => format!("run `blixard vm start {vm}`, or remove the service"),
            _ => format!("see `blixard explain {vm}`"),
        };
        return Some(Problem::new(ProblemCode::ServiceUnavailable, subject, message, hint));
    }
    let address = backends.address?;
    let id = format!("{vm}-{}", backends.ready().find(|replica| !replica.has_address)?.number);
    let is_updating = state.rollout(vm).is_some_and(Rollout::is_changing_replicas);
    let is_served = backends.ready().any(|replica| replica.has_address);
    let code = if is_served { ProblemCode::ServiceDegraded } else { ProblemCode::ServiceUnavailable };
    let message =
        format!("{id} has booted without the address {address} of its service, so other VMs cannot use it there");
    let hint = if is_updating { "wait for its update".to_owned() } else { format!("run `blixard vm restart {id}`") };
    (!(is_updating && is_served)).then(|| Problem::new(code, subject, message, hint))
}
