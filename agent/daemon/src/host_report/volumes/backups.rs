//! The problems of backups that only their host knows. They come from the volumes' notes and from the jobs since its boot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blixard_host::backup::error::REPAIR_HINT;
use blixard_host::backup::targets::restic::removal_hint;
use blixard_host::shell::word;
use blixard_host::volumes::backup_history::{BackupFailure, BackupHistory, TargetKind};
use blixard_proto::api::{Problem, VolumeJob};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{JobState, VolumeOperation};

use super::context::Context;
use crate::config::Backups;
use crate::volume_jobs::ObservedJob;

/// Returns the problems of each instance's backups in each target, and of the restic repository.
pub fn problems(context: &Context, jobs: &[ObservedJob], targets: &Backups) -> Vec<Problem> {
    let mut by_instance = BTreeMap::<&str, Vec<&VolumeJob>>::new();
    for job in jobs.iter().map(|job| &job.record.job) {
        if let Some(spec) = &job.spec {
            by_instance.entry(&spec.instance).or_default().push(job);
        }
    }

    let mut problems = Vec::new();
    for instance in context.instances.iter().map(ToString::to_string) {
        let own_jobs = by_instance.get(instance.as_str()).map_or_default(Vec::as_slice);
        problems.extend(of_instance(context, &instance, own_jobs, targets));
    }

    if targets.restic.is_some() {
        // A prune concerns the whole repository, so its job names no instance.
        let repository_jobs = by_instance.get("").map_or_default(Vec::as_slice);
        problems.extend(failed_prune(context, repository_jobs));
    }
    problems
}

/// Returns the problems of one instance's backups, given its jobs.
fn of_instance(context: &Context, instance: &str, jobs: &[&VolumeJob], targets: &Backups) -> Vec<Problem> {
    let history = context.volumes.read_note(instance).unwrap_or_default().backups;
    let mut problems = damaged(&context.host, instance, &history, targets);

    for kind in history.expected_since.keys().copied() {
        let mut jobs = jobs.to_vec();
        jobs.retain(|job| job.spec.as_ref().is_some_and(|spec| spec.target == kind.as_str()));
        let target = Target { host: &context.host, instance, kind, history: &history, jobs };

        problems.extend(target.failed_backup());
        problems.extend(target.vanished().or_else(|| target.failed_verification()));
        problems.extend(target.failed_retention());
        problems.extend(target.failed_boot_test().or_else(|| target.untested()));
    }
    problems
}

/// Reports the last prune if it has failed. That is stored, because the next one may be a week after a reboot.
fn failed_prune(context: &Context, jobs: &[&VolumeJob]) -> Option<Problem> {
    let BackupFailure { message, hint } = match last_outcome(jobs, &[VolumeOperation::Prune]) {
        Some(job) => {
            let hint = Some(job.hint.clone()).filter(|hint| !hint.is_empty());
            let failure = has_failed(job).then(|| BackupFailure { message: job.message.clone(), hint });
            // The next report tries again.
            _ = context.volumes.record_prune_failure(failure.as_ref());
            failure?
        }
        None => context.volumes.prune_failure()?,
    };
    let message = format!("the last prune of the restic repository failed: {message}");
    let command = format!("`blixard volume prune --on {}`", context.host);
    let (code, hint) = match hint {
        Some(hint) if hint == REPAIR_HINT => (ProblemCode::BackupDamaged, format!("{hint}; finally, run {command}")),
        hint => (ProblemCode::BackupRetentionFailed, hint.unwrap_or_else(|| format!("run {command} to try again"))),
    };
    Some(Problem::new(code, Subject::Host(&context.host), message, hint))
}

