//! Turns a volume command into jobs: finds the hosts, runs or starts the jobs there, and reports their outcomes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_daemon::config::Config;
use blixard_daemon::volume_jobs::JobId;
use blixard_daemon::volume_jobs::host::substitute;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_model::types::{InstanceId, NodeName};
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::long_poll::PollPacer;
use blixard_proto::problem::ProblemCode;
use blixard_proto::state::{JobState, LeaseState, VolumeOperation, VolumeState};
use blixard_sys::ErrorText;
use blixard_volume_job::{AgentSocket, LocalOptions, PreparedJob, is_configured};
use clap::Args;
use clap::builder::PossibleValuesParser;

use super::list_volumes;
use super::meter::{Meter, interrupted, run_job};
use crate::client::lookup::status_at;
use crate::client::{Client, HEADERS, connect};
use crate::error::code::ErrorCode;
use crate::error::{CliError, CliResult, NotLocal};
use crate::options::{OutputFormat, WaitByDefault, WriteOptions};
use crate::output::error::ErrorReport;
use crate::output::plan::write_err;
use crate::output::volumes::{active_job, job_json, plain};

/// How long a job's host may be unreachable, for example while its agent restarts, before the command stops waiting.
pub const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The options that select a backup target. The command's own `directory` argument is the alternative.
#[derive(Args, Debug)]
pub struct TargetArgs {
    /// Configured target to use [default: the directory if the host has one, else restic]
    #[arg(long, value_name = "KIND", conflicts_with = "directory", value_parser = PossibleValuesParser::new(TargetKind::ALL.map(TargetKind::as_str)))]
    target: Option<String>,
    /// Host that runs the job [default: the host that has the volumes]
    #[arg(long, value_name = "HOST", conflicts_with = "directory")]
    on: Option<NodeName>,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
}

/// Where a command's jobs run.
pub enum Place {
    /// In this process, with a directory from the command line.
    Here(Box<Config>, LocalOptions),
    /// In units on the hosts that have the volumes, or on this host. The string names a target, or is empty.
    Units(Option<NodeName>, String),
}

/// The place of jobs that use no backup target.
pub const OWN_HOSTS: Place = Place::Units(None, String::new());

/// A job that is yet to be run or started.
pub struct VolumeJobRequest {
    pub host: String,
    pub id: JobId,
    pub spec: proto::VolumeJobSpec,
}

/// Makes each job wait for the others, so that all replicas of a VM are rolled back or none.
pub fn join_as_peers(requests: &mut [VolumeJobRequest]) {
    let reference = |request: &VolumeJobRequest| proto::VolumeJobRef {
        host: request.host.clone(),
        id: request.id.as_str().to_owned(),
        wait_ms: 0,
    };
    let all: Vec<_> = requests.iter().map(reference).collect();
    for request in requests {
        request.spec.peers = all.iter().filter(|peer| peer.id != request.id.as_str()).cloned().collect();
    }
}

impl TargetArgs {
    pub fn place(&self, directory: Option<&Path>, next_within: Option<Duration>) -> Result<Place, CliError> {
        let Some(directory) = directory else {
            return Ok(Place::Units(self.on.clone(), self.target.clone().unwrap_or_default()));
        };
        let local = LocalOptions { directory: Some(directory.to_owned()), next_within, ..LocalOptions::default() };
        Ok(Place::Here(Box::new(Config::load(&self.config).map_err(CliError::Config)?), local))
    }
}

/// How long a command waits for its jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    UntilStarted,
    UntilFinished,
}

impl From<WaitByDefault> for Wait {
    fn from(flags: WaitByDefault) -> Self {
        if flags.waits() { Self::UntilFinished } else { Self::UntilStarted }
    }
}

/// Whether a job is for an instance itself, or makes a copy of it under another name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Original,
    Copy,
}

impl Place {
    pub fn host(&self) -> Option<&NodeName> {
        match self {
            Self::Here(config, _) => Some(config.name()),
            Self::Units(host, _) => host.as_ref(),
        }
    }

