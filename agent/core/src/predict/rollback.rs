//! Whether switching one host back to an earlier manifest may roll the cluster back.
//!
//! A host is often rolled back for a reason of its own. If that reverted a database on another host, the old system
//! would start on newer data. The offering agent therefore asks first, and offers a manifest that must wait as it would
//! at boot, which leaves it pending.

use std::collections::BTreeSet;

use blixard_model::manifest::AdoptionPolicy;
use blixard_model::types::{Hash, NodeId, VmName};

use crate::state::State;

/// The return from the current manifest to an earlier one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rollback {
    /// The VMs with data that it would change or remove.
    pub vms_with_data: Vec<VmName>,
    /// The number of hosts that have offered the earlier manifest since it was replaced.
    pub declaring_hosts: usize,
    pub hosts: usize,
    adopt: AdoptionPolicy,
}

impl Rollback {
    /// Returns the rollback that `node` asks for by declaring the manifest `hash`, or `None` if that manifest is new
    /// or current.
    pub fn of(state: &State, node: NodeId, hash: Hash) -> Option<Self> {
        if !state.is_earlier_manifest(hash) {
            return None;
        }
        let declaring: BTreeSet<_> = state.hosts_offering(hash).chain([node]).collect();
        Some(Self {
            vms_with_data: state.changed_vms_with_data(hash),
            declaring_hosts: declaring.len(),
            hosts: state.nodes().len(),
            adopt: state.settings().adopt,
        })
    }

    /// Returns whether the manifest must stay pending until more hosts declare it.
    pub fn waits(&self) -> bool {
        let needs_majority = !self.vms_with_data.is_empty() || self.adopt == AdoptionPolicy::MostHosts;
        needs_majority && 2 * self.declaring_hosts <= self.hosts
    }
}

#[cfg(test)]
mod tests;
