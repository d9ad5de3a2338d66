//! The index of instances that are migrating or waiting to.

use std::collections::BTreeSet;
use std::ops::Bound;

use blixard_model::types::{InstanceId, NodeId, Resources};

use super::{ResourceLedger, set};
use crate::state::{Instance, State};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct MigrationIndex {
    /// The reservations on the targets.
    pub targets: ResourceLedger<InstanceId>,
    /// The sources, which reserve nothing here.
    sources: ResourceLedger<InstanceId>,
    active: BTreeSet<InstanceId>,
}

impl MigrationIndex {
    pub fn set(&mut self, id: &InstanceId, instance: Option<&Instance>) {
        let record = instance.and_then(Instance::migrations);
        let current = record.and_then(|record| record.current.as_ref());
        self.targets.set(id, current.map(|migration| (migration.to, migration.reserved)));
        self.sources.set(id, current.map(|migration| (migration.from, Resources::default())));
        set(&mut self.active, id, current.is_some() || record.is_some_and(|record| record.request.is_some()));
    }

    /// Returns the source and the target of an instance that is migrating.
    pub fn nodes_of(&self, id: &InstanceId) -> impl Iterator<Item = NodeId> + use<> {
        self.sources.node_of(id).into_iter().chain(self.targets.node_of(id))
    }
}

impl State {
    /// Returns the instances that are migrating from or to `node`.
    pub fn migrations_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.index.migrations.sources.on(node).chain(self.index.migrations.targets.on(node))
    }

    /// Returns the instances that are migrating or have a request to, starting after the cursor `after`.
    pub fn migrating_instances(&self, after: Option<&InstanceId>) -> impl Iterator<Item = &InstanceId> {
        self.index.migrations.active.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }
}
