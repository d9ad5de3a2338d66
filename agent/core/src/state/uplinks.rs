//! Which VMs a pulled LAN cable affects. A LAN has the name of its bridge or macvtap link, or is the default one.
//!
//! The invariants are:
//!
//! 1. A lost carrier stops and moves no instance: the host still meets the VM's needs.
//! 2. It keeps an instance off a host only if the instance is free to choose, and another suitable host has its LANs.
//! 3. A host forwards across a pulled cable, its own included, only if it has no other replica.
//! 4. The disruption budget does not rely on a replica that clients are kept from.

use blixard_model::manifest::networks::DEFAULT_LAN;
use blixard_model::types::{InstanceId, Need, NodeId, VmName};

use super::{Placement, State};

impl State {
    /// Returns a LAN that `node` has lost, of a VM with these needs.
    ///
    /// Only the runner shows whether a VM has a tap on the default bridge. That is assumed if the VM has an address from
    /// the cluster there, or names no other network.
    pub(crate) fn unplugged_lan(&self, node: NodeId, needs: &[Need], has_default_address: bool) -> Option<&str> {
        self.node_info(node)?.unplugged_lans().find(|lan| match *lan {
            DEFAULT_LAN => has_default_address || !needs.iter().any(|need| need.is_network() || need.lan().is_some()),
            named => needs.iter().any(|need| need.lan() == Some(named)),
        })
    }

    /// Returns the replicas whose host has lost the LAN of their service, unless no other is placed.
    pub(crate) fn unplugged_replicas(&self, vm: &VmName) -> Vec<&InstanceId> {
        let Some(service) = self.services().get(vm).filter(|service| !self.is_private(service)) else {
            return Vec::new();
        };
        let unplugged = self.instances_of(vm).filter_map(|(id, instance)| {
            let placement = instance.placement.as_deref()?;
            self.is_unplugged(placement.node, placement, service.network.as_deref()).then_some(id)
        });
        let unplugged: Vec<_> = unplugged.collect();
        let placed = self.instances_of(vm).filter(|(_, instance)| instance.placement.is_some()).count();
        if unplugged.len() < placed { unplugged } else { Vec::new() }
    }

    /// Returns whether `node` has lost the LAN of a replica's service. If that names no `network`, any of the VM's counts.
    pub(super) fn is_unplugged(&self, node: NodeId, placement: &Placement, network: Option<&str>) -> bool {
        match network {
            Some(name) => self.node_info(node).is_some_and(|info| info.unplugged_lans().any(|lan| lan == name)),
            None => self.unplugged_lan(node, &placement.constraints.needs, false).is_some(),
        }
    }
}

#[cfg(test)]
mod tests;
