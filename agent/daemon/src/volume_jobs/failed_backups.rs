//! Keeps the record of a failed backup across reboots, so that its reason is known for as long as `backup-failed` lasts.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_proto::api::{ListVolumeJobsReply, VolumeJob};
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::{boot_time, durable};
use prost::Message as _;

use crate::volume_jobs::{JobDir, JobRecord, ObservedJob};

const FILE: &str = "failed-backups.pb";

/// Stores the latest backup of each instance and target if it has failed, and puts back those whose records are gone.
/// Returns all jobs. After an error, the next call tries again.
pub fn preserve(jobs: &JobDir, volumes: &VolumeDir, data_dir: &Path) -> Vec<ObservedJob> {
    let path = data_dir.join(FILE);
    let bytes = std::fs::read(&path).unwrap_or_default();
    let stored = ListVolumeJobsReply::decode(&*bytes).unwrap_or_default();
    // A backup that is queued from now on must count as later than a record that is put back.
    let created_ns = boot_time::now().0;
    let observed = jobs.all();

    let mut latest = BTreeMap::new();
    for job in stored.jobs.iter().chain(observed.iter().map(|job| &job.record.job)) {
        latest.extend(subject(job).map(|subject| (subject, job)));
    }
    // The volumes may have left since, or have been backed up on another host.
    latest.retain(|(instance, target), job| {
        job.state() == Some(JobState::Failed)
            && job.successor.is_none()
            && volumes.read_note(instance).is_some_and(|note| note.backups.unfinished.contains(target))
    });
    let failed = ListVolumeJobsReply { jobs: latest.into_values().cloned().collect() };
    if failed != stored {
        _ = durable::replace(&path, &failed.encode_to_vec());
    }

    let mut missing = failed.jobs;
    missing.retain(|job| observed.iter().all(|other| other.id.as_str() != job.id));
    if missing.is_empty() {
        return observed;
    }
    for job in missing {
        let Ok(Ok(Some(lock))) = job.id.parse().map(|id| jobs.try_lock(&id)) else { continue };
        _ = lock.write(&JobRecord { job, created_ns, is_restored: true, ..<_>::default() });
    }
    jobs.all()
}

/// Returns the instance and the configured target of a backup.
fn subject(job: &VolumeJob) -> Option<(&str, TargetKind)> {
    let spec = job.spec.as_ref().filter(|spec| spec.operation() == Some(VolumeOperation::Backup))?;
    Some((&spec.instance, TargetKind::from_name(&spec.target)?))
}

#[cfg(test)]
mod tests {
    use blixard_host::run_dir::RunDir;
    use blixard_proto::api::VolumeJobSpec;

    use super::*;
    use crate::volume_jobs::JobId;

    struct Host(tempfile::TempDir);

    impl Host {
        fn with_failed_backup() -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            std::fs::create_dir_all(host.volumes().path("db-0")).unwrap();
            host.volumes().update_note("db-0", |note| note.backups.unfinished.extend([TargetKind::Restic])).unwrap();
            host.back_up(JobState::Failed, "disk full");
            host
        }

        fn volumes(&self) -> VolumeDir {
            VolumeDir::new(self.0.path())
        }

        fn jobs(&self) -> JobDir {
            JobDir::new(&RunDir::new(self.0.path().join("run")))
        }

        fn back_up(&self, state: JobState, message: &str) {
            let spec =
                VolumeJobSpec { target: "restic".into(), ..VolumeJobSpec::new(VolumeOperation::Backup, &"db-0") };
            let id = JobId::random();
            let mut record = JobRecord::new("alpha", &id, spec, state);
            record.job.message = message.to_owned();
            self.jobs().lock(&id).unwrap().write(&record).unwrap();
            preserve(&self.jobs(), &self.volumes(), self.0.path());
        }

        /// Returns the messages of the jobs that are left.
        fn reboot(&self) -> Vec<String> {
            std::fs::remove_dir_all(self.0.path().join("run")).unwrap();
            let jobs = preserve(&self.jobs(), &self.volumes(), self.0.path());
            assert!(jobs.iter().all(|job| !job.record.needs_event), "an event would be repeated");
            jobs.into_iter().map(|job| job.record.job.message).collect()
        }
    }

    #[test]
    fn the_reason_of_the_latest_failure_survives_every_reboot() {
        let host = Host::with_failed_backup();
        assert_eq!([host.reboot(), host.reboot()], [["disk full"]; 2]);
        host.back_up(JobState::Failed, "wrong password");
        assert_eq!(host.reboot(), ["wrong password"]);
    }

    #[test]
    fn a_failure_is_not_the_reason_for_a_later_backup_that_a_reboot_interrupts() {
        let host = Host::with_failed_backup();
        host.back_up(JobState::Running, "");
        assert_eq!(host.reboot(), [""; 0]);
    }

    #[test]
    fn a_backup_that_has_succeeded_on_another_host_ends_a_failure() {
        let host = Host::with_failed_backup();
        host.volumes().update_note("db-0", |note| note.backups.unfinished.clear()).unwrap();
        assert_eq!(host.reboot(), [""; 0]);
    }
}