    fn request(&self, operation: VolumeOperation, instance: &InstanceId, host: String) -> VolumeJobRequest {
        let target = match self {
            Self::Here(config, LocalOptions { directory: Some(directory), .. }) if is_configured(config, directory) => {
                TargetKind::Directory.as_str().to_owned()
            }
            Self::Here(..) => String::new(),
            Self::Units(_, target) => target.clone(),
        };
        VolumeJobRequest {
            host,
            id: JobId::random(),
            spec: proto::VolumeJobSpec { target, ..proto::VolumeJobSpec::new(operation, instance) },
        }
    }

    /// Returns a request for each instance that `names` select, on the host that has its volumes. Without names, selects
    /// all instances that use volumes.
    pub async fn requests(
        &self,
        operation: VolumeOperation,
        names: &[String],
        options: &WriteOptions,
    ) -> Result<Vec<VolumeJobRequest>, CliError> {
        // Use a stale read, so that backups also work without a quorum.
        let mut known = list_volumes(options, Freshness::Stale).await?;
        if operation == VolumeOperation::Backup {
            known.extend(lost_volumes(&stale_status(options).await?));
        }
        let mut selected = select(&known, self.host(), names);
        if matches!(selected, Err(NotLocal::NotFound { .. })) {
            known.extend(stale_status(options).await?.instances.into_iter().filter_map(expected_volumes));
            selected = select(&known, self.host(), names);
        }
        Ok(selected
            .map_err(CliError::NotLocal)?
            .into_iter()
            .map(|(id, host)| self.request(operation, &id, host))
            .collect())
    }

    /// Like [`Self::requests`] for one name, whose backups can be read even if its volumes or their host are gone. A
    /// restore must run where the volumes are, unless it makes a copy.
    pub async fn requests_for_backups(
        &self,
        operation: VolumeOperation,
        name: &str,
        access: Access,
        options: &WriteOptions,
    ) -> Result<Vec<VolumeJobRequest>, CliError> {
        let status = stale_status(options).await?;
        let is_host_given = self.host().is_some();
        let own = self.host().map_or_else(|| substitute(&status), ToString::to_string);

        let known = list_volumes(options, Freshness::Stale).await?;
        let mut found =
            select(&known, None, &[name.to_owned()]).unwrap_or_else(|_| self.without_volumes(name, &status, &own));
        // Of a VM's replicas, a command that names a host means those that are there.
        if is_host_given && found.values().any(|host| *host == own) {
            found.retain(|_, host| *host == own);
        }
        if found.is_empty() {
            return Err(CliError::NotLocal(NotLocal::NotFound { name: name.to_owned() }));
        }

        let restores_in_place = operation == VolumeOperation::Restore && access == Access::Original;
        let only_reads = access == Access::Copy
            || matches!(
                operation,
                VolumeOperation::ListBackups | VolumeOperation::ListSnapshots | VolumeOperation::Verify
            );

        let mut requests = Vec::new();
        for (id, volumes_host) in found {
            let is_dead =
                status.nodes.iter().any(|node| node.name == volumes_host && node.lease() == Some(LeaseState::Dead));
            if restores_in_place && is_host_given && volumes_host != own && !is_dead {
                return Err(CliError::NotLocal(NotLocal::NotLost { name: name.to_owned(), node: volumes_host }));
            }

            // Any host can read the backups of one that is down, and find the snapshots.
            let is_down = status.nodes.iter().any(|node| node.name == volumes_host && !node.alive);
            let host = if is_host_given || is_dead || (only_reads && is_down) { own.clone() } else { volumes_host };
            requests.push(self.request(operation, &id, host));
        }
        Ok(requests)
    }

