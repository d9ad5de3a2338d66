//! The jobs that take, list and delete snapshots. They see those of all hosts, as rollbacks do.

use std::collections::BTreeSet;

use blixard_host::backup::error::OperationError;
use blixard_host::backup::operation::{Made, Operation};
use blixard_host::backup::snapshot_index::{HostListing, Listings, Located, merge};
use blixard_host::backup::snapshots::MAX_SNAPSHOTS;
use blixard_host::backup::targets::{BackupStore as _, PieceEncoding};
use blixard_host::volumes::lock::PreemptibleHolder;
use blixard_model::types::{NodeName, StorePath};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};

use super::backups::OpenTarget;
use super::waiting::when_unobstructed;
use super::{JobError, JobOutcome, PREEMPTION_WAIT, VolumeJobRun};
use crate::UpdateSnapshot;

mod base;
mod release;
mod restore_points;
mod store;

use store::AllSnapshots;

impl VolumeJobRun {
    /// Lists the snapshots of all hosts, and returns a warning for each host that does not respond.
    fn find_snapshots(&self) -> Result<(AllSnapshots<'_>, Vec<String>), JobError> {
        let own = self.config.name();
        let mut listings = Listings::from([(own.clone(), HostListing::read(&self.volumes, &self.source)?)]);

        let members = if self.spec.local_only { Vec::new() } else { self.cluster.overview()?.hosts };
        let mut others = Vec::new();
        let mut unreachable = BTreeSet::new();
        for member in members.iter().filter(|member| member.name != own.as_str()) {
            let Ok(host) = member.name.parse::<NodeName>() else { continue };
            if member.alive {
                others.push(host);
            } else {
                unreachable.insert(host);
            }
        }
        let mut warnings: Vec<_> =
            unreachable.iter().map(|host| format!("{host} is unreachable, and may have further snapshots")).collect();

        let replies = self.cluster.host_snapshots(&others, &self.source)?;
        for (host, reply) in others.into_iter().zip(replies) {
            let listing = match reply {
                Ok(json) => serde_json::from_slice::<HostListing>(&json).map_err(|error| error.to_string()),
                Err(status) => Err(status.message().to_owned()),
            };
            match listing {
                Ok(listing) => {
                    listings.insert(host, listing);
                }
                Err(why) => {
                    warnings.push(format!("cannot list the snapshots on {host}: {why}"));
                    unreachable.insert(host);
                }
            }
        }

        // The host with the volumes has the current index, so those of the other hosts may be outdated.
        self.volumes.index_snapshots(&self.source, own, &listings);
        if self.volumes.has_index(&self.source) {
            for (host, listing) in &mut listings {
                if host != own {
                    listing.forget_index();
                }
            }
        }

        // An indexed host without a listing has been removed from the cluster, or is unreachable.
        if !self.spec.local_only {
            let indexed = listings.values().flat_map(HostListing::indexed_hosts);
            unreachable.extend(indexed.filter(|host| !listings.contains_key(*host)).cloned());
        }
        Ok((AllSnapshots::new(self, merge(&listings, &unreachable)), warnings))
    }

    pub(super) fn plan_rollback(&self) -> Result<JobOutcome, JobError> {
        let (source, warnings) = self.rollback_source()?;
        let mut planned = self.plan_restore(source)?;
        planned.warnings.extend(warnings);
        Ok(planned)
    }

    /// Returns the snapshots of all hosts that the job may mean, and warnings if a later one may exist. Fails if the one
    /// that it means is unreachable.
    pub(super) fn rollback_source(&self) -> Result<(OpenTarget<'_>, Vec<String>), JobError> {
        let (mut all, warnings) = self.find_snapshots()?;
        if self.name().is_none() && !all.located().is_empty() {
            all.forget_implicit();
            if all.located().is_empty() {
                return Err(JobError::OnlyRestorePoints(self.source.clone()));
            }
        }

        let named = self.name().and_then(|name| all.find(name));
        let is_in_time = |found: &&Located| self.name().is_none() || found.stored.created_at.0 <= self.spec.until;
        named.or_else(|| all.located().iter().rfind(is_in_time)).map_or(Ok(()), ensure_reachable)?;
        let warnings = if named.is_some() { Vec::new() } else { warnings };
        Ok((OpenTarget { store: Box::new(all), operation: self.operation() }, warnings))
    }

    /// Like [`Self::rollback_source`], for the snapshot with the data that `runner` left before an update.
    pub(super) fn undo_source(&self, runner: &StorePath) -> Result<(OpenTarget<'_>, Vec<String>), JobError> {
        let (all, warnings) = self.find_snapshots()?;
        let automatic: Vec<_> = all.located().iter().filter(|found| found.stored.updated_from.is_some()).collect();
        let needed = automatic.iter().rfind(|found| found.stored.updated_from.as_ref() == Some(runner));

        // If no other runner has started since that snapshot, the volumes are used as they are.
        let is_unused = self.has_data_of(runner) && needed == automatic.last();
        if !is_unused && let Some(needed) = needed {
            ensure_reachable(needed)?;
        }

        Ok((OpenTarget { store: Box::new(all), operation: self.operation() }, warnings))
    }

