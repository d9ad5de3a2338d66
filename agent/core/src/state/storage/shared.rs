//! The identity of shared storage. Hosts may have mounted different file systems at one mount point, and a VM must not
//! take another one for a storage on which it is new.

use std::collections::BTreeMap;

use blixard_model::types::{Hash, InstanceId, Need, NodeId};

use crate::state::State;

impl State {
    /// Returns the identity of the storage that VMs have used at each mount point.
    pub fn storage_ids(&self) -> &BTreeMap<String, Hash> {
        const NONE: &BTreeMap<String, Hash> = &BTreeMap::new();
        self.cluster.as_ref().map_or(NONE, |cluster| &cluster.storage_ids)
    }

    /// Returns the mount points at which `node` has another storage, each with the expected identity.
    pub fn foreign_storage(&self, node: NodeId) -> impl Iterator<Item = (&str, Hash)> {
        let mounted = self.node_info(node).map(|info| &info.storage_ids);
        mounted.into_iter().flatten().filter_map(|(path, found)| {
            let expected = self.storage_ids().get(path).filter(|expected| *expected != found)?;
            Some((path.as_str(), *expected))
        })
    }

    /// Records the storage on which an instance is placed, unless its mount point has an identity.
    pub(in crate::state) fn record_storage_of(&mut self, id: &InstanceId) {
        let mounted = || {
            let placement = self.placement(id)?;
            let path = Need::mount_point(&placement.constraints.needs)?;
            let found = self.node_info(placement.node)?.storage_ids.get(path)?;
            (!self.storage_ids().contains_key(path)).then(|| (path.to_owned(), *found))
        };
        if let Some((path, found)) = mounted()
            && let Some(cluster) = &mut self.cluster
        {
            cluster.storage_ids.insert(path, found);
            self.dirty.cluster = true;
        }
    }

    /// Like [`Self::record_storage_of`], for the instances that were placed before `node` registered its identities.
    pub(in crate::state) fn record_storage_of_node(&mut self, node: NodeId) {
        let info = self.node_info(node);
        if info.is_some_and(|info| info.storage_ids.keys().any(|path| !self.storage_ids().contains_key(path))) {
            for id in self.placed_on(node).cloned().collect::<Vec<_>>() {
                self.record_storage_of(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
