//! Runner prefetch: a running instance is not stopped until the node that it is stopped for has the runner.
//!
//! ```text
//!  decision to stop ──▶ target node fetches the runner; instance keeps running ──▶ same decision, now proposed
//! ```
//! If the fetch fails, the decision is dropped. The node then registers the runner as unavailable, and the scheduler
//! chooses another. Prefetch state exists only in the leader's memory, so a new leader starts over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::schedule::JobProgress;
use blixard_core::schedule::placement::prefetch::{self, Prefetch};
use blixard_model::command::Command;
use blixard_model::types::{NodeId, NodeName, StorePath};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::Server;

/// Fetches a runner into a host's Nix store.
pub trait RunnerFetcher: Send + Sync {
    /// Completes with false if the fetch has failed.
    fn fetch(&self, host: &NodeName, prefetch: &Prefetch) -> BoxFuture<'static, bool>;
}

/// Maximum number of concurrent prefetches. Further ones wait. Those that may take the base of a snapshot do not count,
/// because they would hold up drains for minutes, and `updatesPerHost` limits them.
const MAX_CONCURRENT: usize = 16;
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// After that timeout, an update still waits for the base of its snapshot, unless that has made no progress for this long.
const MAX_BASE_IDLE_MS: u64 = 60_000;
/// How long a result is used. A fetch that has failed is then repeated.
const RESULT_LIFETIME: Duration = Duration::from_secs(10);

/// Running and recently finished prefetches.
pub struct Prefetcher {
    fetcher: Arc<dyn RunnerFetcher>,
    fetches: BTreeMap<(NodeId, StorePath), Fetch>,
}

enum Fetch {
    Running { done: oneshot::Receiver<Outcome>, is_counted: bool },
    Finished { outcome: Outcome, at: Instant },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Succeeded,
    Failed,
    TimedOut,
}

impl Prefetcher {
    pub fn new(fetcher: Arc<dyn RunnerFetcher>) -> Self {
        Self { fetcher, fetches: BTreeMap::new() }
    }

    /// Records the fetches that have finished, and forgets old results. Returns whether a decision may go differently now.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        self.fetches.retain(|_, fetch| match fetch {
            Fetch::Running { done, .. } => {
                let result = done.try_recv();
                if result != Err(TryRecvError::Empty) {
                    *fetch = Fetch::Finished { outcome: result.unwrap_or(Outcome::Failed), at: now };
                    has_changed = true;
                }
                true
            }
            Fetch::Finished { outcome, at } => {
                let is_expired = now.saturating_duration_since(*at) >= RESULT_LIFETIME;
                has_changed |= is_expired && *outcome != Outcome::Succeeded;
                !is_expired
            }
        });
        has_changed
    }

    /// Returns whether a decision that needs `prefetch` may be proposed, or `None` if the fetch has yet to start.
    fn allows(&self, prefetch: &Prefetch, jobs: &[JobProgress]) -> Option<bool> {
        let is_base = |job: &&JobProgress| job.is_snapshot && prefetch.updates.as_ref() == Some(&job.instance);
        let is_base_advancing = jobs.iter().filter(is_base).any(|job| job.idle_ms < MAX_BASE_IDLE_MS);
        Some(match self.fetches.get(&(prefetch.node, prefetch.runner.clone()))? {
            Fetch::Running { .. } => false,
            Fetch::Finished { outcome: Outcome::Succeeded, .. } => true,
            // The host's agent may have restarted beside a base that continues.
            Fetch::Finished { outcome: Outcome::Failed, .. } => !prefetch.is_required && prefetch.updates.is_none(),
            Fetch::Finished { outcome: Outcome::TimedOut, .. } => !prefetch.is_required && !is_base_advancing,
        })
    }

    fn is_busy(&self) -> bool {
        self.fetches.values().filter(|fetch| matches!(fetch, Fetch::Running { is_counted: true, .. })).count()
            >= MAX_CONCURRENT
    }
}

