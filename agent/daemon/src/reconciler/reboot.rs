//! Decides when a drained host asks systemd for the reboot that the cluster has ordered.

use std::time::{Duration, Instant};

use blixard_core::reconcile::should_reboot;
use blixard_core::state::State;
use blixard_model::types::NodeId;
use blixard_model::unit::Observed;

use crate::volume_jobs::JobDir;

/// How long a reboot waits for backups. Those of instances that have left need seconds to pass to their new hosts.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two requests. systemd may refuse one, or a provider's route may still be awaited.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What the cluster wants of this host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RebootOrder {
    None,
    /// Only a lagging server is in the way. Nothing notifies of its recovery.
    AfterRecovery,
    Now,
}

impl RebootOrder {
    pub fn of(node: NodeId, state: &State, lagging: &[NodeId], observed: &Observed) -> Self {
        if should_reboot(node, state, lagging, observed) {
            Self::Now
        } else if should_reboot(node, state, &[], observed) {
            Self::AfterRecovery
        } else {
            Self::None
        }
    }
}

pub struct Reboot {
    jobs: JobDir,
    order: RebootOrder,
    ordered_at: Option<Instant>,
    requested_at: Option<Instant>,
}

impl Reboot {
    pub const fn new(jobs: JobDir) -> Self {
        Self { jobs, order: RebootOrder::None, ordered_at: None, requested_at: None }
    }

    /// Returns whether to request the reboot now, and assumes that the caller does.
    pub(super) fn is_due(&mut self, order: RebootOrder, now: Instant) -> bool {
        self.order = order;
        self.ordered_at = (order == RebootOrder::Now).then(|| self.ordered_at.unwrap_or(now));
        let Some(ordered_at) = self.ordered_at else { return false };
        let awaits_backups = now < ordered_at + HANDOVER_TIMEOUT
            && self.jobs.all().iter().any(|observed| observed.unfinished_backup().is_some());
        let is_due = !awaits_backups && self.requested_at.is_none_or(|at| now >= at + RETRY_INTERVAL);
        if is_due {
            self.requested_at = Some(now);
        }
        is_due
    }

    /// Returns when to decide again, while there is an order.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        (self.order != RebootOrder::None).then(|| now + POLL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use blixard_host::run_dir::RunDir;
    use blixard_proto::api::VolumeJobSpec;
    use blixard_proto::state::{JobState, VolumeOperation};

    use super::*;
    use crate::volume_jobs::{JobId, JobRecord};

    #[test]
    fn a_reboot_waits_for_backups_until_they_end_or_its_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        let id = JobId::random();
        let set_backup = |state| {
            let spec =
                VolumeJobSpec { target: "directory".into(), ..VolumeJobSpec::new(VolumeOperation::Backup, &"db-0") };
            jobs.lock(&id).unwrap().write(&JobRecord::new("alpha", &id, spec, state)).unwrap();
        };
        let now = Instant::now();
        let [mut handed_over, mut stuck] = [(); 2].map(|()| Reboot::new(jobs.clone()));
        set_backup(JobState::Queued);
        assert!(!handed_over.is_due(RebootOrder::Now, now) && handed_over.next_deadline(now).is_some());
        assert_eq!([now, now + HANDOVER_TIMEOUT].map(|at| stuck.is_due(RebootOrder::Now, at)), [false, true]);
        set_backup(JobState::Cancelled);
        let orders = [RebootOrder::None, RebootOrder::Now, RebootOrder::Now];
        assert_eq!(orders.map(|order| handed_over.is_due(order, now)), [false, true, false]);
        assert!(handed_over.next_deadline(now).is_some() && handed_over.is_due(RebootOrder::Now, now + RETRY_INTERVAL));
        assert!(!handed_over.is_due(RebootOrder::None, now) && handed_over.next_deadline(now).is_none());
        assert!(!handed_over.is_due(RebootOrder::AfterRecovery, now) && handed_over.next_deadline(now).is_some());
    }
}
