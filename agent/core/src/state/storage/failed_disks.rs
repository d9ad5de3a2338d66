//! What a node asks of the cluster when the disk with an instance's volumes, or with their copy, returns errors.

use blixard_model::command::Command;
use blixard_model::replication::{CopyReport, VolumeHandover};
use blixard_model::types::{Failover, InstanceId, NodeId};

use crate::state::State;

impl State {
    /// Returns the command that stops relying on the failed disk of `node` for an instance, if one is due.
    ///
    /// A primary restarts an automatic instance on its standby, which takes no write to the disk. That replaces a live
    /// migration, for which the hypervisor would have to flush the disk. A standby reports that its copy is out of sync.
    pub fn leave_failed_disk(&self, node: NodeId, id: &InstanceId) -> Option<Command> {
        let standby = self.failover_standby(id).filter(|standby| standby.copy.is_current())?;
        let instance = id.clone();
        if standby.node == node {
            // The last copy stays current, because the disk may recover.
            let is_spare = self.has_reachable_primary(id) && standby.handover != Some(VolumeHandover::OlderCopy);
            let report = CopyReport::Invalidate;
            return is_spare.then_some(Command::ReportCopy { node, instance, attempt: standby.attempt, report });
        }
        let placement = self.running_placement(id)?;
        let is_restarting = standby.handover.is_some() && !self.is_migrating(id);
        let fails_over = placement.node == node && placement.unit.failover == Failover::Automatic;
        (fails_over && !is_restarting && self.check_schedulable(standby.node).is_ok()).then_some(Command::MoveVolumes {
            instance,
            to: standby.node,
            force: true,
            bandwidth_mib: None,
        })
    }
}

#[cfg(test)]
mod tests;
