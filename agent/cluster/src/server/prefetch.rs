//! Runners that are brought ahead: an instance that runs isn't stopped to go elsewhere before the next node has its runner.
//!
//! ```text
//!  a decision to stop it ──▶ its next node brings the runner; the instance runs on ──▶ the same decision, which is proposed
//! ```
//! Only the leader knows of it. Another leader begins anew. A node that can't bring the runner, or is too old to be asked,
//! keeps nobody waiting: the instance is stopped as if the runner were there.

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

/// The way to have a host bring a runner into its store.
pub trait Bring: Send + Sync {
    /// Returns once the runner is there, or won't be.
    fn bring(&self, host: &NodeName, runner: &StorePath) -> BoxFuture<'static, ()>;
}

/// Runners that are brought at the same time. Others wait for their turn.
const MAX_BEGUN: usize = 16;
/// Longest that an instance waits, though its next node may still be at it.
const MAX_WAIT: Duration = Duration::from_secs(600);
/// Nodes that are tried, where another one has become the next home meanwhile.
const MAX_TRIES: u8 = 3;

/// The runners that are brought to the next nodes of their instances, or have been.
pub struct Ahead {
    way: Arc<dyn Bring>,
    homes: BTreeMap<InstanceId, Home>,
}

struct Home {
    generation: Generation,
    at: (NodeId, StorePath),
    tries: u8,
    /// Nothing once the runner is there.
    done: Option<oneshot::Receiver<()>>,
}

impl Ahead {
    pub fn by(way: Arc<dyn Bring>) -> Self {
        Self { way, homes: BTreeMap::new() }
    }
}

impl Node {
    /// Whether a decision waits for a runner. If so, the scheduler makes it again once that is there.
    pub(super) fn waits_for_runner(&mut self, decision: &Command) -> bool {
        let Command::Unplace { instance, generation } = decision else { return false };
        let before = self.ahead.homes.get(instance).filter(|home| home.generation == *generation);
        if before.is_some_and(|home| home.done.is_some()) {
            return true;
        }
        let known = self.known.look();
        let state = &known.state;
        let Some(at) = schedule::next_home(state, instance) else { return false };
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
            // The loop looks at its instances again.
            handle.responds().await;
        });
        true
    }

    /// Whether a runner has come since this was last asked.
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