impl Server {
    /// Returns whether a decision must wait for a prefetch. If so, the scheduler decides again afterwards.
    pub(super) fn waits_for_runner(&mut self, decision: &Command) -> bool {
        let view = self.view.read();
        let Some(prefetch) = prefetch::needed_for(&view.state, decision) else { return false };
        let Some(host) = view.state.nodes().get(&prefetch.node).map(|node| node.name.clone()) else { return false };
        drop(view);

        if let Some(is_allowed) = self.prefetcher.allows(&prefetch, &self.handle.job_progress()) {
            return !is_allowed;
        }
        let is_counted = prefetch.updates.is_none();
        if is_counted && self.prefetcher.is_busy() {
            return true;
        }

        let fetch = self.prefetcher.fetcher.fetch(&host, &prefetch);
        let Prefetch { node, runner, .. } = prefetch;
        tracing::info!(%runner, %host, "prefetching the runner on the target host before stopping the instance");
        let handle = self.handle.clone();
        let (sender, done) = oneshot::channel();
        self.prefetcher.fetches.insert((node, runner), Fetch::Running { done, is_counted });

        tokio::spawn(async move {
            let outcome = match tokio::time::timeout(PREFETCH_TIMEOUT, fetch).await {
                Ok(true) => Outcome::Succeeded,
                Ok(false) => Outcome::Failed,
                Err(_) => {
                    tracing::warn!(%host, "runner prefetch timed out");
                    Outcome::TimedOut
                }
            };
            let _ = sender.send(outcome);
            // Wake the event loop so that the scheduler runs again.
            handle.is_responsive().await;
        });
        true
    }
}

#[cfg(test)]
impl RunnerFetcher for () {
    fn fetch(&self, _: &NodeName, _: &Prefetch) -> BoxFuture<'static, bool> {
        Box::pin(async { true })
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::Timestamp;

    use super::*;

    #[test]
    fn a_failed_fetch_blocks_only_a_required_prefetch_and_is_repeated_later() {
        let runner: StorePath = format!("/nix/store/{}-web", "a".repeat(32)).parse().unwrap();
        let mut prefetcher = Prefetcher::new(Arc::new(()));
        let allows = |prefetcher: &Prefetcher| {
            [true, false].map(|is_required| {
                prefetcher
                    .allows(&Prefetch { node: NodeId(2), runner: runner.clone(), is_required, updates: None }, &[])
            })
        };
        let (sender, done) = oneshot::channel();
        let now = Instant::now();
        prefetcher.fetches.insert((NodeId(2), runner.clone()), Fetch::Running { done, is_counted: true });
        assert!(!prefetcher.poll(now));
        assert_eq!(allows(&prefetcher), [Some(false), Some(false)]);
        sender.send(Outcome::Failed).unwrap();
        assert!(prefetcher.poll(now));
        assert_eq!(allows(&prefetcher), [Some(false), Some(true)]);
        assert!(prefetcher.poll(now + RESULT_LIFETIME));
        assert_eq!(allows(&prefetcher), [None, None]);
    }

    #[test]
    fn an_update_outwaits_its_prefetch_only_for_a_base_that_advances() {
        let runner: StorePath = format!("/nix/store/{}-db", "a".repeat(32)).parse().unwrap();
        let mut prefetcher = Prefetcher::new(Arc::new(()));
        let timed_out = Fetch::Finished { outcome: Outcome::TimedOut, at: Instant::now() };
        prefetcher.fetches.insert((NodeId(1), runner.clone()), timed_out);
        let prefetch = Prefetch { node: NodeId(1), runner, is_required: false, updates: "db-0".parse().ok() };

        for (instance, idle_ms, is_allowed) in [("db-0", 0, false), ("db-0", MAX_BASE_IDLE_MS, true), ("db-1", 0, true)]
        {
            let instance = instance.parse().unwrap();
            let job = JobProgress { instance, is_snapshot: true, started_at: Timestamp(0), idle_ms };
            assert_eq!(prefetcher.allows(&prefetch, &[job]), Some(is_allowed), "{idle_ms}");
        }
    }
}
