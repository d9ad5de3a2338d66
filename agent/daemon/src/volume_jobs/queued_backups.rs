//! Keeps a move or a reboot from silently costing a backup that is still waiting in its queue.

use std::collections::BTreeSet;

use blixard_core::state::State;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::NodeId;
use blixard_proto::state::JobState;

use crate::volume_jobs::{JobDir, JobId, ObservedJob};

/// Returns the backups whose volumes have left `node`. They skip the queue, because they only pass to the new host.
pub fn departed(state: &State, node: NodeId, jobs: &[ObservedJob]) -> BTreeSet<JobId> {
    let has_left = |job: &&ObservedJob| {
        job.unfinished_backup().and_then(|(instance, _)| state.volumes_on(&instance)).is_some_and(|host| host != node)
    };
    jobs.iter().filter(has_left).map(|job| job.id.clone()).collect()
}

/// Records each queued backup as unfinished in the note of its volumes, which outlasts a reboot and follows a move.
pub fn record(directory: &JobDir, jobs: &[ObservedJob], volumes: &VolumeDir) {
    for job in jobs {
        let Some((instance, target)) = job.unfinished_backup() else { continue };
        let name = instance.to_string();
        let is_queued = || directory.read(&job.id).is_some_and(|record| record.job.state() == Some(JobState::Queued));
        if is_queued() && volumes.read_note(&name).is_some_and(|note| !note.backups.unfinished.contains(&target)) {
            // The job may have succeeded before the note is locked. After an error, the next report tries again.
            _ = volumes.update_note(&name, |note| note.backups.unfinished.extend(is_queued().then_some(target)));
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_host::run_dir::RunDir;
    use blixard_host::volumes::backup_history::TargetKind;
    use blixard_proto::api::VolumeJobSpec;
    use blixard_proto::state::VolumeOperation;

    use super::*;
    use crate::volume_jobs::JobRecord;

    #[test]
    fn a_backup_is_recorded_as_unfinished_only_while_it_is_queued() {
        for (later_state, expected) in [(JobState::Queued, &[TargetKind::Restic][..]), (JobState::Succeeded, &[])] {
            let dir = tempfile::tempdir().unwrap();
            let jobs = JobDir::new(&RunDir::new(dir.path()));
            let volumes = VolumeDir::new(dir.path());
            std::fs::create_dir_all(volumes.path("db-0")).unwrap();
            volumes.update_note("db-0", |note| note.checkpoint = 1).unwrap();
            let id = JobId::random();
            let set_state = |state| {
                let spec =
                    VolumeJobSpec { target: "restic".into(), ..VolumeJobSpec::new(VolumeOperation::Backup, &"db-0") };
                jobs.lock(&id).unwrap().write(&JobRecord::new("alpha", &id, spec, state)).unwrap();
            };
            set_state(JobState::Queued);
            let observed = jobs.all();
            set_state(later_state);
            record(&jobs, &observed, &volumes);
            assert_eq!(Vec::from_iter(volumes.read_note("db-0").unwrap().backups.unfinished), expected);
        }
    }
}