    /// Returns the instances that `name` means if no host has their volumes, each with its host or else `own`.
    fn without_volumes(&self, name: &str, status: &proto::StatusReply, own: &str) -> BTreeMap<InstanceId, String> {
        let declared = status.instances.iter().filter(|shown| shown.name == name || shown.vm == name);
        let host = |shown: &proto::Instance| if shown.node.is_empty() { own.to_owned() } else { shown.node.clone() };
        let declared: BTreeMap<_, _> =
            declared.filter_map(|shown| Some((shown.name.parse().ok()?, host(shown)))).collect();
        if !declared.is_empty() {
            return declared;
        }
        // A name such as pg-16 may be that of a VM or of an instance.
        let meant: Vec<InstanceId> =
            [name.to_owned(), format!("{name}-0")].iter().filter_map(|name| name.parse().ok()).collect();
        let has_backups = |id: &&InstanceId| match self {
            Self::Here(_, LocalOptions { directory: Some(directory), .. }) => directory.join(id.to_string()).is_dir(),
            _ => false,
        };
        meant.iter().find(has_backups).or(meant.first()).map(|id| (id.clone(), own.to_owned())).into_iter().collect()
    }

    /// Runs the jobs, and calls `report` with each as it finishes.
    pub async fn run(
        &self,
        requests: Vec<VolumeJobRequest>,
        wait: Wait,
        options: &WriteOptions,
        mut report: impl FnMut(&proto::VolumeJob) -> Result<(), CliError>,
    ) -> Result<Vec<proto::VolumeJob>, CliError> {
        if let Self::Here(config, local) = self {
            return run_here(config, local, requests, options, report).await;
        }

        // All jobs are queued first, so that none depends on this process.
        let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
        let is_single = requests.len() == 1;
        let mut jobs = Vec::new();
        for VolumeJobRequest { host, id, spec } in requests {
            let request =
                proto::StartVolumeJobRequest { host, id: id.as_str().to_owned(), spec: Some(spec), trial: None };
            jobs.push(match self.start(&mut client, &request, options).await {
                Ok(job) => job,
                Err(error) if is_single => return Err(error),
                Err(error) => {
                    failed(proto::VolumeJob { host: request.host, spec: request.spec, ..<_>::default() }, &error)
                }
            });
        }

        for job in jobs.iter().filter(|job| !job.is_finished() && !job.is_listing()) {
            options.output.print_progress(&format!("started job {} on {}: {}\n", job.id, job.host, job.title()))?;
        }

        for job in &mut jobs {
            if wait == Wait::UntilFinished {
                follow(job, options).await;
            }
            if job.is_finished() {
                report(job)?;
            }
        }
        Ok(jobs)
    }

    /// Starts a job. A listing that its host cannot make, such as one without a target, is left to another host.
    async fn start(
        &self,
        client: &mut Client,
        request: &proto::StartVolumeJobRequest,
        options: &WriteOptions,
    ) -> Result<proto::VolumeJob, CliError> {
        let is_listing =
            request.spec.as_ref().and_then(proto::VolumeJobSpec::operation) == Some(VolumeOperation::ListBackups);
        let error = match client.start_volume_job(request.clone()).await.map_err(CliError::Rpc) {
            Err(error)
                if is_listing && self.host().is_none() && (error.is_unsupported_job() || error.is_unreachable()) =>
            {
                error
            }
            started => return started.map(tonic::Response::into_inner),
        };
        let hosts = stale_status(options).await?.nodes;
        for other in hosts.into_iter().filter(|other| other.alive && other.name != request.host) {
            let elsewhere = proto::StartVolumeJobRequest { host: other.name, ..request.clone() };
            if let Ok(job) = client.start_volume_job(elsewhere).await {
                return Ok(job.into_inner());
            }
        }
        Err(error)
    }

