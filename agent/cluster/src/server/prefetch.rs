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
    fn fetch(&self, host: &NodeName, runner: &StorePath) -> BoxFuture<'static, bool>;
}

/// Maximum number of concurrent prefetches. Further ones wait.
const MAX_CONCURRENT: usize = 16;
/// A fetch that takes longer counts as failed.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a result is used. A fetch that has failed is then repeated.
const RESULT_LIFETIME: Duration = Duration::from_secs(10);

/// Running and recently finished prefetches.
pub struct Prefetcher {
    fetcher: Arc<dyn RunnerFetcher>,
    fetches: BTreeMap<(NodeId, StorePath), Fetch>,
}

enum Fetch {
    Running(oneshot::Receiver<bool>),
    Finished { has_succeeded: bool, at: Instant },
}

impl Prefetcher {
    pub fn new(fetcher: Arc<dyn RunnerFetcher>) -> Self {
        Self { fetcher, fetches: BTreeMap::new() }
    }

    /// Records the fetches that have finished, and forgets old results. Returns whether a decision may go differently now.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        self.fetches.retain(|_, fetch| match fetch {
            Fetch::Running(done) => {
                let result = done.try_recv();
                if result != Err(TryRecvError::Empty) {
                    *fetch = Fetch::Finished { has_succeeded: result == Ok(true), at: now };
                    has_changed = true;
                }
                true
            }
            Fetch::Finished { has_succeeded, at } => {
                let is_expired = now.saturating_duration_since(*at) >= RESULT_LIFETIME;
                has_changed |= is_expired && !*has_succeeded;
                !is_expired
            }
        });
        has_changed
    }

    /// Returns whether a decision that needs `prefetch` may be proposed, or `None` if the fetch has yet to start.
    fn allows(&self, prefetch: &Prefetch) -> Option<bool> {
        Some(match self.fetches.get(&(prefetch.node, prefetch.runner.clone()))? {
            Fetch::Running(_) => false,
            Fetch::Finished { has_succeeded, .. } => *has_succeeded || !prefetch.is_required,
        })
    }

    fn is_busy(&self) -> bool {
        self.fetches.values().filter(|fetch| matches!(fetch, Fetch::Running(_))).count() >= MAX_CONCURRENT
    }
}

impl Server {
    /// Returns whether a decision must wait for a prefetch. If so, the scheduler decides again afterwards.
    pub(super) fn waits_for_runner(&mut self, decision: &Command) -> bool {
        let view = self.view.read();
        let Some(prefetch) = prefetch::needed_for(&view.state, decision) else { return false };
        let Some(host) = view.state.nodes().get(&prefetch.node).map(|node| node.name.clone()) else { return false };
        drop(view);

        if let Some(is_allowed) = self.prefetcher.allows(&prefetch) {
            return !is_allowed;
        }
        if self.prefetcher.is_busy() {
            return true;
        }

        let Prefetch { node, runner, .. } = prefetch;
        tracing::info!(%runner, %host, "prefetching the runner on the target host before stopping the instance");
        let fetch = self.prefetcher.fetcher.fetch(&host, &runner);
        let handle = self.handle.clone();
        let (sender, done) = oneshot::channel();
        self.prefetcher.fetches.insert((node, runner), Fetch::Running(done));

        tokio::spawn(async move {
            let fetched = tokio::time::timeout(PREFETCH_TIMEOUT, fetch).await;
            if fetched.is_err() {
                tracing::warn!(%host, "runner prefetch timed out");
            }
            let _ = sender.send(fetched == Ok(true));
            // Wake the event loop so that the scheduler runs again.
            handle.is_responsive().await;
        });
        true
    }
}

#[cfg(test)]
impl RunnerFetcher for () {
    fn fetch(&self, _: &NodeName, _: &StorePath) -> BoxFuture<'static, bool> {
        Box::pin(async { true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_fetch_blocks_only_a_required_prefetch_and_is_repeated_later() {
        let runner: StorePath = format!("/nix/store/{}-web", "a".repeat(32)).parse().unwrap();
        let mut prefetcher = Prefetcher::new(Arc::new(()));
        let allows = |prefetcher: &Prefetcher| {
            [true, false].map(|is_required| {
                prefetcher.allows(&Prefetch { node: NodeId(2), runner: runner.clone(), is_required })
            })
        };
        let (sender, done) = oneshot::channel();
        let now = Instant::now();
        prefetcher.fetches.insert((NodeId(2), runner.clone()), Fetch::Running(done));
        assert!(!prefetcher.poll(now));
        assert_eq!(allows(&prefetcher), [Some(false), Some(false)]);
        sender.send(false).unwrap();
        assert!(prefetcher.poll(now));
        assert_eq!(allows(&prefetcher), [Some(false), Some(true)]);
        assert!(prefetcher.poll(now + RESULT_LIFETIME));
        assert_eq!(allows(&prefetcher), [None, None]);
    }
}