fn damaged(host: &str, instance: &str, history: &BackupHistory, targets: &Backups) -> Vec<Problem> {
    let problem = |(location, names): (&String, &BTreeSet<String>)| {
        let hint = if history.read_since_damage.contains_key(location) {
            // No command can reach a repository that is no longer configured.
            targets.restic.as_ref()?;
            format!(
                "{REPAIR_HINT}; if a backup stays damaged, {}, and verify again",
                removal_hint(instance, names.first()?)
            )
        } else {
            let verify = if targets.directory.as_deref() == Some(Path::new(location)) {
                format!("`blixard volume verify {instance}`")
            } else {
                format!("`blixard volume verify {instance} --from {}` on {host}", word(location))
            };
            // Release 0.3.0 reports every incremental backup as damaged, which a verification corrects.
            format!(
                "check that storage, and run {verify}; if a backup stays damaged, make a new one, \
                 which may repair it; otherwise delete the damaged one, and verify again"
            )
        };
        let names = names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        Some(Problem::damaged_backups(instance, location, &names, hint))
    };
    history.damaged.iter().filter_map(problem).collect()
}

/// What is known about the backups of one instance in one configured target.
struct Target<'a> {
    host: &'a str,
    instance: &'a str,
    kind: TargetKind,
    history: &'a BackupHistory,
    /// Oldest first.
    jobs: Vec<&'a VolumeJob>,
}

impl Target<'_> {
    fn problem(&self, code: ProblemCode, message: String, hint: String) -> Problem {
        Problem::new(code, Subject::Instance(self.instance), message, hint)
    }

    fn backup_command(&self) -> String {
        format!("`blixard volume backup {} --target {target}`", self.instance, target = self.kind.as_str())
    }

    fn verify_command(&self) -> String {
        format!("`blixard volume verify {} --target {target}`", self.instance, target = self.kind.as_str())
    }

    fn failed_backup(&self) -> Option<Problem> {
        let Self { host, instance, kind, .. } = self;

        // The volumes may have been on another host since a job here, so their note decides whether that is the last.
        let last_success = self.history.expected_since.get(kind).copied().unwrap_or_default();
        let is_current = |job: &&VolumeJob| {
            job.operation() == Some(VolumeOperation::Backup)
                && job.state() != Some(JobState::Succeeded)
                && (job.started_at >= last_success.0 || !job.is_finished())
        };
        let jobs: Vec<_> = self.jobs.iter().copied().filter(is_current).collect();

        if jobs.is_empty() && self.history.unfinished.contains(kind) {
            let message = format!("the last backup of {instance} failed, or was interrupted by a reboot or a move");
            // The hint names the host, so that it covers the other backups that the same reboot has interrupted.
            let hint = format!("run `blixard volume backup --target {target} --on {host}`", target = kind.as_str());
            return Some(self.problem(ProblemCode::BackupFailed, message, hint));
        }

        let job = last_outcome(&jobs, &[VolumeOperation::Backup])?;
        let message = format!("the last backup of {instance} failed: {}", job.message);
        let hint = hint_of(job, format!("run {} to try again", self.backup_command()));
        Some(self.problem(ProblemCode::BackupFailed, message, hint))
    }

    fn vanished(&self) -> Option<Problem> {
        let Self { instance, kind, history, .. } = self;
        let lost = if history.vanished.contains(kind) {
            format!("the backups of {instance} have")
        } else {
            format!("the backup {} of {instance} has", history.vanished_latest(*kind)?)
        };
        let message = format!("{lost} vanished from its {} target", kind.as_str());
        let hint = format!(
            "check that storage and its mount; if the data is lost, run {} and then {}",
            self.backup_command(),
            self.verify_command()
        );
        Some(self.problem(ProblemCode::BackupMissing, message, hint))
    }

    /// Reports a verification that could not read the backups. One that has found damage lists them.
    fn failed_verification(&self) -> Option<Problem> {
        let job = last_outcome(&self.jobs, &[VolumeOperation::Verify, VolumeOperation::Backup])?;
        let is_relevant =
            job.operation() == Some(VolumeOperation::Verify) && self.history.made_in.contains_key(&self.kind);
        (is_relevant && !names_a_backup(job) && has_failed(job) && job.backups.is_empty()).then(|| {
            let message = format!("the last verification of the backups of {} failed: {}", self.instance, job.message);
            let hint = hint_of(job, format!("run {} to try again", self.verify_command()));
            self.problem(ProblemCode::BackupFailed, message, hint)
        })
    }

    fn boot_test_command(&self) -> String {
        format!("`blixard volume verify {} --boot --target {target}`", self.instance, target = self.kind.as_str())
    }

    fn failed_boot_test(&self) -> Option<Problem> {
        let test = self.history.boot_tests.get(&self.kind)?;
        let message = format!(
            "the backup {} of {} has failed its boot test: {}",
            test.backup,
            self.instance,
            test.failure.as_ref()?
        );
        let hint = format!(
            "look for the cause with `blixard vm try {} --backup --target {target}`; once a new backup is made, run {}",
            self.instance,
            self.boot_test_command(),
            target = self.kind.as_str()
        );
        Some(self.problem(ProblemCode::BackupTestFailed, message, hint))
    }

    /// Reports a boot test of the latest backup that has ended without a result, unless a later test has one.
    fn untested(&self) -> Option<Problem> {
        let of_latest: Vec<_> = self.jobs.iter().copied().filter(|job| !names_a_backup(job)).collect();
        let job = last_outcome(&of_latest, &[VolumeOperation::BootBackup]).filter(|job| has_failed(job))?;
        let is_outdated = self.history.boot_tests.get(&self.kind).is_some_and(|test| test.at.0 > job.started_at);
        (!is_outdated).then(|| {
            let message = format!("the backup of {} was not tested: {}", self.instance, job.message);
            let hint = hint_of(job, format!("run {} to try again", self.boot_test_command()));
            self.problem(ProblemCode::BackupUntested, message, hint)
        })
    }

    fn failed_retention(&self) -> Option<Problem> {
        let BackupFailure { message, hint } = self.history.retention_failures.get(&self.kind)?;
        let message = format!("the old backups of {} were not removed: {message}", self.instance);
        let hint = hint.clone().unwrap_or_else(|| format!("run {} to try again", self.backup_command()));
        Some(self.problem(ProblemCode::BackupRetentionFailed, message, hint))
    }
}

