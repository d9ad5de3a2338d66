//! Restores from a backup or snapshot: decides where the volumes belong, stages them, and puts them in place.

use std::time::{Duration, Instant};

use blixard_host::account::AccountIds;
use blixard_host::backup::catalog::{Backup, Catalog};
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl as _, RunState};
use blixard_host::backup::operation::Operation;
use blixard_host::backup::restore::{RestoreRole, StagedRestore};
use blixard_host::backup::snapshots::snapshot_for;
use blixard_host::import::ImportError;
use blixard_host::run_dir;
use blixard_host::runner::Runner;
use blixard_host::volumes::progress::VolumeStep;
use blixard_model::types::{InstanceId, StorePath};
use blixard_proto::api as proto;
use blixard_proto::state::{InstanceState, JobState, Label as _, LeaseState, VolumeOperation, VolumeState, copy_date};

use super::backups::{OpenTarget, partial_warning};
use super::restart::StartAt;
use super::{JobError, JobOutcome, VolumeJobRun};

/// Timeout for an instance that is stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for the agent to report the volumes, and for the jobs of other replicas to appear.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

impl VolumeJobRun {
    /// Returns the entry of `target` that [`Self::restore`] would use, after the same checks.
    pub(super) fn plan_restore(&self, OpenTarget { store, operation }: OpenTarget<'_>) -> Result<JobOutcome, JobError> {
        let role = self.checked_role()?;
        let catalog = store.catalog(&self.progress)?;
        // With `--as`, the job's instance is not the one whose history is remembered.
        let target = OpenTarget { store, operation: Operation { instance: &self.source, ..operation } };
        let mut warnings = self.warn_of_backups_elsewhere(&target, catalog.entries())?;
        let chosen = self.choose(&target.operation, &catalog)?;
        self.ensure_common_image(chosen, role)?;

        if self.name().is_none()
            && let Some(Backup { name, .. }) = catalog.passed_over(chosen, target.operation.cluster)
        {
            warnings.push(format!("{name} is newer, but has a volume that was replaced since; select it with --at"));
        }
        if self.spec.operation() == Some(VolumeOperation::PlanRestore) {
            warnings.extend(operation.exclusion_warnings(chosen, role));
            warnings.extend(catalog.get(chosen.name).and_then(partial_warning));
        }

        let verdicts = catalog.get(chosen.name).map(|entry| target.operation.known_verdict(&*target.store, entry));
        Ok(JobOutcome {
            warnings,
            backups: self.describe(&target, verdicts.into_iter().collect()),
            ..JobOutcome::default()
        })
    }

    pub(super) fn checked_role(&self) -> Result<RestoreRole, JobError> {
        if let Some(shown) = self.cluster.instance(&self.instance)? {
            self.ensure_not_shared(&shown.runner)?;
        }
        let role = self.role()?;
        let own = self.config.name().as_str();
        if self.cluster.overview()?.hosts.iter().any(|host| host.name == own && host.is_witness()) && !self.is_home() {
            return Err(JobError::Witness { host: own.to_owned() });
        }
        Ok(role)
    }

    /// Fails if a replacement would leave all of the recipient's volumes as they are.
    fn ensure_common_image(&self, backup: Backup<'_>, role: RestoreRole) -> Result<(), JobError> {
        if role != RestoreRole::Replacement {
            return Ok(());
        }
        let present = self.volumes.images(&self.instance.to_string())?.unwrap_or_default();
        if present.is_empty() || present.iter().any(|image| backup.metadata.images.contains_key(image)) {
            return Ok(());
        }
        Err(JobError::NoCommonImage(self.instance.clone()))
    }

    /// Restores from `target`, whose entries are each a `noun`.
    pub(super) fn restore(&self, target: &OpenTarget<'_>, noun: &str) -> Result<JobOutcome, JobError> {
        let role = self.checked_role()?;
        let catalog = target.store.catalog(&self.progress)?;
        let backup = self.choose(&target.operation, &catalog)?;
        self.ensure_common_image(backup, role)?;
        let staged = self.stage(target, backup, role)?;
        // The cluster may have changed during the copy.
        if self.role()? != role {
            return Err(OperationError::Changed.into());
        }
        let source = match role {
            RestoreRole::Copy | RestoreRole::Replacement => format!("{noun} {} of {}", backup.name, self.spec.instance),
            RestoreRole::Own | RestoreRole::Moved => format!("{noun} {}", backup.name),
        };
        let mut outcome = self.put_in_place(staged, role, &source)?;
        outcome.warnings.extend(self.mount_warning(&*target.store));
        Ok(outcome)
    }