    /// Runs jobs that succeed or fail as a whole, and prints their outcomes.
    pub async fn run_all(&self, requests: Vec<VolumeJobRequest>, wait: Wait, options: &WriteOptions) -> CliResult {
        let output = options.output;
        let mut has_failed = false;
        let report = |job: &proto::VolumeJob| print_outcome(job, output).map(|is_success| has_failed |= !is_success);
        let jobs = self.run(requests, wait, options, report).await?;
        if output.json && !(has_failed && jobs.len() == 1) {
            let message = jobs.iter().map(|job| job.message.as_str()).collect::<Vec<_>>().join("\n");
            let _ = output.print_result(
                "",
                || serde_json::json!({ "message": message, "jobs": jobs.iter().map(job_json).collect::<Vec<_>>() }),
            )?;
        }
        Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

/// Runs the jobs in this process, one after another, and then waits for those that another host has taken over.
/// Returns early if a job in this process is cancelled.
async fn run_here(
    config: &Config,
    local: &LocalOptions,
    requests: Vec<VolumeJobRequest>,
    options: &WriteOptions,
    mut report: impl FnMut(&proto::VolumeJob) -> Result<(), CliError>,
) -> Result<Vec<proto::VolumeJob>, CliError> {
    let mut jobs = Vec::new();
    let mut moved = Vec::new();
    for VolumeJobRequest { spec, .. } in requests {
        let socket = AgentSocket { path: options.path().to_owned(), interceptor: HEADERS };
        let job = run_job(PreparedJob::new(config, &socket, spec, local.clone())?).await?;
        if job.successor.is_some() {
            moved.push(job);
            continue;
        }

        report(&job)?;
        let is_cancelled = job.state() == Some(JobState::Cancelled);
        jobs.push(job);
        if is_cancelled {
            return Ok(jobs);
        }
    }

    for mut job in moved {
        // The jobs above have replaced the default handling of signals, so exit explicitly on one.
        tokio::select! {
            () = follow(&mut job, options) => {}
            () = interrupted() => std::process::exit(1),
        }
        report(&job)?;
        jobs.push(job);
    }
    Ok(jobs)
}

/// Returns the status without a quorum, which backups must not need.
pub async fn stale_status(options: &WriteOptions) -> Result<proto::StatusReply, CliError> {
    status_at(options.path(), Freshness::Stale).await
}

/// Returns the only request, for a command that changes one instance.
pub fn only(mut requests: Vec<VolumeJobRequest>, name: &str) -> Result<VolumeJobRequest, CliError> {
    if requests.len() == 1 {
        return Ok(requests.remove(0));
    }
    let names: Vec<_> = requests.into_iter().map(|request| request.spec.instance).collect();
    Err(CliError::AmbiguousInstance { vm: name.to_owned(), names: names.join(", ") })
}

/// Waits for a job, and replaces it with any job that takes over its work on another host.
pub async fn follow(job: &mut proto::VolumeJob, options: &WriteOptions) {
    loop {
        poll_until_finished(job, options).await;
        let Some(proto::VolumeJobRef { host, id, .. }) = job.successor.take() else { return };
        write_err(&format!("{}\n", plain(&job.message)));
        let state = JobState::Queued.to_string();
        *job = proto::VolumeJob { host, id, state, spec: job.spec.take(), ..<_>::default() };
    }
}

/// Polls a job until it has finished, or its outcome cannot be learned.
async fn poll_until_finished(job: &mut proto::VolumeJob, options: &WriteOptions) {
    let request = job.long_poll();
    let poll = async || {
        let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
        Ok::<_, CliError>(client.list_volume_jobs(request.clone()).await.map_err(CliError::Rpc)?.into_inner().jobs)
    };

    let mut meter = Meter::default();
    let mut last_seen = Instant::now();
    let mut printed = String::new();
    let mut pacer = PollPacer::default();
    while !job.is_finished() {
        tokio::time::sleep(pacer.next_delay(Instant::now())).await;
        match poll().await {
            Ok(mut polled) => {
                *job = polled.pop().unwrap_or_default();
                last_seen = Instant::now();
            }
            Err(error) if error.code() == ErrorCode::NotFound || last_seen.elapsed() > UNREACHABLE_TIMEOUT => {
                *job = failed(job.clone(), &error);
                job.message = format!("the outcome is unknown: {}", job.message);
            }
            Err(_) => {}
        }

        // Each new detail gets a line of its own, because the meter is too narrow for it and is not shown in a log.
        if let Some(progress) = job.progress.as_ref().filter(|now| !now.detail.is_empty() && now.detail != printed) {
            meter.erase();
            write_err(&format!("{}\n", active_job(job)));
            printed.clone_from(&progress.detail);
        }

        if !job.is_finished() {
            meter.show(&active_job(job));
        }
    }
}

pub fn failed(job: proto::VolumeJob, error: &CliError) -> proto::VolumeJob {
    let ErrorText { message, hint } = ErrorText::of(error);
    proto::VolumeJob { state: JobState::Failed.to_string(), message, hint: hint.unwrap_or_default(), ..job }
}

/// Returns why a job failed.
pub fn failure(job: &proto::VolumeJob) -> ErrorText {
    ErrorText { message: plain(&job.message), hint: Some(plain(&job.hint)).filter(|hint| !hint.is_empty()) }
}

/// Prints the warnings of a finished job, and its message or error. Returns whether it succeeded.
pub fn print_outcome(job: &proto::VolumeJob, output: OutputFormat) -> Result<bool, CliError> {
    let spec = job.spec.clone().unwrap_or_default();
    for warning in &job.warnings {
        eprintln!("warning: {}: {}", plain(&spec.recipient()), plain(warning));
    }

    if job.state() == Some(JobState::Succeeded) {
        let is_shown = !job.message.is_empty() && (!output.json || spec.operation() == Some(VolumeOperation::Backup));
        if is_shown {
            output.print_progress(&format!("{}\n", plain(&job.message)))?;
        }
        return Ok(true);
    }

    let (action, code) = match spec.operation() {
        Some(VolumeOperation::Backup) | None => ("back up", ErrorCode::BackupFailed),
        Some(VolumeOperation::Verify) => ("verify the backups of", ErrorCode::BackupFailed),
        Some(VolumeOperation::VerifyStandby) => ("verify the standby of", ErrorCode::BackupFailed),
        Some(VolumeOperation::ListBackups) => ("list the backups of", ErrorCode::BackupFailed),
        Some(VolumeOperation::Snapshot) => ("snapshot", ErrorCode::BackupFailed),
        Some(VolumeOperation::ListSnapshots) => ("list the snapshots of", ErrorCode::BackupFailed),
        Some(VolumeOperation::DeleteSnapshot) => ("delete a snapshot of", ErrorCode::BackupFailed),
        Some(VolumeOperation::DeleteCopy) => ("delete a copy of", ErrorCode::BackupFailed),
        Some(VolumeOperation::Forget) => ("remove the old backups of", ErrorCode::BackupFailed),
        Some(VolumeOperation::Initialize) => ("initialize", ErrorCode::BackupFailed),
        Some(VolumeOperation::RecordDamage) => ("record the damage of", ErrorCode::BackupFailed),
        Some(VolumeOperation::Reseed | VolumeOperation::PlanReseed) => ("reseed", ErrorCode::RestoreFailed),
        Some(VolumeOperation::Prune) => ("prune", ErrorCode::BackupFailed),
        Some(VolumeOperation::BootBackup) => ("test a backup of", ErrorCode::BackupFailed),
        Some(
            VolumeOperation::Try
            | VolumeOperation::TrySnapshot
            | VolumeOperation::TryBackup
            | VolumeOperation::Rehearse,
        ) => ("run a copy of", ErrorCode::Aborted),
        Some(
            VolumeOperation::Restore
            | VolumeOperation::RestoreCopy
            | VolumeOperation::PlanRestore
            | VolumeOperation::PlanRestoreCopy,
        ) => ("restore", ErrorCode::RestoreFailed),
        Some(
            VolumeOperation::Rollback
            | VolumeOperation::UndoUpdate
            | VolumeOperation::PlanRollback
            | VolumeOperation::PlanUndoUpdate,
        ) => ("roll back", ErrorCode::RestoreFailed),
    };

    let mut text = failure(job);
    // A job that lists damaged backups has done its work.
    if job.backups.is_empty() {
        text.message = format!("cannot {action} {}: {}", plain(spec.subject()), text.message);
    }
    ErrorReport::new(code, text).print(output);
    Ok(false)
}

/// Returns the instances that `names` select, each with the host of its volumes. With a `host`, selects only there.
fn select(
    known: &[proto::Volumes],
    host: Option<&NodeName>,
    names: &[String],
) -> Result<BTreeMap<InstanceId, String>, NotLocal> {
    let is_here = |volumes: &&proto::Volumes| host.is_none_or(|host| volumes.node == host.as_str());
    if names.is_empty() {
        let used = known.iter().filter(|volumes| volumes.state() == Some(VolumeState::Used));
        return Ok(used.filter(is_here).filter_map(instance_and_host).collect());
    }

    let mut found = BTreeMap::new();
    for name in names {
        let candidates = volumes_named(known, name);
        let Some(first) = candidates.first() else { return Err(NotLocal::NotFound { name: name.clone() }) };

        let local: Vec<_> = candidates.iter().copied().filter(is_here).filter_map(instance_and_host).collect();
        if local.is_empty() {
            return Err(NotLocal::Elsewhere { name: name.clone(), node: first.node.clone() });
        }
        found.extend(local);
    }
    Ok(found)
}

/// Returns the volumes of the instance or the VM `name`.
fn volumes_named<'a>(known: &'a [proto::Volumes], name: &str) -> Vec<&'a proto::Volumes> {
    // An unused copy does not belong to the VM.
    let owned = known.iter().filter(|volumes| volumes.state() != Some(VolumeState::Unused));

