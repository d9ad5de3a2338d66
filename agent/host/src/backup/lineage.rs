//! Which backups are a cluster's own, if several clusters share a target.
//!
//! A backup names its cluster, unless it is from a release up to feature level 7. A volume that a cluster restores from any
//! other backup gets the id `ORIGIN@CLUSTER`. So its later backups start a lineage that no release takes for the original's.

use std::collections::BTreeSet;

use blixard_model::types::ClusterId;

use super::catalog::{Backup, BackupMetadata, Catalog, CatalogEntry};
use super::operation::Operation;
use crate::volumes::note::{Note, VolumeId};

impl VolumeId {
    /// Returns the id that the volume had in the cluster that created it.
    fn origin(&self) -> &str {
        self.0.rsplit_once('@').filter(|(_, cluster)| cluster.parse::<ClusterId>().is_ok()).map_or(&self.0, |id| id.0)
    }

    /// Returns the id of this volume after a restore into `cluster`. Repeated restores continue one lineage.
    pub(super) fn restored_into(&self, cluster: ClusterId) -> Self {
        if self.is_small_disk() { self.clone() } else { Self(format!("{}@{cluster}", self.origin())) }
    }
}

fn share_origin(one: &BTreeSet<VolumeId>, other: &BTreeSet<VolumeId>) -> bool {
    one.iter().any(|id| other.iter().any(|other| other.origin() == id.origin()))
}

impl BackupMetadata {
    /// Returns the cluster that made the backup, if that is known and is not `own`.
    pub fn other_cluster(&self, own: Option<ClusterId>) -> Option<ClusterId> {
        self.cluster.filter(|cluster| Some(*cluster) != own)
    }
}

impl Catalog {
    /// Leaves out the backups that other clusters have made of volumes which `cluster` backs up itself.
    pub(super) fn without_other_lineages(&self, cluster: Option<ClusterId>) -> Vec<Backup<'_>> {
        let is_own = |backup: &Backup<'_>| backup.metadata.cluster.is_some() && backup.metadata.cluster == cluster;
        let own: BTreeSet<_> = self.backups().filter(is_own).flat_map(|backup| backup.metadata.volume_ids()).collect();
        let is_meant = |backup: &Backup<'_>| {
            let ids = backup.metadata.volume_ids();
            // A host of this cluster may run an earlier release.
            let may_be_own = backup.metadata.cluster.is_none() && !ids.is_disjoint(&own);
            is_own(backup) || may_be_own || !share_origin(&ids, &own)
        };
        self.backups().filter(is_meant).collect()
    }
}

impl Operation<'_> {
    /// Returns whether another cluster is known to have made a backup.
    pub(super) fn is_foreign(&self, entry: &CatalogEntry) -> bool {
        entry.metadata.as_ref().is_ok_and(|metadata| metadata.other_cluster(self.cluster).is_some())
    }

    /// Returns whether this cluster may remove a backup. An earlier release has kept the ids of what it restored, so only
    /// the volumes that it replaced, or the host that made the backup, reveal such a restore.
    pub(super) fn owns(&self, metadata: &BackupMetadata, note: &Note) -> bool {
        match metadata.cluster {
            None => {
                note.backups.replaced.is_empty()
                    && (metadata.node == *self.node || self.guest.is_member(&metadata.node))
            }
            cluster => cluster == self.cluster,
        }
    }

    /// Returns whether a backup is of the volumes in `note`, or of their successors in this cluster.
    pub(super) fn continues(&self, metadata: &BackupMetadata, note: &Note) -> bool {
        match metadata.cluster {
            None => !metadata.volume_ids().is_disjoint(&note.ids()),
            cluster => cluster == self.cluster && share_origin(&metadata.volume_ids(), &note.ids()),
        }
    }

    /// Returns the id that an image of a backup has once it is restored. `known` has the ids that this cluster uses.
    pub(super) fn restored_id(&self, metadata: &BackupMetadata, image: &str, known: &BTreeSet<VolumeId>) -> VolumeId {
        let id = metadata.id_of(image);
        match (self.cluster, metadata.cluster) {
            (Some(own), Some(other)) if other != own => id.restored_into(own),
            (Some(own), None) if !known.contains(&id) => id.restored_into(own),
            _ => id,
        }
    }
}
