//! The parts of volume jobs that concern a standby's copy.

use blixard_host::backup::error::OperationError;
use blixard_host::relay::{self, Comparison};
use blixard_host::volumes::progress::{Cancelled, Step};
use blixard_proto::api as proto;
use blixard_proto::state::{LeaseState, StandbyPurpose, SyncState};
use blixard_sys::amounts::size;

use super::{Job, JobError, Outcome};
use crate::invalidate_copy;

impl Job {
    pub(super) fn verify_standby(&self) -> Result<Outcome, JobError> {
        let standby = self.cluster.instance(&self.instance)?.and_then(|shown| shown.standby);
        let standby = standby.ok_or(JobError::NoStandby)?;
        if standby.state() != Some(SyncState::InSync) {
            return Err(JobError::OutOfSync { host: standby.host });
        }
        let on_progress = |relay::Progress { remaining_bytes, total_bytes }| {
            if self.progress.report().step != Step::Verifying {
                self.progress.begin(Step::Verifying, total_bytes);
            }
            let done_bytes = total_bytes.saturating_sub(remaining_bytes);
            self.progress.advance(done_bytes.saturating_sub(self.progress.report().done_bytes)).is_ok()
        };
        let compared = relay::verify(&self.run_dir, &self.instance, on_progress).map_err(JobError::Relay)?;
        let Comparison { total_bytes, differing_bytes, differing_images, busy_bytes } =
            compared.ok_or(OperationError::from(Cancelled))?;
        if differing_bytes > 0 {
            let images = Vec::from_iter(differing_images).join(", ");
            return Err(JobError::CopyDiffers { host: standby.host, images, differing_bytes });
        }
        let compared = size(total_bytes.saturating_sub(busy_bytes));
        let busy = format!("{busy_bytes} bytes were not compared, because the guest kept writing them");
        Ok(Outcome {
            message: format!("{}: the copy on {} matches in {compared}", self.instance, standby.host),
            warnings: (busy_bytes > 0).then_some(busy).into_iter().collect(),
            backups: Vec::new(),
        })
    }

    /// Fails if the instance is switching to a copy, which would replace any new volumes.
    pub(super) fn ensure_not_moving(&self) -> Result<(), JobError> {
        let Some(shown) = self.cluster.instance(&self.instance)? else { return Ok(()) };
        let is_moving = shown.standby.as_ref().is_some_and(|standby| standby.purpose() == Some(StandbyPurpose::Move));
        let is_leaving = is_moving && shown.volumes_host == self.config.name().as_str();
        let is_arriving = shown.installing_copy && !is_stranded(&shown, &self.cluster.status()?.nodes);
        if is_leaving || is_arriving { Err(JobError::Moving(self.instance.clone())) } else { Ok(()) }
    }

    /// Replaces the volumes of a stopped instance with the staged ones, and invalidates their copy. Returns `false` if
    /// the agent has already replaced them for a start.
    pub(super) fn replace_stopped(&self) -> Result<bool, JobError> {
        let is_replaced = self.operation().replace_stopped(&self.run_dir)?.is_some();
        if is_replaced {
            invalidate_copy(&self.config, &self.instance)?;
        }
        Ok(is_replaced)
    }

    /// Fails if the instance has switched to a copy of the previous volumes before that was invalidated.
    pub(super) fn ensure_not_moved(&self) -> Result<(), JobError> {
        let home = self.cluster.instance(&self.instance)?.map(|shown| shown.volumes_host);
        let other = home.filter(|node| !node.is_empty() && node != self.config.name().as_str());
        other.map_or(Ok(()), |node| Err(JobError::Moved { instance: self.instance.clone(), node }))
    }
}

/// Returns whether the host of an instance's volumes is confirmed dead, and no copy can take over.
fn is_stranded(shown: &proto::Instance, hosts: &[proto::Node]) -> bool {
    hosts.iter().any(|host| host.name == shown.volumes_host && host.lease() == Some(LeaseState::Dead))
        && shown.standby.as_ref().is_none_or(|standby| standby.state() != Some(SyncState::InSync))
}
