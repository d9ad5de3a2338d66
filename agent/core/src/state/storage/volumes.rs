//! The volumes of instances, and the node that has them.
//!
//! ```text
//!             placed                 no longer declared             declared again
//!   nothing ──────────▶ with its      ──────────────▶ kept, by      ──────────────▶ placed there, or waits for that
//!                       instance                      its name                      node
//!                          │ a person gives them up     │
//!                          ▼                            ▼
//!                 the node sets the directory aside, and the next start makes new volumes
//! ```
//!
//! Volumes are known by the generation with which they began. A node has a note of that beside their directory, so that
//! it never takes volumes that were given up for the ones that an instance has now. Nodes report the directories that
//! they have. Once one is reported, its instance never starts without it.
//!
//! The records come with level 2. What an instance had before is found by these reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::command::{Directory, Reply};
use crate::manifest::VmSpec;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{Instance, Placement, Refusal, State, refuse};
use crate::types::{Generation, InstanceId, Level, NodeId};

/// The level from which volumes are recorded.
pub const SINCE: Level = Level(2);

/// Most directories with volumes that a node may report.
pub const MAX_DIRECTORIES: usize = 20_000;

/// The volumes of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volumes {
    /// The generation with which they began; 0 for those that are older than the records.
    pub since: Generation,
    /// Whether their node has reported them: the instance must not start without them.
    pub exist: bool,
}

/// The node that has the volumes of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Home {
    pub node: NodeId,
    pub volumes: Volumes,
}

impl State {
    /// Whether the cluster's level has room for the records.
    pub fn records_volumes(&self) -> bool {
        self.level() >= Some(SINCE)
    }

    /// The one node on which this instance finds its volumes, if it has any yet.
    pub fn volumes_on(&self, id: &InstanceId) -> Option<NodeId> {
        let home = self.home(id)?.node;
        self.declared(id).filter(|vm| vm.spec.disk_mib > 0).map(|_| home)
    }

    /// The one node on which this instance can run, by its volumes or by its declaration.
    pub fn tied_to(&self, id: &InstanceId, spec: &VmSpec) -> Option<NodeId> {
        let declared = || self.node_named(spec.host.as_ref()?).map(|(node, _)| node);
        self.volumes_on(id).or_else(declared)
    }

    /// The volumes with which an instance is to start on its node; nothing if it has none, or if the cluster doesn't
    /// record them yet.
    pub fn volumes_of(&self, id: &InstanceId) -> Option<Volumes> {
        let instance = self.instances.get(id).filter(|instance| instance.volumes_on().is_some())?;
        self.records_volumes().then(|| instance.volumes())
    }

    /// The directories with volumes that nodes have reported.
    pub fn directories(&self) -> impl Iterator<Item = (NodeId, &Directory)> {
        self.directories.iter().flat_map(|(node, directories)| directories.iter().map(|directory| (*node, directory)))
    }

    /// The directories with volumes that a node has reported.
    pub fn directories_on(&self, node: NodeId) -> &[Directory] {
        self.directories.get(&node).map_or(&[], Vec::as_slice)
    }

    /// The node that keeps the volumes of an instance which isn't declared, or has none now.
    pub fn kept(&self, id: &InstanceId) -> Option<Home> {
        self.kept.get(id).copied()
    }

    fn home(&self, id: &InstanceId) -> Option<Home> {
        let instance = self.instances.get(id);
        let own =
            instance.and_then(|instance| Some(Home { node: instance.volumes_on()?, volumes: instance.volumes() }));
        // An instance that runs without volumes gets its first ones where it is.
        let is_placed = instance.is_some_and(|instance| instance.placement.is_some());
        own.or_else(|| self.kept(id).filter(|_| !is_placed))
    }

    /// The home of an instance's volumes from this placement on. `before` is the placement that it replaces.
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
            // The directory of a running instance is its own, though it was declared without volumes.
            let since = if before.is_some() { Generation(0) } else { placement.unit.generation };
            return Some(home.unwrap_or(Home { node, volumes: Volumes { since, exist: false } }));
        }
        if let Some(home) = home {
            self.keep(id, home);
        }
        None
    }

    /// Remembers the volumes of an instance that is removed.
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

    /// Gives up the volumes of an instance. Their node sets them aside.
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
            // Their node hasn't reported them yet.
            None => directories.push(Directory { name, since: volumes.since, given_up: true, ..Directory::default() }),
        }
        self.dirty.directories.insert(node);
    }

    /// Takes a node's list of the directories that have volumes.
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
        // A directory that was there before has found its instance already, or was given up by it.
        let is_news = |found: &&Directory| !found.given_up && known.get(&found.name) != Some(found);
        for directory in now.iter().filter(is_news) {
            if let Ok(id) = directory.name.parse() {
                self.find_volumes(&id, node, directory);
            }
        }
        let names: BTreeSet<_> = now.iter().map(|directory| &directory.name).collect();
        for gone in known.into_keys().filter(|name| !names.contains(name)) {
            // A person has removed them.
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

    /// Notes that a node has the volumes of an instance. If nothing was known of them, they are kept for it.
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
            // Both are from before the records: the later ones are the ones that were used last.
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

    /// The instances whose volumes a node keeps although they aren't declared.
    pub(in crate::state) fn kept_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.kept.iter().filter(move |(_, home)| home.node == node).map(|(id, _)| id)
    }

    /// Forgets the directories of a node that is gone.
    pub(in crate::state) fn forget_directories(&mut self, node: NodeId) {
        if self.directories.remove(&node).is_some() {
            self.dirty.directories.insert(node);
        }
    }
}

#[cfg(test)]
mod tests;