    /// Replaces the instance's volumes with those staged from `source`, and starts it if that was requested.
    pub(super) fn put_in_place(
        &self,
        mut staged: StagedRestore,
        role: RestoreRole,
        source: &str,
    ) -> Result<JobOutcome, JobError> {
        self.progress.check().map_err(OperationError::from)?;
        let aside = self.volumes.path(&self.volumes.next_aside_name(&self.instance.to_string()));

        if self.spec.restart && role == RestoreRole::Own && self.is_placed_here()? {
            self.replace_at_restart(&staged, None)?;
        } else {
            self.recorder.update(|record| record.staged_id = staged.id())?;
            if !self.replace_stopped()? {
                return Err(JobError::NotReplaced(self.instance.clone()));
            }
            if role.is_in_place() {
                self.ensure_not_moved()?;
            }
            self.wait_until_reported()?;
        }
        self.release_restored_copy()?;

        let mut warnings = std::mem::take(&mut staged.warnings);
        if self.spec.restart {
            let at = if role == RestoreRole::Moved { StartAt::ThisHost } else { StartAt::ItsHost };
            warnings.extend(self.start(at)?);
        }

        let instance = &self.instance;
        let message = match role {
            RestoreRole::Copy => format!(
                "{instance} has a copy of {source}; declare {} to start it on {}",
                instance.vm,
                self.config.name()
            ),
            _ if aside.exists() => {
                format!("{instance} was restored from {source}; the previous volumes are in {}", aside.display())
            }
            _ => format!("{instance} was restored from {source}"),
        };
        Ok(JobOutcome { message, warnings, backups: Vec::new() })
    }

    /// Returns the snapshot that [`Self::undo_update`] would use, if it needs one.
    pub(super) fn plan_undo_update(&self) -> Result<JobOutcome, JobError> {
        let runner = self.rollback_runner()?.ok_or(JobError::NoRollback)?;
        let (target, warnings) = self.undo_source(&runner)?;
        let catalog = target.store.catalog(&self.progress)?;
        let chosen = self.snapshot_before(&catalog, &runner)?.and_then(|snapshot| catalog.get(snapshot.name));
        let verdicts = chosen.map(|entry| (entry.clone(), None));
        Ok(JobOutcome {
            warnings,
            backups: self.describe(&target, verdicts.into_iter().collect()),
            ..JobOutcome::default()
        })
    }

    /// Returns whether `runner` was the last to use the volumes.
    pub(super) fn has_data_of(&self, runner: &StorePath) -> bool {
        self.volumes.read_note(&self.instance.to_string()).is_some_and(|note| note.runner.as_ref() == Some(runner))
    }