    // A name such as web-0 may be that of an instance and of a VM, and then means the instance.
    let of_instance: Vec<_> = owned.clone().filter(|volumes| volumes.instance == name).collect();
    if !of_instance.is_empty() {
        return of_instance;
    }
    owned.filter(|volumes| volumes.instance.parse::<InstanceId>().is_ok_and(|id| id.vm.as_str() == name)).collect()
}

/// Returns the instance to which `volumes` belong and their host, or `None` if the instance's name is invalid.
fn instance_and_host(volumes: &proto::Volumes) -> Option<(InstanceId, String)> {
    Some((volumes.instance.parse().ok()?, volumes.node.clone()))
}

/// Returns the volumes of a placed instance. Its host lists new ones only at its next scan.
fn expected_volumes(instance: proto::Instance) -> Option<proto::Volumes> {
    let proto::Instance { name, node, volumes_host, .. } = instance;
    (!node.is_empty() && node == volumes_host).then(|| proto::Volumes { instance: name, node, ..<_>::default() })
}

/// Returns the volumes that have lost an image. If all are gone, no directory is listed, but their backup must still fail.
fn lost_volumes(status: &proto::StatusReply) -> Vec<proto::Volumes> {
    let mut lost = Vec::new();
    for problem in &status.problem_details {
        if (problem.is(ProblemCode::VolumeMissing) || problem.is(ProblemCode::VolumeDamaged))
            && let Some(subject) = &problem.subject
            && let Some(instance) = status.instances.iter().find(|instance| instance.name == subject.name)
        {
            lost.push(proto::Volumes {
                instance: instance.name.clone(),
                node: instance.volumes_host.clone(),
                state: VolumeState::Used.to_string(),
                ..<_>::default()
            });
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_names_select_an_instance_once() {
        let known = [("db-0", "alpha"), ("db-1", "beta")].map(|(instance, node)| proto::Volumes {
            instance: instance.to_owned(),
            node: node.to_owned(),
            state: VolumeState::Used.to_string(),
            ..proto::Volumes::default()
        });
        let on_alpha = |names: [&str; 2]| select(&known, Some(&"alpha".parse().unwrap()), &names.map(str::to_owned));
        for names in [["db", "db-0"], ["db-0", "db"], ["db", "db"]] {
            assert_eq!(on_alpha(names).unwrap(), [("db-0".parse().unwrap(), "alpha".to_owned())].into(), "{names:?}");
        }
        assert!(matches!(on_alpha(["db", "db-1"]), Err(NotLocal::Elsewhere { node, .. }) if node == "beta"));
        assert!(matches!(on_alpha(["db", "web"]), Err(NotLocal::NotFound { name }) if name == "web"));
        assert_eq!(
            select(&known, None, &["db".to_owned()]).unwrap().into_values().collect::<Vec<_>>(),
            ["alpha", "beta"]
        );
    }
}
