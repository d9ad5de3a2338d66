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

use serde::{Deserialize, Serialize};

use crate::command::{Directory, Reply};
use crate::manifest::VmSpec;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{Instance, Placement, Refusal, State, refuse};
use crate::types::{Generation, InstanceId, Level, NodeId};

/// The feature level from which volumes are tracked.
pub const SINCE: Level = Level(2);

/// Maximum number of volume directories that a node may report.
pub const MAX_DIRECTORIES: usize = 20_000;

/// The volumes of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volumes {
    /// The generation that created the volumes; 0 if they predate tracking.
    pub since: Generation,
    /// Whether the node has reported the volumes. If so, the instance must not start without them.
    pub exist: bool,
}

/// An instance's volumes and the node that holds them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Home {
    pub node: NodeId,
    pub volumes: Volumes,
}

impl State {
    /// Returns whether the feature level supports volume tracking.
    pub fn records_volumes(&self) -> bool {
        self.level() >= Some(SINCE)
    }

    /// Returns the node that holds this instance's volumes, if it has any yet.
    pub fn volumes_on(&self, id: &InstanceId) -> Option<NodeId> {
        let home = self.home(id)?.node;
        self.declared(id).filter(|vm| vm.spec.disk_mib > 0).map(|_| home)
    }

    /// Returns the only node on which this instance can run, because of its volumes or because it is pinned.
    pub fn tied_to(&self, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
        let declared = || self.node_named(spec.host.as_ref()?).map(|(node, _)| node);
        self.volumes_on(id).or_else(declared)
    }

    /// Returns the volumes that an instance must start with; `None` if it has none or volumes are not tracked yet.
    pub fn volumes_of(&self, id: &InstanceId) -> Option<Volumes> {
        let instance = self.instances.get(id).filter(|instance| instance.volumes_on().is_some())?;
        self.records_volumes().then(|| instance.volumes())
    }

    /// Returns the volume directories that all nodes have reported.
    pub fn directories(&self) -> impl Iterator<Item = (NodeId, &Directory)> {
        self.directories.iter().flat_map(|(node, directories)| directories.iter().map(|directory| (*node, directory)))
    }

