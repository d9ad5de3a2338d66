//! The health of an instance: the facts from which the scheduler, the budget, plans and `status` reach their verdicts.

use blixard_model::command::InstancePhase;
use blixard_model::health::Health;
use blixard_model::types::InstanceId;
use blixard_model::unit::CrashLoop;

use crate::state::{Placement, RolloutPhase, State};

impl Placement {
    pub fn health(&self) -> Health {
        match self.phase {
            InstancePhase::Starting if self.keeps_running => Health::Reconfiguring,
            InstancePhase::Starting => Health::Starting,
            InstancePhase::Running => Health::Ready,
            InstancePhase::Unready => Health::Unready,
            // Released agents mark a disk fault only by the presence of a message.
            InstancePhase::Paused if self.message.is_empty() => Health::Paused,
            InstancePhase::Paused => Health::WaitingForDisk,
            InstancePhase::Ended(exit) => Health::Exited(exit),
            InstancePhase::Stopped => Health::Stopped,
        }
    }

    /// Returns whether the guest keeps exiting, even if it is running now.
    pub const fn is_in_crash_loop(&self) -> bool {
        self.consecutive_exits >= CrashLoop::REPORTED_EXITS
    }

    /// Returns why the guest fails a check that is advisory.
    pub fn ignored_check_failure(&self) -> Option<&str> {
        self.finding.as_deref()?.ignored_failure()
    }
}

impl State {
    /// Returns the placement of an instance if its health is current: its host is reachable, and is not stopping it.
    pub fn observed_placement(&self, id: &InstanceId) -> Option<&Placement> {
        self.running_placement(id).filter(|placement| self.is_alive(placement.node))
    }

    /// Returns the health of [`Self::observed_placement`].
    pub fn health(&self, id: &InstanceId) -> Option<Health> {
        self.observed_placement(id).map(Placement::health)
    }

    /// Returns the placement of a replica that a running update has given the declared spec, if its guest has crashed
    /// with that spec recently. A guest that reboots has not crashed, unless it keeps doing so.
    pub fn crashed_in_update(&self, id: &InstanceId) -> Option<&Placement> {
        let placement = self.observed_placement(id).filter(|placement| placement.consecutive_exits > 0)?;
        let instance = &self.instances[id];
        let is_updated = self.rollout(&id.vm)?.phase == RolloutPhase::Progressing
            && instance.replica_phase().has_started()
            && placement.matches_spec(id, &self.vm(&id.vm)?.spec);
        let has_crashed = placement.is_in_crash_loop() || instance.last_exit().is_none_or(|exit| !exit.is_success());
        (is_updated && has_crashed && !placement.is_finished()).then_some(placement)
    }
}
