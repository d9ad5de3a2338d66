//! Nodes whose disks do not complete writes. [`crate::reconcile::disks`] has the node's side.
//!
//! * Nothing new is placed on such a node, as if it were cordoned. Nothing that runs there is stopped.
//! * Once the disk hangs, the starts that wait for it are *recalled*. That is an ordinary stop, so the instance is placed
//!   again only after the node has confirmed it.
//! * The reply lists these stops, because a server applies no entry that it cannot write.

use blixard_model::command::{DiskReport, InstancePhase, RecalledStart, Reply};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Failover, InstanceId, NodeId, Timestamp};
use blixard_model::unit::Volumes;

use crate::state::{Placement, State, StopReason};

impl State {
    pub(in crate::state) fn report_disk(
        &mut self,
        node: NodeId,
        report: &DiskReport,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let is_stalled = *report != DiskReport::Working;
        if self.member(node)?.is_disk_stalled != is_stalled {
            self.node_mut(node)?.is_disk_stalled = is_stalled;
        }
        let DiskReport::Hanging { launched } = report else { return Ok(Reply::Done) };

        let waiting: Vec<_> = self.placed_on(node).filter(|id| !launched.contains(*id)).cloned().collect();
        Ok(Reply::Recalled(waiting.iter().filter_map(|id| self.recall(id, at)).collect()))
    }

    /// Stops an instance that its node has not launched, if it can start elsewhere. Returns the stop to confirm.
    fn recall(&mut self, id: &InstanceId, at: Timestamp) -> Option<RecalledStart> {
        let placement = self.placement(id).filter(|placement| self.may_recall(id, placement))?;
        let epoch = (placement.unit.failover == Failover::Automatic).then_some(placement.epoch);
        let recalled = RecalledStart { instance: id.clone(), generation: placement.unit.generation, epoch };

        if !placement.stopping {
            if self.instances[id].volumes_on().is_some() {
                self.abandon_instance_volumes(id);
            }
            self.begin_stop(id, StopReason::DiskHanging, at);
        }
        Some(recalled)
    }

    /// Returns whether a placement has yet to run, and neither data nor a pin ties its instance to the node.
    fn may_recall(&self, id: &InstanceId, placement: &Placement) -> bool {
        let follows_a_guest = placement.continues_a_guest() || !placement.replaced_runners.is_empty();
        let has_run = placement.phase != InstancePhase::Starting || placement.consecutive_exits > 0 || follows_a_guest;
        let is_pinned = placement.constraints.host.is_some() || self.runs_everywhere(&id.vm);
        !has_run && !is_pinned && self.migration(id).is_none() && !self.may_have_volumes(id, placement)
    }

    /// Returns false if an instance has no volumes, or if this placement would have been the one to create them.
    fn may_have_volumes(&self, id: &InstanceId, placement: &Placement) -> bool {
        let instance = &self.instances[id];
        if instance.volumes_on().is_none() {
            return false;
        }
        // An operator may have imported volumes for the first start.
        let name = id.to_string();
        let is_found = self.directories_on(placement.node).iter().any(|found| found.name == name && !found.abandoned);
        is_found || instance.volumes() != Volumes { since: placement.unit.generation, exist: false }
    }
}

#[cfg(test)]
mod tests;
