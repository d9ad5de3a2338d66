//! The index of instances with a second copy of their volumes.

use std::collections::BTreeSet;
use std::ops::Bound;

use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyState, Standby};
use blixard_model::types::{InstanceId, Level, NodeId, Resources};

use super::{ResourceLedger, set};
use crate::state::{Instance, State};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Standbys {
    /// The reservations on the standbys.
    pub reserved: ResourceLedger<InstanceId>,
    /// The same on the previous standbys.
    pub previous: ResourceLedger<InstanceId>,
    /// The primaries that have a standby or are installing a copy. They reserve nothing here.
    primaries: ResourceLedger<InstanceId>,
    /// The instances whose standby may need a decision.
    unsettled: BTreeSet<InstanceId>,
}

impl Standbys {
    pub fn set(&mut self, id: &InstanceId, instance: Option<&Instance>, spec: Option<&VmSpec>, must_evacuate: bool) {
        let standby = instance.and_then(Instance::standby);
        let previous = instance.and_then(Instance::previous_standby);
        self.reserved.set(id, standby.map(|standby| (standby.node, standby.reserved)));
        self.previous.set(id, previous.map(|previous| (previous.node, previous.reserved)));

        let primary = instance.and_then(Instance::volumes_on);
        let is_copying = standby.is_some() || instance.and_then(Instance::incoming_copy).is_some();
        let copying_primary = if is_copying { primary } else { None };
        self.primaries.set(id, copying_primary.map(|node| (node, Resources::default())));

        let is_unsettled = primary.is_some()
            && spec.is_some_and(|spec| match standby {
                None => spec.volumes.is_replicated() || must_evacuate,
                Some(standby) => !is_steady(standby, spec),
            });
        set(&mut self.unsettled, id, is_unsettled);
    }

    /// Returns the primary and the standbys of an instance that is being copied.
    pub fn nodes_of(&self, id: &InstanceId) -> impl Iterator<Item = NodeId> + use<> {
        self.primaries.node_of(id).into_iter().chain(self.reserved.node_of(id)).chain(self.previous.node_of(id))
    }
}

fn is_steady(standby: &Standby, spec: &VmSpec) -> bool {
    (standby.copy, standby.handover, standby.mode) == (CopyState::InSync, None, spec.volumes.copy_mode())
        && spec.volumes.is_replicated()
        && standby.reserved == spec.request(Level::NEWEST)
}

impl State {
    /// Returns the instances whose volumes are copied from or to `node`.
    pub fn copies_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        let Standbys { primaries, reserved, previous, .. } = &self.index.standbys;
        primaries.on(node).chain(reserved.on(node)).chain(previous.on(node))
    }

    /// Returns the first instance with a standby after the cursor `after`.
    pub fn next_with_standby(&self, after: Option<&InstanceId>) -> Option<&InstanceId> {
        let rest = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.index.standbys.reserved.holders.range(rest).next().map(|(id, _)| id)
    }

    /// Returns the instances whose standby may need a decision, starting after the cursor `after`.
    pub fn unsettled_standbys(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.standbys.unsettled.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }
}
