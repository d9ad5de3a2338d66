//! Runner prefetch: a running instance is not stopped for a move or an update until the target node has its runner.
//!
//! ```text
//!  decision to stop ──▶ target node fetches the runner; instance keeps running ──▶ same decision, now proposed
//! ```
//! Prefetch state exists only in the leader's memory, so a new leader starts over. A node that cannot fetch the runner,
//! or whose agent is too old for the request, does not block the move: the instance is stopped anyway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::command::Command;
use blixard_core::schedule;
use blixard_core::types::{Generation, InstanceId, NodeId, NodeName, StorePath};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::Server;

/// Fetches a runner into a host's Nix store.
pub trait RunnerFetcher: Send + Sync {
    /// Completes when the fetch has succeeded or failed.
    fn fetch(&self, host: &NodeName, runner: &StorePath) -> BoxFuture<'static, ()>;
}

/// Maximum number of concurrent prefetches. Further ones wait.
const MAX_CONCURRENT: usize = 16;
/// Maximum time that a move waits for a prefetch, even if the fetch is still running.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of target nodes tried when the target changes during a prefetch.
const MAX_TRIES: u8 = 3;

/// Running and completed prefetches, by instance.
pub struct Prefetcher {
    fetcher: Arc<dyn RunnerFetcher>,
    prefetches: BTreeMap<InstanceId, Prefetch>,
}

struct Prefetch {
    generation: Generation,
    target: (NodeId, StorePath),
    tries: u8,
    /// `None` once the prefetch has finished.
    done: Option<oneshot::Receiver<()>>,
}

impl Prefetcher {
    pub fn new(fetcher: Arc<dyn RunnerFetcher>) -> Self {
        Self { fetcher, prefetches: BTreeMap::new() }
    }
}

impl Server {
    /// Returns whether a decision must wait for a prefetch. If so, the scheduler repeats the decision afterwards.
    pub(super) fn waits_for_runner(&mut self, decision: &Command) -> bool {
        let (Command::Unplace { instance, .. } | Command::Place { instance, .. }) = decision else { return false };
        let view = self.view.read();
        let state = &view.state;
        let generation_of = |id: &InstanceId| Some(state.instances().get(id)?.placement.as_ref()?.unit.generation);
        let Some(generation) = generation_of(instance) else { return false };
        let before = self.prefetcher.prefetches.get(instance).filter(|prefetch| prefetch.generation == generation);
        if before.is_some_and(|prefetch| prefetch.done.is_some()) {
            return true;
        }
        let Some(at) = schedule::prefetch_target(state, decision) else { return false };
        let tries = before.map_or(0, |prefetch| prefetch.tries);
        if before.is_some_and(|prefetch| prefetch.target == at) || tries >= MAX_TRIES {
            self.prefetcher.prefetches.remove(instance);
            return false;
        }
        if self.prefetcher.prefetches.values().filter(|prefetch| prefetch.done.is_some()).count() >= MAX_CONCURRENT {
            return true;
        }
        let Some(host) = state.nodes().get(&at.0).map(|node| node.name.clone()) else { return false };
        self.prefetcher.prefetches.retain(|id, prefetch| generation_of(id) == Some(prefetch.generation));
        drop(view);

        tracing::info!(%instance, %host, "prefetching the runner on the target host before stopping the instance");
        let (fetch, handle, (sender, done)) =
            (self.prefetcher.fetcher.fetch(&host, &at.1), self.handle.clone(), oneshot::channel());
        let prefetch = Prefetch { generation, target: at, tries: tries + 1, done: Some(done) };
        self.prefetcher.prefetches.insert(instance.clone(), prefetch);
        tokio::spawn(async move {
            if tokio::time::timeout(PREFETCH_TIMEOUT, fetch).await.is_err() {
                tracing::warn!(%host, "runner prefetch timed out");
            }
            let _ = sender.send(());
            // Wake the event loop so that the scheduler runs again.
            handle.is_responsive().await;
        });
        true
    }

    /// Returns whether a prefetch has finished since the last call.
    pub(super) fn poll_prefetches(&mut self) -> bool {
        let mut has_finished = false;
        for prefetch in self.prefetcher.prefetches.values_mut() {
            has_finished |= prefetch.done.take_if(|done| done.try_recv() != Err(TryRecvError::Empty)).is_some();
        }
        has_finished
    }
}

#[cfg(test)]
impl RunnerFetcher for () {
    fn fetch(&self, _: &NodeName, _: &StorePath) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}
