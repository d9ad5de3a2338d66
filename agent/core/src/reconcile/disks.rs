//! When a node probes its disks, and what it tells the cluster about one that does not complete its writes.

use std::time::Duration;

use blixard_model::command::{Command, DISK_REPORTS_SINCE, HANG_TIMEOUT, InstancePhase, RecalledStart};
use blixard_model::types::{NodeEpoch, NodeId};

use super::reports::phase_report;
use crate::state::State;

/// A disk has stalled once a sync of the Raft log has taken this long. The leader then stops counting the server.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The worst condition of a node's disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskHealth {
    Working,
    Stalled,
    Hanging,
}

/// What a node has observed of its disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskReadings {
    /// The age of the sync of the Raft log that is in progress.
    pub pending_sync: Duration,
    pub is_leader: bool,
    /// Whether the probe of the VMs' directories hangs.
    pub is_probe_hanging: bool,
}

impl DiskReadings {
    pub fn health(self) -> DiskHealth {
        if self.is_probe_hanging || self.pending_sync >= HANG_TIMEOUT {
            return DiskHealth::Hanging;
        }
        // A stalled leader places nothing anyway. If its disk is always that slow, each report would precede the
        // placements that its last recovery has allowed, and nothing would ever start on it.
        if self.pending_sync >= STALL_TIMEOUT && !self.is_leader { DiskHealth::Stalled } else { DiskHealth::Working }
    }
}

/// Returns whether a node must report its `health`. `accepted` is its last report, unless the outcome is unknown.
///
/// The state shows a recovery, but not a stall, because a stalled server applies no entries.
#[must_use]
pub fn should_report(node: NodeId, state: &State, health: DiskHealth, accepted: Option<DiskHealth>) -> bool {
    let is_recorded = state.nodes().get(&node).is_some_and(|member| member.is_disk_stalled);
    let is_news = accepted != Some(health) || (health == DiskHealth::Working && is_recorded);
    is_news && state.level() >= Some(DISK_REPORTS_SINCE)
}

/// Returns whether something on a node depends on the disk of its VMs' directories now.
#[must_use]
pub fn has_volumes(node: NodeId, state: &State) -> bool {
    // Placements count too, because a new VM's disk may fail before its volumes are reported.
    let mut placements = state.placed_on(node).filter_map(|id| state.placement(id));
    placements.any(|placement| placement.request.disk_mib > 0)
        || state.copies_on(node).next().is_some()
        || !state.directories_on(node).is_empty()
}

/// Returns whether an instance is starting on a node, and so may be waiting for its disk.
#[must_use]
pub fn has_starts(node: NodeId, state: &State) -> bool {
    state.placed_on(node).filter_map(|id| state.placement(id)).any(|placed| placed.phase == InstancePhase::Starting)
}

/// Returns whether a host whose fence is `armed` with this epoch may confirm a recall. Any other may be a disk clone.
#[must_use]
pub fn may_confirm(recalled: &RecalledStart, armed: Option<NodeEpoch>) -> bool {
    recalled.epoch.is_none() || recalled.epoch == armed
}

/// Returns the report that ends the placements whose hypervisors a node has not launched, and never will.
#[must_use]
pub fn confirm_recalls(node: NodeId, revoked: Vec<RecalledStart>) -> Option<Command> {
    let vms: Vec<_> = revoked
        .into_iter()
        .map(|start| phase_report(start.instance, start.generation, InstancePhase::Stopped))
        .collect();
    (!vms.is_empty()).then_some(Command::Report { node, vms, tasks: Vec::new() })
}

#[cfg(test)]
mod tests {
    use blixard_model::command::DiskReport;

    use super::DiskHealth::{Hanging, Stalled, Working};
    use super::*;
    use crate::state::tests::Fixture;

    #[test]
    fn a_slow_sync_is_no_stall_and_a_stall_is_no_hang() {
        for (is_leader, expected) in
            [(false, [Working, Stalled, Stalled, Hanging]), (true, [Working, Working, Working, Hanging])]
        {
            let health = [3, 4, 29, 30].map(|seconds| {
                DiskReadings { pending_sync: Duration::from_secs(seconds), is_leader, is_probe_hanging: false }.health()
            });
            assert_eq!(health, expected);
        }
    }

    #[test]
    fn a_change_is_reported_once_and_a_recovery_until_it_is_recorded() {
        let node = NodeId(1);
        let mut fixture = Fixture::of_nodes(1);
        let is_due = |fixture: &Fixture, health, accepted| should_report(node, &fixture.state, health, accepted);
        assert!(!is_due(&fixture, Working, Some(Working)) && !is_due(&fixture, Stalled, Some(Stalled)));
        assert!(is_due(&fixture, Hanging, Some(Stalled)) && is_due(&fixture, Working, None));

        fixture.propose(Command::ReportDisk { node, report: DiskReport::Stalled });
        assert!(is_due(&fixture, Working, Some(Working)), "an earlier agent has reported the stall");
    }
}
