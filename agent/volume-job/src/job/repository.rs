//! The jobs that concern a whole restic repository: its creation, its prune, and the record of its damage.
//!
//! The first two run on the first reachable host, by name, that has the repository on a server. That host runs one at a time.

use blixard_daemon::config::Config;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::targets::restic::client::ResticClient;
use blixard_host::backup::targets::restic::error::ResticError;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::progress::{VolumeProgress, VolumeStep};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};

use super::waiting::{LOCK_TIMEOUT, when_unobstructed};
use super::{JobError, JobOutcome};
use crate::cluster::BlockingClient;

pub struct RepositoryJob<'a> {
    pub config: &'a Config,
    pub cluster: &'a BlockingClient,
    pub progress: &'a VolumeProgress,
}

impl RepositoryJob<'_> {
    pub fn perform(&self, spec: &proto::VolumeJobSpec) -> Result<JobOutcome, JobError> {
        let settings = self.config.backups.restic.as_ref().ok_or(JobError::Unsupported)?;
        let client = ResticClient { settings, node: self.config.name(), cluster: self.cluster.overview()?.id };
        let volumes = VolumeDir::new(&self.config.node.data_dir);

        let message = match spec.operation() {
            Some(VolumeOperation::Initialize) => {
                client.initialize(self.progress)?;
                "the repository exists".to_owned()
            }
            Some(VolumeOperation::RecordDamage) => {
                volumes.distrust_backups(&settings.location(), spec.instance.parse().ok().as_ref())?;
                "this host's backups in the repository count as good only once they have been read back".to_owned()
            }
            _ => self.prune(spec, &client, &volumes)?,
        };
        Ok(JobOutcome { message, ..JobOutcome::default() })
    }

    /// Prunes the repository, or delegates that to an earlier host. Returns the job's message.
    fn prune(
        &self,
        spec: &proto::VolumeJobSpec,
        client: &ResticClient<'_>,
        volumes: &VolumeDir,
    ) -> Result<String, JobError> {
        if let Some(job) = self.delegate_prune(spec)? {
            return Ok(format!("{} prunes the repository, in job {}", job.host, job.id));
        }

        let pruned = when_unobstructed(LOCK_TIMEOUT, self.progress, || {
            self.progress.begin(VolumeStep::Pruning, 0);
            client.prune(self.progress)
        });
        if matches!(pruned, Err(OperationError::Restic(ResticError::Damaged { .. }))) {
            // Failures are ignored here: until the next prune, the report of the error has the same effect on every
            // host.
            _ = volumes.distrust_backups(&client.settings.location(), None);
            self.announce_damage();
        }
        pruned?;
        Ok("the repository was pruned".to_owned())
    }

    /// Has the repository created, until `exists` confirms that. An earlier host may have another repository.
    pub fn ensure_initialized(&self, mut exists: impl FnMut() -> bool) -> Result<(), JobError> {
        let own = self.config.name().to_string();
        // Only this host knows whether its directory is mounted.
        let is_local = self.config.backups.restic.as_ref().is_some_and(|restic| restic.local_path().is_some());
        let hosts = if is_local { Vec::new() } else { self.cluster.overview()?.reachable_hosts() };
        for host in hosts.into_iter().take_while(|host| *host < own).chain([own.clone()]) {
            let Some(job) = self.start_on(&host, VolumeOperation::Initialize)? else { continue };
            self.progress.begin(VolumeStep::Waiting, 0);
            self.progress.set_detail(format!("the creation of the repository by {}", job.host));
            let job = self.cluster.wait_for_job(job, self.progress)?;
            if exists() {
                return Ok(());
            }
            if host == own && job.state() != Some(JobState::Succeeded) {
                return Err(JobError::NotInitialized(job.message));
            }
        }
        Ok(())
    }

    /// Returns the job of an earlier host that prunes the same repository, unless this job is such a one.
    fn delegate_prune(&self, spec: &proto::VolumeJobSpec) -> Result<Option<proto::VolumeJob>, JobError> {
        if !spec.name.is_empty() || self.shared_name().is_none() {
            return Ok(None);
        }
        let hosts = self.cluster.overview()?.reachable_hosts();
        let mut earlier = hosts.iter().take_while(|host| host.as_str() < self.config.name().as_str());
        earlier.find_map(|host| self.start_on(host, VolumeOperation::Prune).transpose()).transpose()
    }

    fn announce_damage(&self) {
        let hosts = self.cluster.overview().map_or_default(|overview| overview.reachable_hosts());
        for host in hosts.iter().filter(|host| *host != self.config.name().as_str()) {
            _ = self.start_on(host, VolumeOperation::RecordDamage);
        }
    }

    fn shared_name(&self) -> Option<String> {
        self.config.backups.restic.as_ref()?.shared_name()
    }

    /// Returns `None` if `host` has no or another repository.
    fn start_on(&self, host: &str, operation: VolumeOperation) -> Result<Option<proto::VolumeJob>, JobError> {
        // A job with a name runs only on a host with the same address for the repository. A creation has none, because
        // two addresses may name one repository, which must still be created only once.
        let name = if operation == VolumeOperation::Prune { self.shared_name() } else { None };
        let spec = proto::VolumeJobSpec {
            target: TargetKind::Restic.as_str().to_owned(),
            name: name.unwrap_or_default(),
            ..proto::VolumeJobSpec::new(operation, &"")
        };

        match self.cluster.start_job(host, spec) {
            Err(error) if error.is_unsupported_job() => Ok(None),
            started => Ok(Some(started?)),
        }
    }
}
