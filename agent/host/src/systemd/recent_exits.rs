//! The last exits of instances that the agent has stopped, kept until they have been reported.
//!
//! They are kept in memory, because a stop is reported only after all files of the instance are removed. If the agent
//! restarts in between, the stop is reported without a cause.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_model::types::{Exit, Generation, InstanceId};
use blixard_model::unit::ExitRecord;

use super::SIGKILL;

/// How long an exit is retained while the cluster is unreachable.
const RETENTION: Duration = Duration::from_secs(3600);

#[derive(Default, Debug)]
pub struct RecentExits(Mutex<BTreeMap<InstanceId, (Instant, ExitRecord)>>);

impl RecentExits {
    /// Records an exit that has a cause. An exit without a cause may come from a refused restart.
    pub fn record(&self, instance: &InstanceId, last: ExitRecord) {
        let Some(cause) = last.exit.cause() else { return };
        if cause.is_forced_stop() {
            tracing::warn!(%instance, %cause, "a VM did not shut down cleanly");
        }
        self.insert(instance, last);
    }

    /// Records that the agent is about to kill an instance. The launcher finds no cause for such an exit.
    pub fn record_kill(&self, instance: &InstanceId, generation: Generation) {
        self.insert(instance, ExitRecord { generation, exit: Exit::Killed(SIGKILL) });
    }

    pub fn forget(&self, instance: &InstanceId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(instance);
    }

    fn insert(&self, instance: &InstanceId, last: ExitRecord) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(instance.clone(), (Instant::now(), last));
    }

    pub fn recent(&self) -> BTreeMap<InstanceId, ExitRecord> {
        let mut exits = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        exits.retain(|_, (at, _)| at.elapsed() < RETENTION);
        exits.iter().map(|(instance, (_, last))| (instance.clone(), *last)).collect()
    }
}
