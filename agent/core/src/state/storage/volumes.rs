//! Tracking of which node holds each instance's volumes.
//!
//! ```text
//!          placed               no longer declared            declared again
//!   none ─────────▶ attached to ──────────────────▶ retained ───────────────▶ placed on that node,
//!                   the instance                    by name                   or waiting for it
//!                        │ a user abandons them        │
//!                        ▼                             ▼
//!              the node sets the directory aside, and the next start creates new volumes
//! ```
//!
//! Volumes are identified by the generation that created them. The node stores that generation in a note beside their
//! directory, so it never mistakes abandoned volumes for current ones. Nodes report their volume directories. Once a
//! directory has been reported, its instance never starts without it.
//!
//! Tracking requires feature level 2. Older volumes are discovered through these reports.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::refusal::Refusal;
use blixard_model::replication::Fate;
use blixard_model::types::{Generation, InstanceId, NodeId};
use blixard_model::unit::Volumes;
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::{MOVE_TO_COPY_SINCE, VOLUMES_SINCE};
use crate::state::{Placement, State};

/// Maximum number of volume directories that a node may report.
pub const MAX_DIRECTORIES: usize = 20_000;

/// An instance's volumes and the node that holds them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeLocation {
    pub node: NodeId,
    pub volumes: Volumes,
}

/// What a command does with the volumes that tie instances to a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum LocalVolumes {
    Keep,
    Abandon,
}

impl LocalVolumes {
    pub fn abandoned_if(is_abandoned: bool) -> Self {
        if is_abandoned { Self::Abandon } else { Self::Keep }
    }
}

impl State {
    /// Returns whether the feature level supports volume tracking.
    pub(in crate::state) fn tracks_volumes(&self) -> bool {
        self.level() >= Some(VOLUMES_SINCE)
    }

    /// Returns the node that holds this instance's volumes, if it has any yet.
    pub fn volumes_on(&self, id: &InstanceId) -> Option<NodeId> {
        let location = self.volume_location(id)?.node;
        self.volume_spec(id).filter(|spec| spec.disk_mib > 0).map(|_| location)
    }

    /// Returns the only node on which this instance can run, because of its volumes or because it is pinned.
    pub fn required_node(&self, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
        let declared = || self.node_named(spec.host.as_ref()?).map(|(node, _)| node);
        self.volumes_on(id).or_else(declared)
    }

    /// Returns the volumes that an instance must start with; `None` if it has none or volumes are not tracked yet.
    pub fn volumes_of(&self, id: &InstanceId) -> Option<Volumes> {
        let instance = self.instances.get(id).filter(|instance| instance.volumes_on().is_some())?;
        self.tracks_volumes().then(|| instance.volumes())
    }

    /// Returns the volume directories that all nodes have reported.
    pub fn directories(&self) -> impl Iterator<Item = (NodeId, &VolumeDirectory)> {
        self.directories.iter().flat_map(|(node, directories)| directories.iter().map(|directory| (*node, directory)))
    }

