//! Runner prefetch: a running instance is not stopped for a move until the target node has its runner.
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

use super::Node;

/// Fetches a runner into a host's Nix store.
pub trait Bring: Send + Sync {
    /// Completes when the fetch has succeeded or failed.
    fn bring(&self, host: &NodeName, runner: &StorePath) -> BoxFuture<'static, ()>;
}

/// Maximum number of concurrent prefetches. Further ones wait.
const MAX_BEGUN: usize = 16;
/// Maximum time that a move waits for a prefetch, even if the fetch is still running.
const MAX_WAIT: Duration = Duration::from_secs(600);
/// Maximum number of target nodes tried when the target changes during a prefetch.
const MAX_TRIES: u8 = 3;

/// Running and completed prefetches, by instance.
pub struct Ahead {
    way: Arc<dyn Bring>,
    homes: BTreeMap<InstanceId, Home>,
}

struct Home {
    generation: Generation,
    at: (NodeId, StorePath),
    tries: u8,
    /// `None` once the prefetch has finished.
    done: Option<oneshot::Receiver<()>>,
}

impl Ahead {
    pub fn by(way: Arc<dyn Bring>) -> Self {
        Self { way, homes: BTreeMap::new() }
    }
}

impl Node {
    /// Returns whether a decision must wait for a prefetch. If so, the scheduler repeats the decision afterwards.
    pub(super) fn waits_for_runner(&mut self, decision: &Command) -> bool {
        let Command::Unplace { instance, generation } = decision else { return false };
        let before = self.ahead.homes.get(instance).filter(|home| home.generation == *generation);
        if before.is_some_and(|home| home.done.is_some()) {
            return true;
        }
        let known = self.known.look();
        let state = &known.state;
        let Some(at) = schedule::failover_target(state, instance) else { return false };
        let tries = before.map_or(0, |home| home.tries);
        if before.is_some_and(|home| home.at == at) || tries >= MAX_TRIES {
            self.ahead.homes.remove(instance);
            return false;
        }
        if self.ahead.homes.values().filter(|home| home.done.is_some()).count() >= MAX_BEGUN {
            return true;
        }
        let Some(host) = state.nodes().get(&at.0).map(|node| node.name.clone()) else { return false };
        let generation_of = |id: &InstanceId| Some(state.instances().get(id)?.placement.as_ref()?.unit.generation);
        self.ahead.homes.retain(|id, home| generation_of(id) == Some(home.generation));
        drop(known);

        tracing::info!(%instance, %host, "it leaves its node once that host has its runner");
        let (brought, handle, (tell, done)) =
            (self.ahead.way.bring(&host, &at.1), self.handle.clone(), oneshot::channel());
        let home = Home { generation: *generation, at, tries: tries + 1, done: Some(done) };
        self.ahead.homes.insert(instance.clone(), home);
        tokio::spawn(async move {
            if tokio::time::timeout(MAX_WAIT, brought).await.is_err() {
                tracing::warn!(%host, "a runner isn't brought ahead of its instance in time");
            }
            let _ = tell.send(());
            // Wake the event loop so that the scheduler runs again.
            handle.responds().await;
        });
        true
    }

    /// Returns whether a prefetch has finished since the last call.
    pub(super) fn has_brought_runner(&mut self) -> bool {
        let mut has_come = false;
        for home in self.ahead.homes.values_mut() {
            has_come |= home.done.take_if(|done| done.try_recv() != Err(TryRecvError::Empty)).is_some();
        }
        has_come
    }
}

#[cfg(test)]
impl Bring for () {
    fn bring(&self, _: &NodeName, _: &StorePath) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}
