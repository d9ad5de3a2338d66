//! The parts of volume jobs that concern a standby's copy.

use blixard_host::backup::error::OperationError;
use blixard_host::relay::{self, Comparison};
use blixard_host::volumes::progress::{Cancelled, VolumeStep};
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use blixard_proto::state::{LeaseState, StandbyPurpose, SyncState};
use blixard_sys::amounts::size;

use super::{JobError, JobOutcome, VolumeJobRun};
use crate::invalidate_copy;

impl VolumeJobRun {
    pub(super) fn verify_standby(&self) -> Result<JobOutcome, JobError> {
        let standby = self.cluster.instance(&self.instance)?.and_then(|shown| shown.standby);
        let standby = standby.ok_or(JobError::NoStandby)?;
        if standby.state() != Some(SyncState::InSync) {
            return Err(JobError::OutOfSync { host: standby.host });
        }
        let on_progress = |relay::ReplicationProgress { remaining_bytes, total_bytes }| {
            if self.progress.report().step != VolumeStep::Verifying {
                self.progress.begin(VolumeStep::Verifying, total_bytes);
            }
            let done_bytes = total_bytes.saturating_sub(remaining_bytes);
            self.progress.advance(done_bytes.saturating_sub(self.progress.report().done_bytes)).is_ok()
        };
        let compared = relay::verify(&self.run_dir, &self.instance, on_progress).map_err(JobError::Relay)?;
        let comparison = compared.ok_or(OperationError::from(Cancelled))?;
        judge_comparison(&self.instance, standby.host, comparison)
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

/// Returns the result of a job that has compared an instance's volumes with their copy on `host`.
fn judge_comparison(instance: &InstanceId, host: String, comparison: Comparison) -> Result<JobOutcome, JobError> {
    let Comparison { total_bytes, differing_bytes, differing_images, busy_bytes } = comparison;
    if differing_bytes > 0 {
        let images = Vec::from_iter(differing_images).join(", ");
        return Err(JobError::CopyDiffers { host, images, differing_bytes });
    }
    let compared = size(total_bytes.saturating_sub(busy_bytes));
    let busy = format!("{busy_bytes} bytes were not compared, because the guest kept writing them");
    Ok(JobOutcome {
        message: format!("{instance}: the copy on {host} matches in {compared}"),
        warnings: (busy_bytes > 0).then_some(busy).into_iter().collect(),
        backups: Vec::new(),
    })
}

/// Returns whether the host of an instance's volumes is confirmed dead, and no copy can take over.
fn is_stranded(shown: &proto::Instance, hosts: &[proto::Node]) -> bool {
    hosts.iter().any(|host| host.name == shown.volumes_host && host.lease() == Some(LeaseState::Dead))
        && shown.standby.as_ref().is_none_or(|standby| standby.state() != Some(SyncState::InSync))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(comparison: Comparison) -> Result<JobOutcome, JobError> {
        judge_comparison(&"db-0".parse().unwrap(), "beta".to_owned(), Comparison { total_bytes: 8 << 20, ..comparison })
    }

    #[test]
    fn one_differing_byte_fails_a_verification() {
        let differing_images = ["data.img".to_owned()].into();
        let result = judge(Comparison { differing_bytes: 1, differing_images, ..Comparison::default() });
        assert!(matches!(result, Err(JobError::CopyDiffers { images, .. }) if images == "data.img"));
    }

    #[test]
    fn bytes_that_the_guest_kept_writing_do_not_count_as_verified() {
        for (busy_bytes, verified_bytes, warnings) in [(0, 8 << 20, 0), (2 << 20, 6 << 20, 1)] {
            let outcome = judge(Comparison { busy_bytes, ..Comparison::default() }).unwrap();
            assert_eq!(outcome.message, format!("db-0: the copy on beta matches in {}", size(verified_bytes)));
            assert_eq!(outcome.warnings.len(), warnings);
        }
    }

    #[test]
    fn an_instance_is_stranded_if_its_host_is_dead_and_no_copy_is_in_sync() {
        for (dead_host, copy, expected) in [
            ("alpha", None, true),
            ("alpha", Some(SyncState::Syncing), true),
            ("alpha", Some(SyncState::OutOfSync), true),
            ("alpha", Some(SyncState::InSync), false),
            ("beta", None, false),
        ] {
            let hosts = ["alpha", "beta"].map(|name| {
                let lease = if name == dead_host { LeaseState::Dead } else { LeaseState::Fenced };
                proto::Node { name: name.to_owned(), lease: lease.to_string(), ..<_>::default() }
            });
            let standby = copy.map(|state| proto::Standby { state: state.to_string(), ..<_>::default() });
            let shown = proto::Instance { volumes_host: "alpha".to_owned(), standby, ..<_>::default() };
            assert_eq!(is_stranded(&shown, &hosts), expected, "{dead_host} is dead, and the copy is {copy:?}");
        }
    }
}