    /// Returns the volume directories that `node` has reported.
    pub fn directories_on(&self, node: NodeId) -> &[Directory] {
        self.directories.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Returns the retained volumes of an instance that is not declared, or is now declared without volumes.
    pub fn kept(&self, id: &InstanceId) -> Option<Home> {
        self.kept.get(id).copied()
    }

    fn home(&self, id: &InstanceId) -> Option<Home> {
        let instance = self.instances.get(id);
        let own =
            instance.and_then(|instance| Some(Home { node: instance.volumes_on()?, volumes: instance.volumes() }));
        // An instance that is running without volumes gets new ones on its current node.
        let is_placed = instance.is_some_and(|instance| instance.placement.is_some());
        own.or_else(|| self.kept(id).filter(|_| !is_placed))
    }

    /// Returns the location of an instance's volumes under `placement`, which replaces `before`, and updates the
    /// retained volumes to match.
    pub(in crate::state) fn settle_volumes(
        &mut self,
        id: &InstanceId,
        placement: &Placement,
        before: Option<&Placement>,
    ) -> Option<Home> {
        let (node, has_volumes) = (placement.node, placement.request.disk_mib > 0);
        if !self.records_volumes() {
            return has_volumes.then_some(Home { node, volumes: Volumes::default() });
        }
        let home = self.home(id);
        if has_volumes {
            self.forget_kept(id);
            // A running instance owns its existing directory, even if it was declared without volumes.
            let since = if before.is_some() { Generation(0) } else { placement.unit.generation };
            return Some(home.unwrap_or(Home { node, volumes: Volumes { since, exist: false } }));
        }
        if let Some(home) = home {
            self.keep(id, home);
        }
        None
    }

    /// Retains the volumes of an instance that is being removed.
    pub(in crate::state) fn keep_volumes(&mut self, id: &InstanceId) {
        let own = self.instances.get(id).filter(|instance| instance.volumes_on().is_some());
        if let (Some(home), true) = (own.and_then(|_| self.home(id)), self.records_volumes()) {
            self.keep(id, home);
        }
    }

    fn keep(&mut self, id: &InstanceId, home: Home) {
        if self.kept.insert(id.clone(), home) != Some(home) {
            self.dirty.kept.insert(id.clone());
        }
    }

    fn forget_kept(&mut self, id: &InstanceId) {
        if self.kept.remove(id).is_some() {
            self.dirty.kept.insert(id.clone());
        }
    }

    /// Abandons an instance's volumes. Their node then sets them aside.
    pub(in crate::state) fn give_up_volumes(&mut self, id: &InstanceId) {
        let home = self.home(id);
        self.forget_kept(id);
        let given_up = |instance: &mut Instance| {
            instance.change(|rest| (rest.volumes_on, rest.past.volumes) = (None, Volumes::default()))
        };
        if self.instances.get_mut(id).is_some_and(given_up) {
            self.dirty.instances.insert(id.clone());
        }
        if !self.records_volumes() {
            return;
        }
        let (Some(Home { node, volumes }), name) = (home, id.to_string()) else { return };
        let directories = self.directories.entry(node).or_default();
        match directories.iter_mut().find(|directory| directory.name == name) {
            Some(directory) => directory.given_up = true,
            // The node has not reported the volumes yet.
            None => directories.push(Directory { name, since: volumes.since, given_up: true, ..Directory::default() }),
        }
        self.dirty.directories.insert(node);
    }

    /// Applies a node's report of its volume directories.
    pub(in crate::state) fn report_volumes(&mut self, node: NodeId, reported: &[Directory]) -> Result<Reply, Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(not_a_member(node));
        }
        if reported.len() > MAX_DIRECTORIES {
            return refuse(format!("a node reports at most {MAX_DIRECTORIES} directories with volumes"));
        }
        let before = self.directories.remove(&node).unwrap_or_default();
        let known: BTreeMap<_, _> = before.iter().map(|directory| (&directory.name, directory)).collect();
        let given_up = |found: &Directory| {
            known.get(&found.name).is_some_and(|before| before.given_up && before.since == found.since)
        };
        let now: Vec<_> =
            reported.iter().map(|found| Directory { given_up: given_up(found), ..found.clone() }).collect();
        // An unchanged directory has already been matched to its instance, or abandoned.
        let is_news = |found: &&Directory| !found.given_up && known.get(&found.name) != Some(found);
        for directory in now.iter().filter(is_news) {
            if let Ok(id) = directory.name.parse() {
                self.find_volumes(&id, node, directory);
            }
        }
        let names: BTreeSet<_> = now.iter().map(|directory| &directory.name).collect();
        for gone in known.into_keys().filter(|name| !names.contains(name)) {
            // A user has deleted the directory.
            if let Ok(id) = gone.parse()
                && self.kept(&id).is_some_and(|home| home.node == node)
            {
                self.forget_kept(&id);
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
    fn find_volumes(&mut self, id: &InstanceId, node: NodeId, found: &Directory) {
        let volumes = Volumes { since: found.since, exist: true };
        if let Some(instance) = self.instances.get_mut(id)
            && (instance.volumes_on().is_some() || instance.placement.is_some())
        {
            if instance.volumes_on() == Some(node)
                && instance.volumes().since == volumes.since
                && instance.change(|rest| rest.past.volumes = volumes)
            {
                self.dirty.instances.insert(id.clone());
            }
            return;
        }
        let is_better = match self.kept(id) {
            None => true,
            Some(home) if home.node == node => home.volumes.since == found.since,
            // If both copies predate tracking, prefer the one written last.
            Some(home) => {
                let other = self.directories_on(home.node).iter().find(|other| other.name == found.name);
                (home.volumes.since, found.since) == (Generation(0), Generation(0))
                    && other.is_some_and(|other| other.written < found.written)
            }
        };
        if is_better {
            self.keep(id, Home { node, volumes });
        }
    }

    /// Returns the instances with retained volumes on `node`.
    pub(in crate::state) fn kept_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.kept.iter().filter(move |(_, home)| home.node == node).map(|(id, _)| id)
    }

    /// Deletes the directory records of a removed node.
    pub(in crate::state) fn forget_directories(&mut self, node: NodeId) {
        if self.directories.remove(&node).is_some() {
            self.dirty.directories.insert(node);
        }
    }
}

#[cfg(test)]
mod tests;
