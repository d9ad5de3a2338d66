//! The records of this host's volume jobs: backups, restores, snapshots and so on. They are files in the run directory.
//!
//! ```text
//!   volume-jobs/ID.job      the request, the progress and the outcome
//!   volume-jobs/ID.lock     locked by the process that runs the job, which alone writes the record
//!   volume-jobs/ID.cancel   asks that process to stop
//!   volume-jobs/ID.renewed  when the command of a test copy was last heard from
//! ```
//!
//! A job that is running according to its record, but is not locked, was killed. The agent then starts its unit again,
//! which cleans up. Neither a closed terminal nor an agent restart affects a job.

pub(crate) mod changes;
mod events;
pub(crate) mod failed_backups;
pub mod host;
pub(crate) mod memory;
pub mod plan;
pub(crate) mod queued_backups;
pub mod retry;
pub(crate) mod supervisor;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use blixard_host::run_dir::{self, FileError, RunDir};
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::random_hex;
use blixard_model::types::{BootTime, InstanceId};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_sys::{ErrorText, boot_time, wall_clock};
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// A host remembers this many finished jobs, and up to `MAX_FINISHED` that are younger than `MIN_RETENTION`, because
/// their client may still be waiting for another host.
const MIN_FINISHED: usize = 100;
const MAX_FINISHED: usize = 2000;
const MIN_RETENTION: Duration = Duration::from_hours(24);
/// How long a test copy outlives its command. A rehearsal or boot test so survives a restart of the agent.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);
const FLOOR_STEP_BYTES: u64 = 4 << 20;

/// Why a job must stop.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StopRequest {
    Cancel,
    /// The user has finished with a test copy, so its job succeeds.
    Done,
    /// The job fails with this error.
    Abort(String),
}

/// The id of a job: 8 to 32 hexadecimal digits. The client chooses it, so that a repeated request starts no second job.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct JobId(String);

#[derive(Debug, thiserror::Error)]
#[error("invalid job id {0:?}: expected 8 to 32 hexadecimal digits\nhint: `blixard volume jobs` lists the jobs")]
pub struct InvalidJobId(String);

impl JobId {
    pub fn random() -> Self {
        Self(random_hex(5))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for JobId {
    type Err = InvalidJobId;

    fn from_str(text: &str) -> Result<Self, InvalidJobId> {
        let is_valid =
            (8..=32).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_valid { Ok(Self(text.to_owned())) } else { Err(InvalidJobId(text.chars().take(40).collect())) }
    }
}

/// The contents of `ID.job`. It is protobuf, so that a job can outlive an upgrade of the agent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JobRecord {
    #[prost(message, required, tag = "1")]
    pub job: proto::VolumeJob,
    /// The boot clock at the job's creation, which orders jobs.
    #[prost(uint64, tag = "2")]
    pub created_ns: u64,
    /// The inode of the staged volume directory, which shows whether it has replaced the instance's.
    #[prost(uint64, tag = "4")]
    pub staged_inode: u64,
    /// The same for a directory that is a file system of its own, and so keeps its inode.
    #[prost(uint64, tag = "5")]
    pub staged_id: u64,
    /// Whether the job's end has yet to be recorded in the cluster's events.
    #[prost(bool, tag = "6")]
    pub needs_event: bool,
    #[prost(message, optional, tag = "7")]
    pub trial: Option<proto::TrialSpec>,
    /// It is not part of `job`, because only an admin may read a guest's logs.
    #[prost(message, optional, tag = "8")]
    pub trial_status: Option<proto::TrialStatus>,
    /// Whether a test copy may have left a snapshot in the hypervisor of its original.
    #[prost(bool, tag = "9")]
    pub has_viewed_original: bool,
    /// Whether the record is that of a failed backup, which was put back after a reboot.
    #[prost(bool, tag = "10")]
    pub is_restored: bool,
    /// For a rollback with its release, the VM's declaration as JSON.
    #[prost(string, tag = "11")]
    pub release: String,
}

impl JobRecord {
    pub fn new(host: &str, id: &JobId, spec: proto::VolumeJobSpec, state: JobState) -> Self {
        let host = host.to_owned();
        let id = id.0.clone();
        let started_at = wall_clock::now();
        let job =
            proto::VolumeJob { host, id, spec: Some(spec), state: state.to_string(), started_at, ..<_>::default() };
        Self { job, created_ns: boot_time::now().0, needs_event: true, ..Self::default() }
    }

