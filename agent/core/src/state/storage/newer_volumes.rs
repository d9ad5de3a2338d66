//! The volumes of a recovered or restored cluster, whose state may predate a move or a failover.
//!
//! Each move gives the volumes a later generation, so the generations on the disks decide. Every host reports its
//! directories before it returns, and nothing starts until all have returned. Outside that period, a directory with a later
//! generation proves nothing: it may be from another cluster.

use std::collections::BTreeMap;

use blixard_model::command::VolumeDirectory;
use blixard_model::replication::Fate;
use blixard_model::types::{Generation, InstanceId, NodeId, Timestamp};
use blixard_model::unit::Volumes;

use crate::state::replay::levels::NEWER_VOLUMES_SINCE;
use crate::state::{Absence, CopyEvent, State, StopReason, VolumeLocation};

impl State {
    /// Returns the instances for which a host that has rejoined has newer volumes than the recorded ones.
    fn newer_volumes(&self) -> BTreeMap<InstanceId, VolumeLocation> {
        if self.absent().is_empty() {
            return BTreeMap::new();
        }
        self.newest_of(self.directories().filter(|(node, _)| self.absent().get(node) != Some(&Absence::Away)))
    }

    /// Returns whether `node` may be confirmed dead although it has not rejoined. Its removal would drop the standbys from
    /// which its instances can continue.
    pub(in crate::state) fn may_confirm_absent_as_dead(&self, node: NodeId) -> bool {
        self.level() >= Some(NEWER_VOLUMES_SINCE) && self.is_absent_primary(node)
    }

    /// Returns whether `node` may rejoin although the cluster no longer waits for it.
    pub(in crate::state) fn may_rejoin_after_death(&self, node: NodeId) -> bool {
        self.level() >= Some(NEWER_VOLUMES_SINCE) && self.is_confirmed_dead(node) && self.nodes[&node].raft.is_none()
    }

    fn is_absent_primary(&self, node: NodeId) -> bool {
        let is_primary = |id: &InstanceId| self.standby(id).is_some_and(|standby| standby.node != node);
        self.absent().get(&node) == Some(&Absence::Away) && self.copies_on(node).any(is_primary)
    }

    /// Switches instances to any newer volumes among the directories `found` on the first node of a new epoch.
    ///
    /// That node is never absent, so its report could come too late. Only the caller of [`Self::begin_epoch`] may call this.
    pub fn adopt_initial_volumes(&mut self, node: NodeId, found: &[VolumeDirectory], at: Timestamp) {
        let known = self.directories_on(node);
        let is_marked = |found: &VolumeDirectory| {
            known.iter().any(|known| (&known.name, known.since) == (&found.name, found.since) && !is_kept(known))
        };
        let unmarked = found.iter().filter(|found| !is_marked(found));
        for (id, location) in self.newest_of(unmarked.map(|found| (node, found))) {
            self.adopt_volumes(&id, location, at);
        }
        self.commit_without_entry(at);
    }

    pub(in crate::state) fn adopt_newer_volumes(&mut self, at: Timestamp) {
        if self.level() >= Some(NEWER_VOLUMES_SINCE) {
            for (id, location) in self.newer_volumes() {
                self.adopt_volumes(&id, location, at);
            }
        }
    }

    /// Returns the newest of each instance's `directories`, if it is newer than the recorded volumes.
    fn newest_of<'a>(
        &self,
        directories: impl Iterator<Item = (NodeId, &'a VolumeDirectory)>,
    ) -> BTreeMap<InstanceId, VolumeLocation> {
        let mut newest = BTreeMap::<InstanceId, VolumeLocation>::new();
        for (node, directory) in directories.filter(|(_, directory)| is_kept(directory)) {
            let Ok(id) = directory.name.parse::<InstanceId>() else { continue };
            let is_placed = self.instances.get(&id).is_some_and(|instance| instance.placement.is_some());
            let since = match newest.get(&id).copied().or_else(|| self.recorded_volumes(&id)) {
                Some(known) => known.volumes.since,
                None if is_placed => continue,
                None => Generation(0),
            };
            if directory.since > since {
                newest.insert(id, VolumeLocation { node, volumes: Volumes { since: directory.since, exist: true } });
            }
        }
        newest
    }

    fn recorded_volumes(&self, id: &InstanceId) -> Option<VolumeLocation> {
        let instance = self.instances.get(id);
        let own = instance.and_then(|own| Some(VolumeLocation { node: own.volumes_on()?, volumes: own.volumes() }));
        own.or_else(|| self.retained_volumes(id))
    }

    /// Makes the volumes at `location` those of an instance. Its previous ones on another node are set aside.
    fn adopt_volumes(&mut self, id: &InstanceId, location: VolumeLocation, at: Timestamp) {
        let previous = self.recorded_volumes(id).map(|previous| previous.node);
        match self.instances.get_mut(id).filter(|instance| instance.volumes_on() == Some(location.node)) {
            Some(instance) => {
                instance.update_extras(|extras| {
                    extras.history.volumes = location.volumes;
                    extras.incoming_copy = None;
                });
                self.dirty.instances.insert(id.clone());
            }
            None if previous.is_some_and(|previous| previous != location.node) => {
                self.abandon_instance_volumes(id);
                self.set_retained_volumes(id, location);
                self.begin_stop(id, StopReason::Moved { to: self.nodes[&location.node].name.clone() }, at);
            }
            None => self.set_retained_volumes(id, location),
        }
        if previous.is_some() && self.level() >= Some(NEWER_VOLUMES_SINCE) {
            self.record_copy_event(id, location.node, CopyEvent::NewerVolumes);
        }
    }
}

fn is_kept(directory: &VolumeDirectory) -> bool {
    directory.fate == Fate::Kept && !directory.abandoned
}

#[cfg(test)]
mod tests;
