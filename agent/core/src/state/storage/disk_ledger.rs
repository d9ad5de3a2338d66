//! An index of the disk space that volume directories take on each node beyond the reservations of their instances.

use std::collections::BTreeMap;

use blixard_model::command::VolumeDirectory;
use blixard_model::types::{InstanceId, NodeId, Resources};

/// An instance's node, and the resources that it reserves there.
type Reservation = Option<(NodeId, Resources)>;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct DiskLedger(BTreeMap<NodeId, NodeDisk>);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[expect(clippy::struct_field_names, reason = "the postfix is the unit")]
struct NodeDisk {
    /// The sizes of the directories that an instance may still use.
    sizes_mib: BTreeMap<InstanceId, u64>,
    /// The size of each instance's largest directory that was set aside.
    set_aside_mib: BTreeMap<InstanceId, u64>,
    /// Wider than the reported sizes, so that their sum cannot overflow.
    unreserved_mib: u128,
}

impl DiskLedger {
    /// Replaces the directories of `node`.
    pub fn set_directories(
        &mut self,
        node: NodeId,
        directories: &[VolumeDirectory],
        reservation: impl Fn(&InstanceId) -> Reservation,
    ) {
        let mut disk = NodeDisk::default();
        for directory in directories.iter().filter(|directory| directory.size_mib > 0) {
            disk.unreserved_mib += u128::from(directory.size_mib);
            if let Ok(id) = directory.name.parse()
                && !directory.abandoned
            {
                disk.sizes_mib.insert(id, directory.size_mib);
            }
            if let Some(id) = directory.set_aside_from() {
                let largest = disk.set_aside_mib.entry(id).or_default();
                *largest = directory.size_mib.max(*largest);
            }
        }
        for (id, size_mib) in &disk.sizes_mib {
            let reserved = reservation(id).filter(|(on, _)| *on == node).map_or(0, |(_, reserved)| reserved.disk_mib);
            disk.unreserved_mib -= u128::from(reserved.min(*size_mib));
        }
        if disk == NodeDisk::default() {
            self.0.remove(&node);
        } else {
            self.0.insert(node, disk);
        }
    }

    /// Records a change of an instance's reservation.
    pub fn move_reservation(&mut self, id: &InstanceId, before: Reservation, after: Reservation) {
        if let Some((disk, covered_mib)) = self.covered(id, before) {
            disk.unreserved_mib += covered_mib;
        }
        if let Some((disk, covered_mib)) = self.covered(id, after) {
            disk.unreserved_mib -= covered_mib;
        }
    }

    /// Returns the disk of a reservation's node, and how much of the instance's directory the reservation covers.
    fn covered(&mut self, id: &InstanceId, reservation: Reservation) -> Option<(&mut NodeDisk, u128)> {
        let (node, reserved) = reservation?;
        let disk = self.0.get_mut(&node)?;
        let covered_mib = reserved.disk_mib.min(*disk.sizes_mib.get(id)?);
        Some((disk, covered_mib.into()))
    }

    pub fn unreserved_mib(&self, node: NodeId) -> u64 {
        self.0.get(&node).map_or(0, |disk| u64::try_from(disk.unreserved_mib).unwrap_or(u64::MAX))
    }

    /// Returns the nodes that have set a directory of `id` aside, each with the size of the largest.
    pub fn set_aside_mib(&self, id: &InstanceId) -> Vec<(NodeId, u64)> {
        self.0.iter().filter_map(|(node, disk)| Some((*node, *disk.set_aside_mib.get(id)?))).collect()
    }

    pub fn size_mib(&self, node: NodeId, id: &InstanceId) -> Option<u64> {
        self.0.get(&node)?.sizes_mib.get(id).copied()
    }
}