    /// Ends the job without success, in the state `Failed` or `Cancelled`.
    pub fn fail(&mut self, state: JobState, ErrorText { message, hint }: ErrorText) {
        self.job.state = state.to_string();
        self.job.progress = None;
        self.job.message = message;
        self.job.hint = hint.unwrap_or_default();
    }
}

/// A job, and whether a process was running it when it was read.
#[derive(Debug)]
pub struct ObservedJob {
    pub id: JobId,
    pub record: JobRecord,
    pub has_process: bool,
}

impl ObservedJob {
    /// Returns the instance and the configured target of a backup that is queued or running.
    pub fn unfinished_backup(&self) -> Option<(InstanceId, TargetKind)> {
        let job = &self.record.job;
        if job.operation() != Some(VolumeOperation::Backup) || job.is_finished() {
            return None;
        }
        let spec = job.spec.as_ref()?;
        Some((spec.instance.parse().ok()?, TargetKind::from_name(&spec.target)?))
    }
}

#[derive(Clone, Debug)]
pub struct JobDir(RunDir);

/// The right to write a job's record, until it is dropped or the process exits.
#[derive(Debug)]
pub struct JobLock {
    _lock: File,
    path: PathBuf,
}

impl JobDir {
    pub fn new(run_dir: &RunDir) -> Self {
        Self(run_dir.clone())
    }

    pub const fn run_dir(&self) -> &RunDir {
        &self.0
    }

    fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.volume_jobs())
    }

    fn path(&self, id: &JobId, extension: &str) -> PathBuf {
        self.0.volume_jobs().join(&id.0).with_extension(extension)
    }

    fn open_lock(&self, id: &JobId) -> Result<File, FileError> {
        let path = self.path(id, "lock");
        let opened = self.create().and_then(|()| OpenOptions::new().append(true).create(true).open(&path));
        opened.map_err(|source| FileError::Write { path, source })
    }

    /// Waits until no other process runs the job.
    ///
    /// # Errors
    /// The lock file cannot be created.
    pub fn lock(&self, id: &JobId) -> Result<JobLock, FileError> {
        let file = self.open_lock(id)?;
        file.lock().map_err(|source| FileError::Write { path: self.path(id, "lock"), source })?;
        Ok(JobLock { _lock: file, path: self.path(id, "job") })
    }

    /// Like [`Self::lock`], but returns `None` if another process runs the job.
    ///
    /// # Errors
    /// The lock file cannot be created.
    pub fn try_lock(&self, id: &JobId) -> Result<Option<JobLock>, FileError> {
        let file = self.open_lock(id)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(JobLock { _lock: file, path: self.path(id, "job") })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(source)) => Err(FileError::Write { path: self.path(id, "lock"), source }),
        }
    }

    /// Returns a job's record, or `None` if it has none that can be read.
    pub fn read(&self, id: &JobId) -> Option<JobRecord> {
        JobRecord::decode(&*fs::read(self.path(id, "job")).ok()?).ok()
    }

    /// Returns all jobs, oldest first.
    pub fn all(&self) -> Vec<ObservedJob> {
        let names = fs::read_dir(self.0.volume_jobs()).into_iter().flatten().flatten();
        let ids = names.filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".job")?.parse().ok());
        let mut jobs: Vec<_> = ids.filter_map(|id| self.observe(id)).collect();
        jobs.sort_by_key(|job| job.record.created_ns);
        jobs
    }

    fn observe(&self, id: JobId) -> Option<ObservedJob> {
        let record = self.read(&id)?;
        if record.job.is_finished() {
            return Some(ObservedJob { id, record, has_process: false });
        }
        // Read again under the lock, because the job may have started or finished meanwhile.
        let lock = self.try_lock(&id).ok()?;
        Some(ObservedJob { record: self.read(&id)?, has_process: lock.is_none(), id })
    }

    /// Asks a job to stop, unless it has been asked already.
    ///
    /// # Errors
    /// The request cannot be written.
    pub fn stop(&self, id: &JobId, request: &StopRequest) -> Result<(), FileError> {
        if self.stop_request(id).is_some() { Ok(()) } else { run_dir::write(&self.path(id, "cancel"), request) }
    }

    pub fn stop_request(&self, id: &JobId) -> Option<StopRequest> {
        // A request that cannot be parsed must still stop the job.
        Some(serde_json::from_slice(&fs::read(self.path(id, "cancel")).ok()?).unwrap_or(StopRequest::Cancel))
    }

    /// Records that the command of a test copy is still running.
    ///
    /// # Errors
    /// That cannot be written.
    pub fn renew(&self, id: &JobId) -> Result<(), FileError> {
        self.create().map_err(|source| FileError::Write { path: self.0.volume_jobs(), source })?;
        run_dir::write(&self.path(id, "renewed"), &boot_time::now().0)
    }

    /// Returns whether the command of a test copy has stopped renewing it.
    pub fn is_abandoned(&self, id: &JobId, now: BootTime) -> bool {
        let renewed_ns = run_dir::read(&self.path(id, "renewed")).ok().flatten().unwrap_or_default();
        Duration::from_nanos(now.0.saturating_sub(renewed_ns)) > RENEWAL_TIMEOUT
    }

    /// Deletes the oldest finished jobs among `jobs`, which are sorted oldest first.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn expire(&self, jobs: &[ObservedJob], now: BootTime) -> Result<(), FileError> {
        let is_expired = |(newer, job): &(usize, &ObservedJob)| {
            let age = Duration::from_nanos(now.0.saturating_sub(job.record.created_ns));
            *newer >= MAX_FINISHED || *newer >= MIN_FINISHED && (age > MIN_RETENTION || job.record.job.is_listing())
        };
        let finished = jobs.iter().rev().filter(|job| job.record.job.is_finished());
        // Listings count separately, because an open window of the web UI would otherwise displace all other jobs.
        let (listings, others): (Vec<_>, Vec<_>) = finished.partition(|job| job.record.job.is_listing());
        let ranked = listings.into_iter().enumerate().chain(others.into_iter().enumerate());
        ranked.filter(is_expired).try_for_each(|(_, job)| self.remove(&job.id))
    }

    /// Deletes the files of a finished job.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn remove(&self, id: &JobId) -> Result<(), FileError> {
        ["cancel", "renewed", "lock", "job"].iter().try_for_each(|extension| run_dir::remove(&self.path(id, extension)))
    }

    /// Returns the space that restore points must leave free, as the agent has last computed it.
    pub fn floor(&self) -> Option<u64> {
        run_dir::read(&self.0.restore_point_floor()).ok().flatten()
    }

    /// # Errors
    /// The file cannot be written.
    pub fn set_floor(&self, bytes: u64) -> Result<(), FileError> {
        // Each write wakes the requests that wait for a job, so only a change of some size is recorded.
        let bytes = bytes.next_multiple_of(FLOOR_STEP_BYTES);
        if self.floor() == Some(bytes) {
            return Ok(());
        }
        self.create().map_err(|source| FileError::Write { path: self.0.volume_jobs(), source })?;
        run_dir::write(&self.0.restore_point_floor(), &bytes)
    }
}