    /// Returns the snapshot with the data of `runner`, or `None` if the volumes still have that data.
    fn snapshot_before<'a>(&self, catalog: &'a Catalog, runner: &StorePath) -> Result<Option<Backup<'a>>, JobError> {
        if self.has_data_of(runner) {
            return self.ensure_not_rolled_back(catalog, runner).map(|()| None);
        }
        self.last_data_of(catalog, runner).map(Some)
    }

    /// Returns the snapshot from before the last update that has replaced `runner`.
    fn last_data_of<'a>(&self, catalog: &'a Catalog, runner: &StorePath) -> Result<Backup<'a>, JobError> {
        // A later snapshot shows that the runner has run again since, and that its last update got no restore point.
        let latest = catalog.backups().rfind(|snapshot| snapshot.metadata.runner.as_ref() == Some(runner));
        let snapshot = snapshot_for(catalog, runner).filter(|snapshot| Some(*snapshot) == latest);
        snapshot.ok_or_else(|| JobError::NoSnapshot(self.instance.clone()))
    }

    /// Returns the instance to the snapshot from before its update, while its VM is rolled back.
    pub(super) fn undo_update(&self) -> Result<JobOutcome, JobError> {
        let runner = self.rollback_runner()?.ok_or(JobError::NoRollback)?;
        if self.roll_back_if_unused(&runner)? {
            let message =
                format!("{} last ran the previous configuration, so its volumes are unchanged", self.instance);
            return Ok(JobOutcome { message, ..JobOutcome::default() });
        }

        let (target, _) = self.undo_source(&runner)?;
        let catalog = target.store.catalog(&self.progress)?;
        let snapshot = self.last_data_of(&catalog, &runner)?;
        let mut staged = self.stage(&target, snapshot, RestoreRole::Own)?;
        self.replace_at_restart(&staged, Some(&runner))?;
        staged.warnings.extend(self.start(StartAt::ItsHost)?);
        let message =
            format!("{} runs its previous configuration with the volumes of {}", self.instance, snapshot.name);
        Ok(JobOutcome { message, warnings: std::mem::take(&mut staged.warnings), backups: Vec::new() })
    }

    /// Rolls the VM back if `runner` was the last to use the volumes, and returns whether it was.
    ///
    /// The update continues until the rollback, so a marker makes the agent keep other runners off the volumes.
    fn roll_back_if_unused(&self, runner: &StorePath) -> Result<bool, JobError> {
        let marker = self.run_dir.volume_replacement(&self.instance);
        run_dir::write(&marker, &Some(runner)).map_err(JobError::Record)?;
        let roll_back = || {
            if !self.volumes.lock_notes().map(|_notes| self.has_data_of(runner))? {
                return Ok(false);
            }
            let (target, _) = self.undo_source(runner)?;
            self.ensure_not_rolled_back(&target.store.catalog(&self.progress)?, runner)?;
            self.wait_for_peers()?;
            self.cluster.roll_back(&self.instance)?;
            self.wait_for_return(runner).map(|()| true)
        };
        let rolled_back = roll_back();
        run_dir::remove(&marker).map_err(JobError::Record)?;
        rolled_back
    }

    /// Waits until the instance's host has no start of the update left: the instance has `runner`, and has started.
    fn wait_for_return(&self, runner: &StorePath) -> Result<(), JobError> {
        self.progress.begin(VolumeStep::Starting, 0);
        let began = Instant::now();
        while let Some(shown) = self.cluster.instance(&self.instance)?.filter(|shown| !shown.node.is_empty()) {
            let is_late = began.elapsed() > STOP_TIMEOUT;
            if shown.runner == runner.as_str() && (is_late || shown.state() != Some(InstanceState::Starting)) {
                break;
            }
            if is_late {
                return Err(JobError::NotRestarted(self.instance.clone()));
            }
            self.pause_briefly()?;
        }
        Ok(())
    }

    /// Fails if the instance has returned to `runner` with the data that a failed update left. Its snapshot is not
    /// restored unasked, because the VM may have run for a long time since.
    fn ensure_not_rolled_back(&self, catalog: &Catalog, runner: &StorePath) -> Result<(), JobError> {
        let latest = catalog.backups().rfind(|snapshot| snapshot.metadata.before_update);
        let Some(snapshot) = snapshot_for(catalog, runner).filter(|snapshot| Some(*snapshot) != latest) else {
            return Ok(());
        };
        if self.is_rolled_back(&self.cluster.status()?) {
            return Err(JobError::RolledBackWithoutVolumes {
                instance: self.instance.clone(),
                snapshot: snapshot.name.to_owned(),
            });
        }
        Ok(())
    }

    pub(super) fn stage(
        &self,
        target: &OpenTarget<'_>,
        backup: Backup<'_>,
        role: RestoreRole,
    ) -> Result<StagedRestore, JobError> {
        let owner = AccountIds::lookup(&self.config.vm_account(), None)?;
        let runner = self.cluster.instance(&self.instance)?.map(|shown| Runner::new(shown.runner));
        let mut staged = target.operation.stage(&*target.store, backup, role, &owner)?;
        staged.name_empty_volumes(self.volumes.read_note(&self.instance.to_string()).as_ref(), runner.as_ref());
        // A VM that is not declared yet has no list of its volumes.
        if runner.is_none() && self.spec.operation() == Some(VolumeOperation::Restore) {
            staged.warnings.extend(target.operation.exclusion_warnings(backup, role));
        }
        Ok(staged)
    }

    /// Checks that the instance may get new volumes on this host, and returns what they are to it.
    pub(super) fn role(&self) -> Result<RestoreRole, JobError> {
        let instance = self.instance.clone();
        let own = self.config.name();
        if !self.spec.restore_as.is_empty() {
            return self.role_under_other_name();
        }
        self.ensure_not_moving()?;
        let mut homes =
            self.cluster.volumes(&instance)?.into_iter().filter(|found| found.state() != Some(VolumeState::Unused));
        let status = self.cluster.status()?;
        let placed = status.instances.iter().find(|shown| shown.name == instance.to_string() && !shown.node.is_empty());
        let home = homes.next().map(|found| found.node).or(placed.map(|shown| shown.node.clone()));
        let Some(node) = home.filter(|node| node != own.as_str()) else {
            return if self.spec.restart {
                Ok(RestoreRole::Own)
            } else {
                self.ensure_stopped().map(|()| RestoreRole::Own)
            };
        };
        role_away_from_home(&self.spec, instance, node, &status)
    }

    /// Like [`Self::role`], for the volumes of another instance.
    fn role_under_other_name(&self) -> Result<RestoreRole, JobError> {
        let instance = self.instance.clone();
        let own = self.config.name();
        let shown = self.cluster.instance(&instance)?;
        let may_replace = self.spec.replace == Some(true);

        // A stopped instance is tied to its host even if it has never created its volumes.
        let home = shown.as_ref().map(|shown| shown.volumes_host.clone());
        let other_home = home.filter(|node| !node.is_empty() && node != own.as_str());
        let is_taken = match self.cluster.obstacle_to_new_volumes(&instance, own)? {
            Some(ImportError::Taken { .. }) => true,
            Some(obstacle) => return Err(JobError::Import(obstacle)),
            None => other_home.is_some(),
        };

        // An instance without volumes gets a copy.
        if !is_taken && self.volumes.images(&instance.to_string())?.is_some_and(|images| images.is_empty()) {
            return match shown {
                None if may_replace => Err(JobError::NothingToReplace(instance)),
                Some(shown) if may_replace && shown.volumes_host.is_empty() && shown.disk_mib == 0 => {
                    Err(JobError::NoVolumesToReplace(instance))
                }
                _ => Ok(RestoreRole::Copy),
            };
        }

        // Existing volumes are replaced only on request.
        if instance == self.source {
            return Err(JobError::CopyOntoItself(instance));
        }
        if !may_replace {
            return Err(if is_taken { JobError::Taken(instance) } else { JobError::Exists(instance) });
        }
        self.ensure_replaceable(other_home)?;
        Ok(RestoreRole::Replacement)
    }

    /// Checks that the instance is stopped, and that neither its volumes nor `other_home` tie it to another host.
    fn ensure_replaceable(&self, other_home: Option<String>) -> Result<(), JobError> {
        self.ensure_not_moving()?;
        match self.ensure_stopped() {
            Err(JobError::Operation(OperationError::Running { .. })) => {
                return Err(JobError::RecipientRuns { vm: self.instance.vm.to_string() });
            }
            stopped => stopped?,
        }

        let own = self.config.name().as_str();
        let mut elsewhere = self.cluster.volumes(&self.instance)?;
        elsewhere.retain(|found| found.node != own && found.state() != Some(VolumeState::Unused));
        match elsewhere.pop().map(|found| found.node).or(other_home) {
            Some(node) => Err(JobError::RecipientElsewhere { instance: self.instance.clone(), node }),
            None => Ok(()),
        }
    }

    pub(super) fn is_placed_here(&self) -> Result<bool, JobError> {
        Ok(self.cluster.instance(&self.instance)?.is_some_and(|shown| shown.node == self.config.name().as_str()))
    }

    /// Checks that the instance is neither running nor about to run. Waits if it is stopping.
    fn ensure_stopped(&self) -> Result<(), JobError> {
        let began = Instant::now();
        loop {
            let state = match self.cluster.instance(&self.instance)? {
                Some(shown) if shown.state() != Some(InstanceState::Stopped) => shown.state,
                Some(shown) if !shown.node.is_empty() => InstanceState::Stopping.to_string(),
                _ if self.state() != RunState::Stopped => InstanceState::Stopping.to_string(),
                _ => return Ok(()),
            };
            if InstanceState::from_label(&state) != Some(InstanceState::Stopping) || began.elapsed() > STOP_TIMEOUT {
                return Err(OperationError::Running { instance: self.instance.clone(), state }.into());
            }
            self.pause_briefly()?;
        }
    }

    /// Waits until the cluster knows of the volumes, so that the instance does not start on another host.
    fn wait_until_reported(&self) -> Result<(), JobError> {
        let began = Instant::now();
        let own = self.config.name().as_str();
        while !self.cluster.volumes(&self.instance).is_ok_and(|all| all.iter().any(|found| found.node == own)) {
            if began.elapsed() > REPORT_TIMEOUT {
                return Err(JobError::NotReported(self.instance.clone()));
            }
            std::thread::sleep(super::POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the jobs of all other replicas are ready too, so that either all are rolled back or none.
    pub(super) fn wait_for_peers(&self) -> Result<(), JobError> {
        self.progress.begin(VolumeStep::Waiting, 0);
        for peer in &self.spec.peers {
            let mut last_seen = Instant::now();
            loop {
                match self.cluster.job(peer) {
                    Ok(job) if job.state() == Some(JobState::Succeeded) => break,
                    Ok(job) if job.is_finished() => {
                        return Err(JobError::Peer { host: job.host, message: job.message });
                    }
                    Ok(job) => {
                        let step = job.progress.unwrap_or_default().step;
                        if [VolumeStep::Waiting, VolumeStep::Restarting, VolumeStep::Starting]
                            .iter()
                            .any(|ready| ready.as_str() == step)
                        {
                            break;
                        }
                        last_seen = Instant::now();
                    }
                    Err(error) if last_seen.elapsed() > REPORT_TIMEOUT => return Err(error.into()),
                    // The job may not have been started yet.
                    Err(_) => {}
                }
                self.pause_briefly()?;
            }
        }
        Ok(())
    }
}

/// Like [`VolumeJobRun::role`], for an instance that has its volumes or its placement on another host, `node`.
fn role_away_from_home(
    spec: &proto::VolumeJobSpec,
    instance: InstanceId,
    node: String,
    status: &proto::StatusReply,
) -> Result<RestoreRole, JobError> {
    let is_dead = status.nodes.iter().any(|host| host.name == node && host.lease() == Some(LeaseState::Dead));
    if !is_dead {
        return Err(JobError::Elsewhere { instance, node });
    }
    if spec.restart {
        return Ok(RestoreRole::Moved);
    }

    let shown = status.instances.iter().find(|shown| shown.name == instance.to_string());
    let copied_at = shown.and_then(|shown| Some(shown.standby.as_ref()?.complete_at)).filter(|at| *at > 0);
    Err(match copied_at {
        Some(at) => JobError::LostWithCopy { instance, node, date: copy_date(at) },
        None => JobError::Lost { instance, node },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster in which beta has the volumes of `db-0`, and another host is dead.
    fn cluster(beta: LeaseState) -> proto::StatusReply {
        let host = |name: &str, lease: LeaseState| proto::Node {
            name: name.to_owned(),
            lease: lease.to_string(),
            ..<_>::default()
        };
        proto::StatusReply {
            nodes: vec![host("beta", beta), host("gamma", LeaseState::Dead)],
            instances: vec![proto::Instance { name: "db-0".to_owned(), ..<_>::default() }],
            ..<_>::default()
        }
    }

    fn restore(status: &proto::StatusReply) -> Result<RestoreRole, JobError> {
        role_away_from_home(&proto::VolumeJobSpec::default(), "db-0".parse().unwrap(), "beta".to_owned(), status)
    }

    fn restore_and_restart(status: &proto::StatusReply) -> Result<RestoreRole, JobError> {
        let spec = proto::VolumeJobSpec { restart: true, ..<_>::default() };
        role_away_from_home(&spec, "db-0".parse().unwrap(), "beta".to_owned(), status)
    }

    #[test]
    fn a_restore_moves_an_instance_only_from_a_dead_host() {
        for lease in [LeaseState::NoFence, LeaseState::Unarmed, LeaseState::Armed, LeaseState::Fenced] {
            let role = restore_and_restart(&cluster(lease));
            assert!(matches!(role, Err(JobError::Elsewhere { .. })), "{lease}: {role:?}");
        }
        assert_eq!(restore_and_restart(&cluster(LeaseState::Dead)).unwrap(), RestoreRole::Moved);
    }

    #[test]
    fn without_a_restart_a_restore_is_refused_and_offers_a_copy_that_was_complete() {
        let mut status = cluster(LeaseState::Dead);
        assert!(matches!(restore(&status), Err(JobError::Lost { .. })));

        status.instances[0].standby = Some(proto::Standby::default());
        assert!(matches!(restore(&status), Err(JobError::Lost { .. })));

        status.instances[0].standby = Some(proto::Standby { complete_at: 60_000, ..<_>::default() });
        assert!(matches!(restore(&status), Err(JobError::LostWithCopy { date, .. }) if date == "1970-01-01T00:01:00Z"));
    }
}
