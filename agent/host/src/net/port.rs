//! The existing taps of a VM, each with what the cluster has assigned to it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_core::types::NetworkName;
use blixard_core::unit::{VmUnit, ips_in};

use super::tap::Taps;
use super::{link, private};
use crate::runner::Runner;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Segment {
    /// A LAN, by its name in the manifest. A routed tap counts as one.
    Lan(String),
    Private(NetworkName),
}

#[derive(Clone, Debug)]
pub struct Port<'a> {
    pub unit: &'a VmUnit,
    pub tap: String,
    pub index: u32,
    pub segment: Segment,
    /// Known only for an interface with addresses from the cluster.
    pub mac: Option<String>,
    pub ips: Vec<IpAddr>,
}

impl Port<'_> {
    /// Returns the interface's MAC address, or else all that the guest has.
    pub fn possible_macs(&self) -> BTreeSet<String> {
        self.mac.clone().map_or_else(|| Runner::of(&self.unit.runner).script().mac_addresses(), |mac| [mac].into())
    }
}

pub fn of(unit: &VmUnit) -> Vec<Port<'_>> {
    let runner = Runner::of(&unit.runner);
    let taps = Taps::from_runner(&runner).unwrap_or_default();
    let assigned = unit.addresses.iter().flat_map(|addresses| &addresses.own);
    let addressed: Vec<_> = runner.addressed_interfaces().into_iter().zip(assigned).collect();
    let mut ports = Vec::new();
    for tap in taps.names() {
        let Some(index) = link::index(tap) else { continue };
        let own = addressed.iter().find(|(interface, _)| interface.tap == *tap);
        ports.push(Port {
            unit,
            tap: tap.clone(),
            index,
            segment: private::network_of(&taps, tap)
                .map_or_else(|| Segment::Lan(taps.lan(tap).to_owned()), Segment::Private),
            mac: own.map(|(interface, _)| interface.mac.clone()),
            ips: own.iter().flat_map(|(_, addresses)| ips_in(addresses)).collect(),
        });
    }
    ports
}