impl JobLock {
    /// Replaces the job's record.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn write(&self, record: &JobRecord) -> Result<(), FileError> {
        run_dir::write_bytes(&self.path, &record.encode_to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(jobs: &JobDir, state: JobState) -> (JobId, JobLock) {
        let id = JobId::random();
        let lock = jobs.lock(&id).unwrap();
        lock.write(&JobRecord::new("alpha", &id, proto::VolumeJobSpec::default(), state)).unwrap();
        (id, lock)
    }

    #[test]
    fn an_id_cannot_name_another_file_or_unit() {
        for text in ["", "abc", "../../../etc", "0123456789.job", "ABCDEF0123", &"a".repeat(33)] {
            text.parse::<JobId>().unwrap_err();
        }
        JobId::random().as_str().parse::<JobId>().unwrap();
    }

    #[test]
    fn the_first_reason_to_stop_counts_and_an_empty_one_cancels() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        let (id, _lock) = add(&jobs, JobState::Running);
        assert_eq!(jobs.stop_request(&id), None);
        let evicted = StopRequest::Abort("no memory".to_owned());
        for request in [&evicted, &StopRequest::Done] {
            jobs.stop(&id, request).unwrap();
        }
        assert_eq!(jobs.stop_request(&id), Some(evicted));
        fs::write(jobs.path(&id, "cancel"), "").unwrap();
        assert_eq!(jobs.stop_request(&id), Some(StopRequest::Cancel));
    }

    #[test]
    fn a_copy_is_abandoned_some_time_after_its_last_renewal() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        let id = JobId::random();
        let before = boot_time::now();
        jobs.renew(&id).unwrap();
        let after = |start: BootTime, seconds: u64| jobs.is_abandoned(&id, BootTime(start.0 + seconds * 1_000_000_000));
        assert!(!after(before, 19) && after(boot_time::now(), 21));
    }

    #[test]
    fn listings_displace_no_other_job() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        let (backup, _) = add(&jobs, JobState::Failed);
        let listing = proto::VolumeJobSpec { operation: VolumeOperation::ListBackups.to_string(), ..<_>::default() };
        for _ in 0..=MIN_FINISHED {
            let id = JobId::random();
            let record = JobRecord::new("alpha", &id, listing.clone(), JobState::Succeeded);
            jobs.lock(&id).unwrap().write(&record).unwrap();
        }
        jobs.expire(&jobs.all(), BootTime(u64::MAX)).unwrap();
        assert!(jobs.read(&backup).is_some());
        assert_eq!(jobs.all().len(), MIN_FINISHED + 1);
    }

    #[test]
    fn only_the_oldest_finished_jobs_expire() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        let (running, _lock) = add(&jobs, JobState::Running);
        let finished: Vec<_> = (0..=MIN_FINISHED).map(|_| add(&jobs, JobState::Succeeded).0).collect();
        jobs.expire(&jobs.all(), boot_time::now()).unwrap();
        assert_eq!(jobs.all().len(), MIN_FINISHED + 2);
        jobs.expire(&jobs.all(), BootTime(u64::MAX)).unwrap();
        let left = jobs.all();
        assert!(left[0].id == running && left[0].has_process);
        assert_eq!(left[1..].iter().map(|job| job.id.clone()).collect::<Vec<_>>(), finished[1..]);
    }
}
