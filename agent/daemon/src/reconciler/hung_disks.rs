//! Has this host's disks probed, tells the cluster when one does not complete its writes, and gives up the starts that
//! wait for it.
//!
//! This runs on the lease thread, because the reconciler may be waiting for that disk. Its only files are in the run
//! directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::reconcile::disks::{self, DiskHealth, DiskReadings};
use blixard_core::state::State;
use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor;
use blixard_host::guest_monitor::file_systems::{FileSystems, PROBE_INTERVAL};
use blixard_host::launcher::revocation;
use blixard_host::run_dir::{FileError, RunDir};
use blixard_host::volumes::{VolumeDir, mounts};
use blixard_model::command::{Command, DiskReport, IDLE_PROBE_INTERVAL, RecalledStart, Reply};
use blixard_model::types::NodeId;
use blixard_sys::error_chain;
use tokio::sync::watch;

use super::lease::HeldLease;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the agent stops.
pub async fn run(handle: Handle, run_dir: RunDir, data_dir: PathBuf, lease: watch::Receiver<HeldLease>) {
    let Ok(mut probes) = tokio::task::spawn_blocking(move || Probes::new(&data_dir)).await else { return };
    let node = handle.node();
    let mut accepted = Some(DiskHealth::Working);

    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let file_systems = FileSystems::read(&run_dir);
        let pending_sync = handle.latency().borrow().syncs.pending(Instant::now());
        let is_probe_hanging = file_systems.root == Condition::Hanging;
        let health = DiskReadings { pending_sync, is_leader: handle.is_leader(), is_probe_hanging }.health();

        let read = handle.read(|state, raft_status| {
            let interval = probes.interval(node, state, raft_status.raft.is_some(), &file_systems);
            (interval, disks::should_report(node, state, health, accepted))
        });
        let Ok((interval, should_report)) = read else { return };
        if let Some(interval) = interval {
            probes.request_if_due(&run_dir, interval);
        }

        if should_report {
            let reported = report(&handle, &run_dir, &lease, health).await;
            if let Err(error) = &reported
                && accepted.is_some()
            {
                tracing::warn!(error = error_chain(error), "cannot report the condition of this host's disk; retrying");
            }
            accepted = reported.ok().map(|()| health);
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("the cluster has refused it: {0}")]
    Refused(String),
    #[error("cannot revoke a start")]
    Revoke(#[from] FileError),
    #[error("this host has no lease with which to confirm a stop")]
    NoLease,
}

/// Reports the `health` of the disk, and confirms the stops with which the cluster responds.
async fn report(
    handle: &Handle,
    run_dir: &RunDir,
    lease: &watch::Receiver<HeldLease>,
    health: DiskHealth,
) -> Result<(), ReportError> {
    let node = handle.node();
    let report = match health {
        DiskHealth::Working => DiskReport::Working,
        DiskHealth::Stalled => DiskReport::Stalled,
        DiskHealth::Hanging => DiskReport::Hanging { launched: revocation::launched(run_dir) },
    };
    let reply = propose(handle, Command::ReportDisk { node, report }).await?;
    tracing::info!(?health, "reported the condition of this host's disk");
    let Reply::Recalled(recalled) = reply else { return Ok(()) };

    let armed = lease.borrow().epoch;
    let (recalled, unconfirmed): (Vec<_>, Vec<_>) =
        recalled.into_iter().partition(|start| disks::may_confirm(start, armed));
    if let Some(confirmation) = disks::confirm_recalls(node, revoke(run_dir, recalled)?) {
        propose(handle, confirmation).await?;
    }
    // The lease may only be late. A lease of another epoch has ended these placements.
    if armed.is_none() && !unconfirmed.is_empty() { Err(ReportError::NoLease) } else { Ok(()) }
}

/// Revokes the `recalled` starts, and returns those that have launched nothing. The reconciler stops the others.
fn revoke(run_dir: &RunDir, recalled: Vec<RecalledStart>) -> Result<Vec<RecalledStart>, FileError> {
    let mut revoked = Vec::new();
    for start in recalled {
        if revocation::revoke(run_dir, &start.instance, start.generation)? {
            tracing::warn!(instance = %start.instance, "giving up a start that waits for a hanging disk");
            revoked.push(start);
        }
    }
    Ok(revoked)
}

async fn propose(handle: &Handle, command: Command) -> Result<Reply, ReportError> {
    let reply = handle.propose(command).await?.reply;
    match reply.refusal() {
        Some(reason) => Err(ReportError::Refused(reason.one_line())),
        None => Ok(reply),
    }
}

/// The requests to probe the file systems of the VMs' directories.
struct Probes {
    root: PathBuf,
    /// Whether `root` is on another file system than the Raft log.
    is_separate: bool,
    requested_at: Option<Instant>,
    /// Whether the last request has failed. Only the first failure in a row is logged.
    is_failing: bool,
}

impl Probes {
    /// Blocks while the disk hangs.
    fn new(data_dir: &Path) -> Self {
        let root = mounts::resolve(VolumeDir::new(data_dir).root());
        let is_separate = mounts::device(&root).is_some_and(|own| mounts::device(&data_dir.join("raft")) != Some(own));
        Self { root, is_separate, requested_at: None, is_failing: false }
    }

    /// Returns the interval between probes. `None` if nothing uses the disk but the Raft log, which tests it too.
    fn interval(&self, node: NodeId, state: &State, is_server: bool, found: &FileSystems) -> Option<Duration> {
        if found.has_fault() || disks::has_volumes(node, state) {
            Some(PROBE_INTERVAL)
        } else if is_server && !self.is_separate {
            None
        } else if disks::has_starts(node, state) {
            Some(PROBE_INTERVAL)
        } else {
            Some(IDLE_PROBE_INTERVAL)
        }
    }

    fn request_if_due(&mut self, run_dir: &RunDir, interval: Duration) {
        if self.requested_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        self.requested_at = Some(Instant::now());

        let requested = guest_monitor::request_probes(run_dir, &self.root);
        if let Err(error) = &requested
            && !self.is_failing
        {
            tracing::warn!(%error, "cannot have the disks probed; see blixard-disk-watch.socket");
        }
        self.is_failing = requested.is_err();
    }
}