    /// Returns the volume directories that `node` has reported.
    pub fn directories_on(&self, node: NodeId) -> &[VolumeDirectory] {
        self.directories.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Returns the retained volumes of an instance that is not declared, or is now declared without volumes.
    pub fn retained_volumes(&self, id: &InstanceId) -> Option<VolumeLocation> {
        self.retained_volumes.get(id).copied()
    }

    /// Returns the instances with retained volumes that exist and that no declaration uses, each with their node.
    pub fn undeclared_volumes(&self) -> impl Iterator<Item = (&InstanceId, NodeId)> {
        self.retained_volumes
            .iter()
            .filter(move |(id, location)| location.volumes.exist && self.volumes_on(id).is_none())
            .map(|(id, location)| (id, location.node))
    }

    /// Returns the node with an instance's volumes, whether or not it is declared with any.
    pub(crate) fn node_with_volumes(&self, id: &InstanceId) -> Option<NodeId> {
        self.volume_location(id).map(|location| location.node)
    }

    fn volume_location(&self, id: &InstanceId) -> Option<VolumeLocation> {
        if let Some(instance) = self.instances.get(id) {
            if let Some(node) = instance.volumes_on() {
                return Some(VolumeLocation { node, volumes: instance.volumes() });
            }
            // An instance that is running without volumes gets new ones on its current node, not its retained ones.
            if instance.placement.is_some() && !self.returns_to_root_volume(id) {
                return None;
            }
        }
        self.retained_volumes(id)
    }

    /// Returns the location of an instance's volumes under `placement`, which replaces `before`, and updates the
    /// retained volumes to match.
    pub(in crate::state) fn assign_volumes(
        &mut self,
        id: &InstanceId,
        placement: &Placement,
        before: Option<&Placement>,
    ) -> Option<VolumeLocation> {
        let node = placement.node;
        let has_volumes = placement.request.disk_mib > 0;
        if !self.tracks_volumes() {
            return has_volumes.then_some(VolumeLocation { node, volumes: Volumes::default() });
        }
        let location = self.volume_location(id);
        if has_volumes {
            self.clear_retained_volumes(id);
            // A running instance owns its existing directory, even if it was declared without volumes.
            let since = if before.is_some() { Generation(0) } else { placement.unit.generation };
            return Some(location.unwrap_or(VolumeLocation { node, volumes: Volumes { since, exist: false } }));
        }
        if let Some(location) = location {
            self.set_retained_volumes(id, location);
        }
        None
    }

    /// Retains the volumes of an instance that is being removed.
    pub(in crate::state) fn retain_volumes(&mut self, id: &InstanceId) {
        let own = self.instances.get(id).filter(|instance| instance.volumes_on().is_some());
        if let Some(location) = own.and_then(|_| self.volume_location(id))
            && self.tracks_volumes()
        {
            self.set_retained_volumes(id, location);
        }
    }

    pub(super) fn set_retained_volumes(&mut self, id: &InstanceId, location: VolumeLocation) {
        if self.retained_volumes.insert(id.clone(), location) != Some(location) {
            self.dirty.retained_volumes.insert(id.clone());
        }
    }

    fn clear_retained_volumes(&mut self, id: &InstanceId) {
        if self.retained_volumes.remove(id).is_some() {
            self.dirty.retained_volumes.insert(id.clone());
        }
    }

    /// Abandons an instance's volumes. Their node then sets them aside.
    pub(in crate::state) fn abandon_instance_volumes(&mut self, id: &InstanceId) {
        let location = self.volume_location(id);
        let instance = self.instances.get(id);
        let was_copied =
            instance.is_some_and(|instance| instance.standby().is_some() || instance.incoming_copy().is_some());

        self.clear_retained_volumes(id);
        self.update_instance(id, |extras| {
            extras.volumes_on = None;
            extras.history.volumes = Volumes::default();
            extras.standby = None;
            extras.incoming_copy = None;
            extras.previous_standby = None;
        });
        if !self.tracks_volumes() {
            return;
        }

        if let Some(VolumeLocation { node, volumes }) = location {
            let directory = self.directory_entry(node, id, volumes.since);
            if directory.fate != Fate::Kept {
                // The record is still that of the replaced volumes, because the node has yet to report their successor.
                directory.since = volumes.since;
                directory.fate = Fate::Kept;
            }
            directory.abandoned = true;
        }

        if was_copied {
            self.abandon_superseded(id);
            self.drop_if_removed(id);
        }
    }

    /// Returns the record of an instance's directory on `node` for a change. It is created, with the generation
    /// `since`, if the node has not reported the directory yet.
    pub(super) fn directory_entry(&mut self, node: NodeId, id: &InstanceId, since: Generation) -> &mut VolumeDirectory {
        self.dirty.directories.insert(node);
        let directories = self.directories.entry(node).or_default();
        let name = id.to_string();
        let position = directories.iter().position(|directory| directory.name == name).unwrap_or_else(|| {
            directories.push(VolumeDirectory { name, since, ..VolumeDirectory::default() });
            directories.len() - 1
        });
        &mut directories[position]
    }

    /// Returns whether `node` has volumes that an operator added for an instance whose own volumes are elsewhere.
    pub(in crate::state) fn has_added_copy(&self, id: &InstanceId, node: NodeId) -> bool {
        let name = id.to_string();
        let is_added = |found: &VolumeDirectory| {
            found.name == name && (found.since, found.fate) == (Generation(0), Fate::Kept) && !found.abandoned
        };
        self.level() >= Some(MOVE_TO_COPY_SINCE)
            && self.volumes_on(id).is_some_and(|home| home != node)
            && self.directories_on(node).iter().any(is_added)
    }

    /// Abandons the volumes of an unplaced instance, and ties it to the copy on `node` instead.
    pub(in crate::state) fn replace_volumes_with_copy(&mut self, id: &InstanceId, node: NodeId) {
        self.abandon_instance_volumes(id);
        self.set_retained_volumes(id, VolumeLocation { node, volumes: Volumes { since: Generation(0), exist: true } });
    }

    /// Applies a node's report of its volume directories.
    pub(in crate::state) fn report_volumes(
        &mut self,
        node: NodeId,
        reported: &[VolumeDirectory],
    ) -> Result<Reply, Refusal> {
        self.member(node)?;
        if reported.len() > MAX_DIRECTORIES {
            return Err(Refusal::TooManyVolumeDirectories { max: MAX_DIRECTORIES });
        }

        let before = self.directories.remove(&node).unwrap_or_default();
        let known: BTreeMap<_, _> = before.iter().map(|directory| (&directory.name, directory)).collect();
        let now: Vec<_> = reported.iter().map(|found| with_decisions(found, known.get(&found.name).copied())).collect();

        for directory in &now {
            // An unchanged directory has already been matched to its instance, or abandoned, so it is skipped.
            if !directory.abandoned
                && directory.fate == Fate::Kept
                && known.get(&directory.name) != Some(&directory)
                && let Ok(id) = directory.name.parse()
            {
                self.record_reported_volumes(&id, node, directory);
            }
        }

        // A user has deleted the kept directories that are missing now, so their volumes are no longer retained.
        let reported_names: BTreeSet<_> = now.iter().map(|directory| &directory.name).collect();
        for (name, directory) in known {
            if directory.fate == Fate::Kept
                && !reported_names.contains(name)
                && let Ok(id) = name.parse()
                && self.retained_volumes(&id).is_some_and(|location| location.node == node)
            {
                self.clear_retained_volumes(&id);
            }
        }

        if now != before {
            self.dirty.directories.insert(node);
        }
        if !now.is_empty() {
            self.directories.insert(node, now);
        }
        Ok(Reply::Done)
    }

    /// Records that `node` holds an instance's volumes. Previously unknown volumes are retained for the instance.
    fn record_reported_volumes(&mut self, id: &InstanceId, node: NodeId, found: &VolumeDirectory) {
        let volumes = Volumes { since: found.since, exist: true };
        if let Some(instance) = self.instances.get_mut(id)
            && (instance.volumes_on().is_some() || instance.placement.is_some())
        {
            if instance.volumes_on() == Some(node)
                && instance.volumes().since == volumes.since
                && instance.update_extras(|extras| extras.history.volumes = volumes)
            {
                self.dirty.instances.insert(id.clone());
            }
            return;
        }
        let is_better = match self.retained_volumes(id) {
            None => true,
            Some(location) if location.node == node => location.volumes.since == found.since,
            // If both copies predate tracking, prefer the one written last.
            Some(location) => {
                let other = self.directories_on(location.node).iter().find(|other| other.name == found.name);
                (location.volumes.since, found.since) == (Generation(0), Generation(0))
                    && other.is_some_and(|other| other.written < found.written)
            }
        };
        if is_better {
            self.set_retained_volumes(id, VolumeLocation { node, volumes });
        }
    }

    /// Returns the instances with retained volumes on `node`.
    pub(in crate::state) fn retained_volumes_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.retained_volumes.iter().filter(move |(_, location)| location.node == node).map(|(id, _)| id)
    }

    /// Deletes the directory records of a removed node.
    pub(in crate::state) fn forget_directories(&mut self, node: NodeId) {
        if self.directories.remove(&node).is_some() {
            self.dirty.directories.insert(node);
        }
    }
}

/// Returns a reported directory with what the cluster has decided about it. The decisions in the `known` record of the
/// same name apply only if that is of the same generation.
fn with_decisions(reported: &VolumeDirectory, known: Option<&VolumeDirectory>) -> VolumeDirectory {
    match known {
        Some(known) if known.since == reported.since => {
            VolumeDirectory { abandoned: known.abandoned, fate: known.fate, ..reported.clone() }
        }
        _ => VolumeDirectory { abandoned: false, fate: Fate::Kept, ..reported.clone() },
    }
}

#[cfg(test)]
mod tests;
