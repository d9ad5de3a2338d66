//! Degraded mode: after a disk error, the agent keeps running for a while to report the cause to API clients.
//!
//! systemd restarts the agent as soon as it exits. Until an operator frees space or repairs the disk, each restart
//! would read the WAL, rewrite part of it and fail again, so the agent delays its exit. It detects freed space, but not
//! a repaired disk.

use std::path::Path;
use std::time::Duration;

use blixard_cluster::server::NodeError;
use blixard_host::run_dir::RunDir;
use blixard_host::{guest_monitor, inventory};
use blixard_sys::ErrorText;
use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tonic::service::Routes;

use super::{AgentError, Control, notify, wait_for_stop, watchdog};
use crate::api::{self, AgentStage, ApiError};
use crate::config::Config;
use crate::notifications::agent_failure;

/// How long the agent stays in degraded mode, unless it is stopped or space is freed.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between free space checks.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks for guests that are paused for lack of space.
const GUEST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum free space: enough for a start, which rewrites the newest WAL segment, and for a checkpoint that does not
/// install a snapshot.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// Serves `error` until [`DEGRADED_TIMEOUT`] expires, the agent is stopped, or the full disk has space again.
pub async fn run(config: &Config, error: &AgentError, control: &mut mpsc::Receiver<Control>) {
    let run_dir = &config.node.run_dir;
    let dir = &config.raft_dir();
    let reason = blixard_sys::error_chain(error);
    notify(&[NotifyState::Status(&reason)]);
    let _fed = watchdog::start(&tokio::runtime::Handle::current());
    let (stage, stages) = watch::channel(AgentStage::Failed(reason.clone()));

    let notifying = async {
        // A removal is not a failure to report, because an operator has requested it.
        if !matches!(error, AgentError::Node(NodeError::Removed { .. })) {
            agent_failure::report(config, &reason).await;
        }
        std::future::pending::<()>().await;
    };
    let serving = async {
        if let Err(error) = serve_api(run_dir, stages).await {
            tracing::warn!(
                error = blixard_sys::error_chain(&error),
                "cannot serve the API to report why the agent has stopped"
            );
        }
        std::future::pending::<()>().await;
    };

    tokio::select! {
        () = wait_for_stop(control) => {}
        () = tokio::time::sleep(DEGRADED_TIMEOUT) => {}
        () = wait_for_space(dir) => {
            tracing::info!("disk space is available again; exiting for a restart");
            agent_failure::forget(config);
        }
        () = notifying => {}
        () = serving => {}
        () = report_paused_guests(run_dir, &reason, &stage) => {}
    }
}

/// Serves an API that has no node behind it, and so responds only with the failure in `stages`.
async fn serve_api(run_dir: &Path, stages: watch::Receiver<AgentStage>) -> Result<(), ApiError> {
    let socket = api::listen(&run_dir.join("api.sock"))?;
    let routes = Routes::new(api::ApiRouter::new(api::ApiService::new(stages, None)));
    api::serve(socket, routes, std::future::pending()).await
}

/// Keeps the list of paused guests in the failure that the API reports up to date. Never returns.
async fn report_paused_guests(run_dir: &Path, reason: &str, stage: &watch::Sender<AgentStage>) {
    let run_dir = RunDir::new(run_dir);
    let mut samples = tokio::time::interval(GUEST_POLL_INTERVAL);
    loop {
        samples.tick().await;
        let paused: Vec<_> = guest_monitor::waiting(&run_dir).keys().map(ToString::to_string).collect();
        stage.send_replace(AgentStage::Failed(with_paused_guests(reason, &paused)));
    }
}

/// Adds the guests that wait for space to the reason, because the agent can serve no status that shows them.
fn with_paused_guests(reason: &str, paused: &[String]) -> String {
    if paused.is_empty() {
        return reason.to_owned();
    }
    let ErrorText { message, hint } = ErrorText::parse(reason);
    let hint = hint.map_or_default(|hint| format!("\nhint: {hint}"));
    format!("{message}; guests paused until space is freed: {}{hint}", paused.join(", "))
}

/// Returns once the disk of `dir` has free space after having been full.
async fn wait_for_space(dir: &Path) {
    let mut tracker = SpaceTracker::default();
    let mut samples = tokio::time::interval(SPACE_POLL_INTERVAL);
    loop {
        samples.tick().await;
        if tracker.has_recovered(inventory::free_bytes(dir).ok()) {
            return;
        }
    }
}

/// Tracks whether a disk has been full since degraded mode began.
#[derive(Default)]
struct SpaceTracker {
    was_full: bool,
}

impl SpaceTracker {
    /// Returns whether the disk has space after having been full. `free_bytes` is `None` if it is unknown.
    ///
    /// Returns false for a disk that was never full, because its fault is something else.
    fn has_recovered(&mut self, free_bytes: Option<u64>) -> bool {
        let has_space = free_bytes.is_some_and(|free| free >= MIN_FREE_BYTES);
        self.was_full |= free_bytes.is_some() && !has_space;
        self.was_full && has_space
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the first sample that ends degraded mode.
    fn recovered_at(samples: &[Option<u64>]) -> Option<usize> {
        let mut tracker = SpaceTracker::default();
        samples.iter().position(|free_bytes| tracker.has_recovered(*free_bytes))
    }

    #[test]
    fn paused_guests_are_named_before_the_hint() {
        let reason = "no space\nhint: free some";
        assert_eq!(with_paused_guests(reason, &[]), reason);
        let named = with_paused_guests(reason, &["db-0".into(), "db-1".into()]);
        assert_eq!(named, "no space; guests paused until space is freed: db-0, db-1\nhint: free some");
    }

    #[test]
    fn freed_space_ends_degraded_mode() {
        assert_eq!(recovered_at(&[Some(0), Some(MIN_FREE_BYTES - 1), None, Some(MIN_FREE_BYTES)]), Some(3));
        assert_eq!(recovered_at(&[Some(MIN_FREE_BYTES), Some(0), Some(u64::MAX)]), Some(2));
    }

    #[test]
    fn a_disk_that_was_never_full_or_has_unknown_space_stays_degraded() {
        assert_eq!(recovered_at(&[Some(MIN_FREE_BYTES), Some(u64::MAX), Some(MIN_FREE_BYTES)]), None);
        assert_eq!(recovered_at(&[None, Some(MIN_FREE_BYTES), None, Some(MIN_FREE_BYTES)]), None);
        assert_eq!(recovered_at(&[None, None]), None);
    }
}
