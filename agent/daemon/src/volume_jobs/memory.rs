//! Keeps test copies within the memory that no instance or task has reserved. The cluster's state does not know them, so
//! they never keep anything from being placed.

use blixard_core::state::State;
use blixard_model::types::{NodeId, StorePath};
use blixard_proto::api::TrialSystem;
use blixard_proto::state::JobState;

use crate::volume_jobs::{JobId, JobRecord, ObservedJob};

/// Returns the memory of `node` that copies may use.
pub fn spare_mib(state: &State, node: NodeId) -> u64 {
    state.node_info(node).map_or(0, |info| info.resources.memory_mib.saturating_sub(state.used(node).memory_mib))
}

/// The systems of a trial boot one after the other.
fn systems(record: &JobRecord) -> impl Iterator<Item = &TrialSystem> {
    record.trial.iter().flat_map(|trial| trial.system.iter().chain(&trial.control))
}

pub fn runners(record: &JobRecord) -> Vec<StorePath> {
    systems(record).filter_map(|system| system.runner.parse().ok()).collect()
}

/// The memory that is left for copies.
pub struct MemoryBudget {
    spare_mib: u64,
}

impl MemoryBudget {
    /// Charges the jobs that are running or `is_starting`, oldest first. Returns those that no longer fit.
    pub fn charge<'a>(
        spare_mib: u64,
        jobs: &[&'a ObservedJob],
        is_starting: impl Fn(&JobId) -> bool,
    ) -> (Self, Vec<&'a JobId>) {
        let mut budget = Self { spare_mib };
        let is_running = |job: &ObservedJob| job.has_process && job.record.job.state() == Some(JobState::Running);
        let started = jobs.iter().filter(|job| is_running(job) || is_starting(&job.id));
        let evicted = started.filter(|job| budget.take(&job.record).is_err()).map(|job| &job.id).collect();
        (budget, evicted)
    }

    /// Takes the memory of a job, which is none unless it is a trial.
    ///
    /// # Errors
    /// Returns why the job does not fit.
    pub fn take(&mut self, record: &JobRecord) -> Result<(), String> {
        let needed_mib = systems(record).map(|system| system.memory_mib).max().unwrap_or_default();
        self.spare_mib = self.spare_mib.checked_sub(needed_mib).ok_or_else(|| {
            format!(
                "the copy needs {needed_mib} MiB of memory, but {} has only {} MiB free\nhint: move another VM away, or \
                 end another copy; `blixard volume jobs` lists those",
                record.job.host, self.spare_mib
            )
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use blixard_proto::api::{TrialSpec, VolumeJobSpec};

    use super::*;

    fn job(state: JobState, system_mib: u64, control_mib: u64) -> ObservedJob {
        let id = JobId::random();
        let [system, control] =
            [system_mib, control_mib].map(|memory_mib| Some(TrialSystem { memory_mib, ..<_>::default() }));
        let trial = Some(TrialSpec { system, control, ..<_>::default() });
        let record = JobRecord { trial, ..JobRecord::new("alpha", &id, VolumeJobSpec::default(), state) };
        ObservedJob { id, record, has_process: state == JobState::Running }
    }

    #[test]
    fn the_newest_copies_lose_their_memory_first_and_a_queued_one_has_none() {
        let jobs = [
            job(JobState::Queued, 900, 0),
            job(JobState::Running, 100, 300),
            job(JobState::Queued, 200, 0),
            job(JobState::Running, 100, 0),
        ];
        let charge = |spare_mib| MemoryBudget::charge(spare_mib, &jobs.each_ref(), |id| *id == jobs[2].id);
        assert!(charge(600).1.is_empty());
        assert_eq!(charge(599).1, [&jobs[3].id]);
        assert_eq!(charge(99).1, [&jobs[1].id, &jobs[2].id, &jobs[3].id]);
        let refusal = charge(700).0.take(&jobs[0].record).unwrap_err();
        assert!(refusal.contains("needs 900 MiB of memory, but alpha has only 100 MiB free"), "{refusal}");
        charge(0).0.take(&JobRecord::default()).unwrap();
    }
}
