//! The errors of volume jobs.

use blixard_host::account::AccountError;
use blixard_host::backup::error::OperationError;
use blixard_host::import::ImportError;
use blixard_host::import::seed::SeedError;
use blixard_host::relay::RelayError;
use blixard_host::run_dir::FileError;
use blixard_host::trial::TrialError;
use blixard_host::trial::isolation::Obstacle;
use blixard_host::trial::view::{ViewError, ViewLost};
use blixard_host::volumes::VolumesError;
use blixard_model::types::InstanceId;
use blixard_proto::api::VolumeJobRef;
use blixard_proto::client::{self, SocketError};

/// Why a job has not begun.
#[derive(Debug, thiserror::Error)]
pub enum JobStartError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("{0:?} is not the name of an instance")]
    InvalidInstance(String),
}

#[derive(Debug, thiserror::Error)]
#[error("cannot record the volume job\nhint: check that you are running as root")]
pub struct RecordError(#[source] pub(crate) FileError);

#[derive(Debug, thiserror::Error)]
#[error("the volumes of {instance} were changed, but its standby may still have the previous ones")]
pub struct DivergeError {
    pub(crate) instance: InstanceId,
    pub(crate) source: RelayError,
}

/// A failed request to the local agent.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Connect(SocketError),
    #[error("{}", client::rpc_message(.0))]
    Rpc(tonic::Status),
}

impl CallError {
    pub fn is_unreachable(&self) -> bool {
        self.status().is_none_or(client::is_unreachable)
    }

    pub fn is_unsupported_job(&self) -> bool {
        self.status().is_some_and(client::is_unsupported_job)
    }

    pub fn refusal_code(&self) -> Option<&str> {
        client::refusal_code(self.status()?)
    }

