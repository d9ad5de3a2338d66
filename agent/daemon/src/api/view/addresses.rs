//! The addresses of instances, and conflicts with reserved addresses.

use std::net::IpAddr;

use blixard_core::state::{Instance, Reservation, ReservedAddresses, State};
use blixard_core::types::InstanceId;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// Returns the addresses that the cluster has assigned to an instance, in the order of its interfaces.
pub fn of(instance: &Instance) -> impl Iterator<Item = IpAddr> {
    instance.addresses().iter().flat_map(|given| &given.ips).copied()
}

/// Returns a problem for each reserved address that a placed instance has.
pub fn conflicts(
    state: &State,
    reserved: &ReservedAddresses<'_>,
    id: &InstanceId,
    instance: &Instance,
) -> Vec<Problem> {
    let given = instance.addresses().iter().filter(|_| instance.placement.is_some());
    let addresses = given.flat_map(|given| given.ips.iter().map(move |ip| (&given.network, ip)));
    let problem = |(network, ip): (&String, &IpAddr)| {
        let owner = match reserved.reason(network, ip)? {
            Reservation::Network => "the address of its network".to_owned(),
            Reservation::Broadcast => "the broadcast address of its network".to_owned(),
            Reservation::Host(node) => format!("also an address of host {}", state.name_of(node)),
        };
        let first = if state.skips_reserved_addresses() { "" } else { "exclude the address from the range, then " };
        Some(Problem::new(
            ProblemCode::AddressConflict,
            Subject::Instance(&id.to_string()),
            format!("{id} has the address {ip}, which is {owner}"),
            format!("{first}run `blixard vm restart {id}` to assign another address"),
        ))
    };
    addresses.filter_map(problem).collect()
}