/// Returns the last job with one of these operations that has succeeded or failed.
fn last_outcome<'a>(jobs: &[&'a VolumeJob], operations: &[VolumeOperation]) -> Option<&'a VolumeJob> {
    let has_outcome = |job: &&VolumeJob| matches!(job.state(), Some(JobState::Succeeded | JobState::Failed));
    jobs.iter().copied().filter(has_outcome).rfind(|job| job.operation().is_some_and(|own| operations.contains(&own)))
}

fn names_a_backup(job: &VolumeJob) -> bool {
    job.spec.as_ref().is_some_and(|spec| !spec.name.is_empty())
}

fn has_failed(job: &VolumeJob) -> bool {
    job.state() == Some(JobState::Failed)
}

fn hint_of(job: &VolumeJob, otherwise: String) -> String {
    if job.hint.is_empty() { otherwise } else { job.hint.clone() }
}

#[cfg(test)]
mod tests {
    use blixard_proto::api::VolumeJobSpec;

    use super::*;

    #[test]
    fn a_boot_test_of_a_named_backup_neither_raises_nor_clears_the_notice() {
        let job = |name: &str, state: JobState| {
            let spec =
                VolumeJobSpec { name: name.to_owned(), ..VolumeJobSpec::new(VolumeOperation::BootBackup, &"db-0") };
            VolumeJob { spec: Some(spec), state: state.to_string(), ..VolumeJob::default() }
        };
        let is_untested = |jobs: &[VolumeJob]| {
            let history = &BackupHistory::default();
            let jobs = jobs.iter().collect();
            Target { host: "alpha", instance: "db-0", kind: TargetKind::Directory, history, jobs }.untested().is_some()
        };
        assert!(!is_untested(&[job("mistyped", JobState::Failed)]));
        assert!(is_untested(&[job("", JobState::Failed), job("older", JobState::Succeeded)]));
        assert!(!is_untested(&[job("", JobState::Failed), job("", JobState::Succeeded)]));
    }
}
