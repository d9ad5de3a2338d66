//! The addresses of instances, and conflicts with reserved addresses.

use std::net::IpAddr;

use blixard_core::state::{Instance, Reservation, ReservedAddresses, State};
use blixard_model::types::InstanceId;
use blixard_proto::api::{Attachment, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

/// Returns the addresses that the cluster has assigned to an instance, in the order of its interfaces.
pub fn of(instance: &Instance) -> impl Iterator<Item = IpAddr> {
    instance.addresses().iter().flat_map(|given| &given.ips).copied()
}

pub fn networks(state: &State, id: &InstanceId, instance: &Instance) -> Vec<Attachment> {
    let attachments = instance.addresses().iter().map(|given| {
        let private = state.private_networks().get_key_value(given.network.as_str());
        Attachment {
            network: given.network.clone(),
            addresses: given.ips.iter().map(ToString::to_string).collect(),
            dns_name: private.map_or_default(|(name, _)| format!("{id}.{}", name.domain())),
        }
    });
    attachments.collect()
}

/// Returns a problem if a guest runs with an address from the former subnet of a private network.
pub fn outdated(state: &State, id: &InstanceId, instance: &Instance) -> Option<Problem> {
    let given =
        instance.addresses().iter().find(|given| instance.placement.is_some() && state.is_outside_subnet(given))?;
    Some(Problem::new(
        ProblemCode::InstanceDisconnected,
        Subject::Instance(&id.to_string()),
        format!("{id} is disconnected from the private network {}, whose subnet has changed", given.network),
        format!("run `blixard vm restart {id}` to assign a new address"),
    ))
}

/// Returns a problem for each reserved address that a placed instance has.
pub fn conflicts(
    state: &State,
    reserved: &ReservedAddresses<'_>,
    id: &InstanceId,
    instance: &Instance,
) -> Vec<Problem> {
    if instance.placement.is_none() {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for given in instance.addresses() {
        for ip in &given.ips {
            let owner = match reserved.reason(&given.network, ip) {
                None => continue,
                Some(Reservation::Network) => "the address of its network".to_owned(),
                Some(Reservation::Broadcast) => "the broadcast address of its network".to_owned(),
                Some(Reservation::Host(node)) => format!("also an address of host {}", state.name_of(node)),
            };
            problems.push(Problem::new(
                ProblemCode::AddressConflict,
                Subject::Instance(&id.to_string()),
                format!("{id} has the address {ip}, which is {owner}"),
                format!("run `blixard vm restart {id}` to assign another address"),
            ));
        }
    }
    problems
}