    const fn status(&self) -> Option<&tonic::Status> {
        match self {
            Self::Connect(_) => None,
            Self::Rpc(status) => Some(status),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("the job was killed, and what it left has been cleaned up\nhint: run the command again")]
    Killed,
    #[error(
        "the job was killed after it had replaced the volumes of {0}; the previous ones were set aside\nhint: check with \
         `blixard explain {0}` that it has started"
    )]
    KilledAfterReplacement(InstanceId),
    #[error(
        "the backup lacks {lacking}; the other volumes were saved in {location}, and no older backup was removed\nhint: \
         to back up the VM without a volume, list it in services.blixard.backups.exclude.{vm}; if it is missing, see \
         `blixard status`",
        vm = .instance.vm
    )]
    PartialBackup { instance: InstanceId, lacking: String, location: String },
    #[error("this host's agent does not know the operation or its target\nhint: check its version and configuration")]
    Unsupported,
    #[error(
        "the volumes of {instance} are on {node}\nhint: restore them there, or run `blixard node confirm-dead {node}` \
         if that host is lost"
    )]
    Elsewhere { instance: InstanceId, node: String },
    #[error("{instance} has moved to {node} meanwhile, with its volumes as they were\nhint: run the command again")]
    Moved { instance: InstanceId, node: String },
    #[error(
        "restarts of {instance} have interrupted its backup {attempts} times\nhint: see `blixard logs {instance}`, and \
         run `blixard volume backup {instance}` once it stays up or is stopped"
    )]
    KeepsRestarting { instance: InstanceId, attempts: u32 },
    #[error("{instance} has moved to {}, where job {} makes the backup", job.host, job.id)]
    HandedOver { instance: InstanceId, job: VolumeJobRef },
    #[error(
        "{instance} has moved to {host}, which cannot make the backup: {reason}\nhint: see `blixard doctor {host}`, and \
         run `blixard volume backup {instance}`"
    )]
    NotHandedOver { instance: InstanceId, host: String, reason: String },
    #[error(
        "the volumes of {instance} are on {node}\nhint: first run `blixard vm move {instance} --to {host}`, or \
         `blixard node confirm-dead {node}` if that host is lost"
    )]
    CopyElsewhere { instance: InstanceId, node: String, host: String },
    #[error(
        "the volumes of {instance} were on {node}, which is dead\nhint: add --restart to start it on this host instead"
    )]
    Lost { instance: InstanceId, node: String },
    #[error(
        "the volumes of {instance} were on {node}, which is dead\nhint: continue from its standby's copy with \
         `blixard volume accept-copy {instance} --date {date}`, or add --restart to discard that copy and start it on \
         this host"
    )]
    LostWithCopy { instance: InstanceId, node: String, date: String },
    #[error("{0} already has volumes on this host\nhint: choose another name with --as, or add --replace")]
    Exists(InstanceId),
    #[error("{0} has already run in this cluster\nhint: choose another name with --as, or stop it and add --replace")]
    Taken(InstanceId),
    #[error("{0} cannot get a copy of its own volumes\nhint: name another VM with --as, or omit --as")]
    CopyOntoItself(InstanceId),
    #[error("{0} does not exist, so there is nothing to replace\nhint: give --as the name of a VM, or omit --replace")]
    NothingToReplace(InstanceId),
    #[error("{0} has no volumes, so there is nothing to replace\nhint: name another VM with --as, or omit --replace")]
    NoVolumesToReplace(InstanceId),
    #[error(
        "{0} has no image with the name of one in the copy, so nothing would be replaced\n\
         hint: declare its volumes with the original's `image` names, and start it once"
    )]
    NoCommonImage(InstanceId),
    #[error("{vm} is not stopped, so its volumes cannot be replaced\nhint: first run `blixard vm stop {vm} --wait`")]
    RecipientRuns { vm: String },
    #[error(
        "the volumes of {instance} are on {node}\nhint: replace them there, or choose another name with --as; if \
         {node} is lost, restore under a new name without --replace, and give the VM that name"
    )]
    RecipientElsewhere { instance: InstanceId, node: String },
    #[error("{host} is a witness: it offers no CPUs, so no VM can run there\nhint: restore on a host that runs VMs")]
    Witness { host: String },
    #[error(
        "{0} has no snapshot from before the update\nhint: choose an earlier one with --to, which `blixard vm history` \
         lists, or roll back without --volumes; snapshotBeforeUpdate makes future updates wait for a snapshot"
    )]
    NoSnapshot(InstanceId),
    #[error(
        "{0} has only automatic restore points\nhint: select one by its name or time with --at; `blixard vm history` \
         lists them"
    )]
    OnlyRestorePoints(InstanceId),
    #[error("{location} has none from {} or earlier\nhint: `blixard vm history` lists them", blixard_proto::state::copy_date(*until))]
    NoneUntil { location: String, until: u64 },
    #[error("snapshot {0} has not recorded its release\nhint: `blixard volume rollback` restores only its data")]
    NoRelease(String),
    #[error(
        "the host with the volumes of {0} is lost\nhint: first restore the data with `blixard volume rollback --restart`"
    )]
    NotAtHome(InstanceId),
    #[error(
        "a deployment or another rollback has changed the VM meanwhile, so the volumes of {0} are unchanged\n\
         hint: see `blixard vm history`, and run the command again"
    )]
    Superseded(InstanceId),
    #[error("the restore point has given way to another operation")]
    GaveWay,
    #[error(
        "snapshot {name} is on {host}, which is unreachable\nhint: start or upgrade {host}; `blixard volume snapshots` \
         shows where each snapshot is"
    )]
    SnapshotUnreachable { name: String, host: String },
    #[error("the snapshot is on {host}, which has not deleted it: {message}")]
    NotDeleted { host: String, message: String },
    #[error(
        "the VM declares no source for {image}\nhint: set image.source, or the source in image.extraDisks, or \
         select another disk with --image"
    )]
    NoSource { image: String },
    #[error("this host does not have the runner of {0}\nhint: start the VM, and run the command again with --restart")]
    NoRunner(InstanceId),
    #[error(transparent)]
    Seed(SeedError),
    #[error("the VM has no earlier configuration to roll back to")]
    NoRollback,
    #[error("the job of another replica on {host} did not succeed: {message}")]
    Peer { host: String, message: String },
    #[error("{0} did not restart in time, so its volumes are unchanged\nhint: run `blixard explain {0}`")]
    NotRestarted(InstanceId),
    #[error(
        "{0} could not start again, so its volumes are unchanged\nhint: see `blixard explain {0}`; to replace them anyway, \
         stop the VM first"
    )]
    WouldStayDown(InstanceId),
    #[error(
        "the new volumes were not put in place, so {0} keeps its own\nhint: see `journalctl -u blixard` on its host"
    )]
    NotReplaced(InstanceId),
    #[error(
        "the configuration has already been rolled back, without the volumes\nhint: run `blixard volume rollback {instance} \
         {snapshot} --restart`"
    )]
    RolledBackWithoutVolumes { instance: InstanceId, snapshot: String },
    #[error(
        "the volumes of {0} were replaced, but this host's agent did not report them to the cluster within one minute\n\
         hint: see `journalctl -u blixard`, and start the VM only after `blixard volume ls` lists the volumes"
    )]
    NotReported(InstanceId),
    #[error(
        "the volumes of {instance} were replaced, but it did not start: {reason}\nhint: run `blixard explain {instance}`"
    )]
    NotStarted { instance: InstanceId, reason: String },
    #[error("the repository cannot be created: {0}")]
    NotInitialized(String),
    #[error("this host is not a member of a cluster\nhint: see `blixard status`")]
    NoCluster,
    #[error("it has no standby\nhint: set volumes.replicas = 2 for the VM")]
    NoStandby,
    #[error("its copy on {host} is not in sync\nhint: wait for the resync; `blixard status` shows its progress")]
    OutOfSync { host: String },
    #[error(
        "the copy of {images} on {host} differs in up to {differing_bytes} bytes, so it is set aside and a new \
         one is made\nhint: check the disks and the memory of both hosts, and the VM's data; `blixard status` shows how \
         to choose a version"
    )]
    CopyDiffers { host: String, images: String, differing_bytes: u64 },
    #[error("{0} is moving to another host\nhint: wait for the move, or run `blixard vm move {0} --cancel`")]
    Moving(InstanceId),
    #[error(transparent)]
    Relay(RelayError),
    #[error(
        "the volumes of {instance} are on shared storage at {mount_point}\nhint: use the storage's own snapshots and \
         backups, or copy the images while the VM is stopped"
    )]
    SharedStorage { instance: InstanceId, mount_point: String },
    #[error("{0}")]
    Aborted(String),
    #[error(transparent)]
    Copy(#[from] TestCopyError),
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error(transparent)]
    Cluster(#[from] CallError),
    #[error(transparent)]
    Diverge(#[from] DivergeError),
    #[error(transparent)]
    Import(ImportError),
    #[error(transparent)]
    Operation(#[from] OperationError),
    #[error(transparent)]
    Record(FileError),
}

/// Why a test copy has not started, has ended, or has not passed its test.
#[derive(Debug, thiserror::Error)]
pub enum TestCopyError {
    #[error("it cannot be isolated")]
    NotIsolated(#[from] Obstacle),
    #[error("it has no readiness check\nhint: set its `ready`, or import the guest module and give it a tap")]
    NoCheck,
    #[error("its volumes are not on this host\nhint: see `blixard volume ls`, and run the command again")]
    NoVolumes,
    #[error("its volume {new:?} would start without data, which may be in the unused {old:?}")]
    Renamed { old: String, new: String },
    #[error("its system uses no image of the backup")]
    UnusedBackup,
    #[error("the copy needs {needed_mib} MiB of memory, but only {available_mib} MiB are available on its host")]
    NoMemory { needed_mib: u64, available_mib: u64 },
    #[error("the copy was ended, because the disk of the volumes is almost full")]
    DiskFull,
    #[error("the copy has reached its time limit of {0}\nhint: choose a longer one with --timeout")]
    TimedOut(String),
    #[error("the copy was ended")]
    Lost(#[from] ViewLost),
    #[error("the copy has ended: {0}")]
    Exited(String),
    #[error("{0}")]
    Failed(String),
    #[error(
        "{reason}\nhint: the copy had no network, which also fails a download or a login to another machine; its \
         console is in `journalctl -u {unit}` on {host}"
    )]
    FailedInIsolation { reason: String, unit: String, host: String },
    #[error(
        "{0}\nhint: migrate the data, or keep the service on its directory; a dump counts only next to that directory"
    )]
    DataLeftBehind(String),
    #[error(
        "it does not become ready in isolation, even as it runs now: {0}\nhint: a copy has no network; if the VM needs \
         one to start, take a snapshot before you update it"
    )]
    ControlFailed(String),
    #[error("{reason}; the control has no result: {cause}")]
    NoControl { reason: String, cause: String },
    #[error(transparent)]
    Trial(#[from] TrialError),
    #[error(transparent)]
    View(#[from] ViewError),
}

impl From<VolumesError> for JobError {
    fn from(error: VolumesError) -> Self {
        Self::Operation(error.into())
    }
}

impl JobError {
    /// Returns whether a test copy could not read the backup from which it boots.
    pub(crate) const fn is_damaged_backup(&self) -> bool {
        matches!(
            self,
            Self::Operation(OperationError::Damaged { .. })
                | Self::Copy(TestCopyError::Lost(ViewLost::Unreadable { .. }))
        )
    }

    /// Returns whether a system would not find the data of a volume.
    pub(crate) const fn lacks_volume(&self) -> bool {
        matches!(
            self,
            Self::Copy(TestCopyError::Renamed { .. })
                | Self::Operation(OperationError::Volumes(VolumesError::Missing { .. }))
        )
    }

    pub fn is_cancellation(&self) -> bool {
        matches!(self, Self::Operation(OperationError::Cancelled(_)) | Self::HandedOver { .. } | Self::GaveWay)
    }
}
