//! How often an instance was suspended or killed because its host lost its lease.
//!
//! A host reports its suspensions once it has a quorum again. Kills need no report, because they end the node's epoch.
//! The cluster cannot tell them from a failure of the host, which therefore counts too.

use blixard_model::command::{InstancePhase, Reply};
use blixard_model::fence::{Suspension, SuspensionOutcome};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Failover, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::SUSPENSION_SINCE;
use crate::state::{Instance, InstanceEvent, State};

/// Interruptions count as consecutive if less than this time lies between them.
const RECOVERY_MS: u64 = 10 * 60 * 1000;
/// The number of consecutive interruptions from which `status` reports them.
const REPORTED_INTERRUPTIONS: u32 = 5;

/// The interruptions of an instance by fencing, on any host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FencingRecord {
    pub suspensions: u32,
    pub kills: u32,
    /// The number of consecutive interruptions. A suspension that ends in a kill counts once.
    consecutive: u32,
    last_at: Timestamp,
}

impl FencingRecord {
    /// Returns the number of consecutive interruptions, if there are so many that an operator should act.
    #[must_use]
    pub fn repeated_interruptions(self, now: Timestamp) -> Option<u32> {
        (self.is_recent(now) && self.consecutive >= REPORTED_INTERRUPTIONS).then_some(self.consecutive)
    }

    fn is_recent(self, now: Timestamp) -> bool {
        now.0.abs_diff(self.last_at.0) < RECOVERY_MS
    }

    fn interrupt(&mut self, at: Timestamp) {
        self.consecutive = if self.is_recent(at) { self.consecutive.saturating_add(1) } else { 1 };
        self.last_at = at;
    }

    fn kill(&mut self, at: Timestamp) {
        self.kills = self.kills.saturating_add(1);
        self.interrupt(at);
    }
}

impl Instance {
    pub fn fencing(&self) -> FencingRecord {
        self.extras.as_ref().map_or_default(|extras| extras.fencing)
    }
}

impl State {
    /// Counts a kill, and the restart that follows, for each automatic instance that ran in the epoch that is ending.
    pub(in crate::state) fn count_fenced_instances(&mut self, node: NodeId, at: Timestamp) {
        if self.level() < Some(SUSPENSION_SINCE) {
            return;
        }
        for id in self.placed_on(node).cloned().collect::<Vec<_>>() {
            let Some(placement) = self.instances.get_mut(&id).and_then(|instance| instance.placement.as_mut()) else {
                continue;
            };
            let was_started = !placement.is_held && !matches!(placement.phase, InstancePhase::Ended(_));
            if placement.unit.failover == Failover::Automatic && was_started {
                placement.restarts = placement.restarts.saturating_add(u32::from(!placement.stopping));
                self.update_instance(&id, |extras| extras.fencing.kill(at));
            }
        }
    }

    /// Records a suspension that has ended. A repeated report changes nothing.
    pub(in crate::state) fn report_suspension(
        &mut self,
        node: NodeId,
        suspension: &Suspension,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(outcome) = suspension.outcome else { return Ok(Reply::Done) };
        if self.node_mut(node)?.last_suspension.replace(suspension.id) == Some(suspension.id) {
            return Ok(Reply::Done);
        }

        // Any other outcome ends the epoch, which counts the kills.
        let has_resumed = outcome == SuspensionOutcome::Resumed;
        let seconds = suspension.duration().as_millis().div_ceil(1000).try_into().unwrap_or(u32::MAX);

        for id in &suspension.instances.frozen {
            let placement = self.placement(id);
            if has_resumed && placement.is_some_and(|placement| placement.node != node) {
                // The instance is placed elsewhere, so this was only the second hypervisor of a live migration.
                continue;
            }
            self.record_instance_event(id, node, InstanceEvent::Suspended { seconds, outcome });
            self.update_instance(id, |extras| {
                extras.fencing.suspensions = extras.fencing.suspensions.saturating_add(1);
                if has_resumed {
                    extras.fencing.interrupt(at);
                }
            });
        }

        for id in &suspension.instances.killed {
            self.record_instance_event(id, node, InstanceEvent::NotSuspended);
            if has_resumed {
                self.update_instance(id, |extras| extras.fencing.kill(at));
            }
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
