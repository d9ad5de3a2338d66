//! The downtime that an operator has accepted for a drain or a rolling reboot.
//!
//! The plan of such an operation names the VMs that will be down because no other host can run them. The cluster may
//! change after the plan was shown, so the scheduler leaves only those VMs down; see `schedule::maintenance::drains`.

use blixard_model::command::{Downtime, Reply};
use blixard_model::types::{NodeId, VmName};

use crate::state::State;
use crate::state::replay::levels::ACCEPTED_DOWNTIME_SINCE;

impl State {
    /// Returns whether the drain of `node` may stop instances of `vm` that no other node can run.
    pub fn accepts_downtime(&self, node: NodeId, vm: &VmName) -> bool {
        let reboots = self.rolling_reboot.as_ref().filter(|reboots| reboots.current == Some(node));
        self.level() < Some(ACCEPTED_DOWNTIME_SINCE)
            || self.nodes.get(&node).is_some_and(|member| member.accepted_downtime.includes(vm))
            || reboots.is_some_and(|reboots| reboots.accepted_downtime.includes(vm))
    }

    /// Returns the accepted downtime of the drain of `node`, or of the rolling reboot.
    pub fn accepted_downtime(&self, node: Option<NodeId>) -> &Downtime {
        let accepted = match node {
            Some(node) => self.nodes.get(&node).map(|member| &member.accepted_downtime),
            None => self.rolling_reboot.as_ref().map(|reboots| &reboots.accepted_downtime),
        };
        accepted.unwrap_or(&Downtime::None)
    }

    /// Records the accepted downtime of the drain of `node`, or of the rolling reboot. It replaces that of an earlier
    /// plan. If the operation has ended meanwhile, nothing is recorded.
    pub(in crate::state) fn accept_downtime(&mut self, node: Option<NodeId>, downtime: &Downtime) -> Reply {
        let Some(node) = node else {
            if let Some(reboots) = &mut self.rolling_reboot {
                reboots.accepted_downtime.clone_from(downtime);
                self.dirty.rolling_reboot = true;
            }
            return Reply::Done;
        };

        if self.is_evacuating(node)
            && let Some(member) = self.nodes.get_mut(&node)
            && member.accepted_downtime != Downtime::All
        {
            member.accepted_downtime.clone_from(downtime);
            self.dirty.nodes.insert(node);
        }
        Reply::Done
    }
}