    pub(super) fn snapshot(&self) -> Result<JobOutcome, JobError> {
        // Every release reads a snapshot without pieces, so an agent that does not respond is no reason to fail.
        let encoding = self.cluster.overview().map_or(PieceEncoding::Raw, |overview| PieceEncoding::at(overview.level));
        let operation = Operation { encoding, ..self.operation() };
        // The snapshots of an update must depend neither on a quorum nor on other hosts.
        let made = match self.local.update {
            None => {
                let name = self.unused_name()?;
                Some(self.when_store_is_free(|| operation.snapshot(Some(&name)))?)
            }
            Some(UpdateSnapshot::Base) => self.take_base(&operation)?,
            Some(UpdateSnapshot::Final) => {
                self.volumes.preempt_holder(&self.instance, PreemptibleHolder::Schedule);
                let rollback_runner = self.rollback_runner().ok().flatten();
                Some(self.when_store_is_free(|| operation.snapshot_before_update(rollback_runner.as_ref()))?)
            }
        };
        let Some(Made { entry, warnings }) = made else {
            let message = format!("{} needs no snapshot before it stops", self.instance);
            return Ok(JobOutcome { message, ..JobOutcome::default() });
        };

        let message = format!("snapshot \"{}\" of {} was taken", entry.name, self.instance);
        let own = OpenTarget { store: Box::new(operation.snapshots()), operation };
        Ok(JobOutcome { message, warnings, backups: self.describe(&own, vec![(entry, None)]) })
    }

    /// Waits for the agent or the schedule to finish with the snapshots, from which either may be removing a point.
    fn when_store_is_free<T>(&self, work: impl FnMut() -> Result<T, OperationError>) -> Result<T, OperationError> {
        when_unobstructed(PREEMPTION_WAIT, &self.progress, work)
    }

    /// Returns the name for a new snapshot, which no host has used.
    fn unused_name(&self) -> Result<String, JobError> {
        let (all, _) = self.find_snapshots()?;
        let is_manual = |found: &&Located| !found.stored.is_implicit && found.stored.updated_from.is_none();
        let catalog = all.catalog(&self.progress)?;
        match self.name() {
            Some(name) if catalog.get(name).is_some() => Err(OperationError::NameTaken(name.to_owned()).into()),
            _ if all.located().iter().filter(is_manual).count() >= MAX_SNAPSHOTS => {
                Err(OperationError::TooManySnapshots(MAX_SNAPSHOTS).into())
            }
            name => Ok(name.map_or_else(|| catalog.free_name(self.operation().now, ""), str::to_owned)),
        }
    }

    pub(super) fn list_snapshots(&self) -> Result<JobOutcome, JobError> {
        let (all, warnings) = self.find_snapshots()?;
        let located = all.located().to_vec();
        let target = OpenTarget { store: Box::new(all), operation: self.operation() };
        let mut backups = self.describe(&target, target.operation.list(&*target.store)?);
        for (shown, found) in backups.iter_mut().zip(located).filter(|(_, found)| !found.is_reachable) {
            shown.host = found.stored.host.to_string();
            shown.created_at = found.stored.created_at.0;
            shown.damage.clear();
            shown.unreachable = true;
            shown.is_restore_point = found.stored.is_implicit;
        }
        Ok(JobOutcome { warnings, backups, ..JobOutcome::default() })
    }

    pub(super) fn delete_snapshot(&self) -> Result<JobOutcome, JobError> {
        let (all, _) = self.find_snapshots()?;
        all.catalog(&self.progress)?.find(&self.spec.name).map_err(OperationError::from)?;
        let found = all.find(&self.spec.name).expect("the catalog has it");
        let is_member = |host: &NodeName| {
            Ok::<_, JobError>(self.cluster.overview()?.hosts.iter().any(|member| member.name == host.as_str()))
        };
        if found.stored.host == *self.config.name() {
            self.when_store_is_free(|| self.operation().delete_snapshot(&found.stored.name))?;
        } else if !is_member(&found.stored.host)? {
            self.volumes.forget_snapshot(&self.instance, &found.stored);
        } else {
            ensure_reachable(found)?;
            self.delete_elsewhere(found)?;
            // This updates the index.
            self.find_snapshots()?;
        }
        let message = format!("snapshot \"{}\" of {} was deleted", self.spec.name, self.instance);
        Ok(JobOutcome { message, ..JobOutcome::default() })
    }

    fn delete_elsewhere(&self, found: &Located) -> Result<(), JobError> {
        let spec = proto::VolumeJobSpec {
            name: found.stored.name.clone(),
            local_only: true,
            ..proto::VolumeJobSpec::new(VolumeOperation::DeleteSnapshot, &self.instance)
        };
        let job = self.cluster.start_job(found.stored.host.as_str(), spec)?;
        let job = self.cluster.wait_for_job(job, &self.progress)?;
        if job.state() == Some(JobState::Succeeded) {
            return Ok(());
        }
        Err(JobError::NotDeleted { host: job.host, message: job.message })
    }
}

fn ensure_reachable(found: &Located) -> Result<(), JobError> {
    if found.is_reachable {
        return Ok(());
    }
    Err(JobError::SnapshotUnreachable { name: found.entry.name.clone(), host: found.stored.host.to_string() })
}
