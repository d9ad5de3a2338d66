//! Streams assignments to the workers that follow this server: once on connection, then on every change.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_core::state::Assignment;
use blixard_model::types::{NodeId, RaftId};
use futures_util::StreamExt as _;
use futures_util::stream::{self, Stream};
use tokio::sync::{mpsc, watch};

use super::{Handle, ProposeError};
use crate::transport::AssignmentStream;

/// A server closes its workers' streams after this long without a leader, because it may be partitioned from the other
/// servers. A successful election takes less time.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
/// Likewise after a sync has been pending for this long, because the server applies nothing meanwhile.
const STALLED_DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// A change counter for each watching node. Clones share the counters.
#[derive(Clone, Default)]
pub(crate) struct AssignmentWatchers(Arc<Mutex<BTreeMap<NodeId, watch::Sender<u64>>>>);

impl AssignmentWatchers {
    /// Returns a counter that changes whenever the assignment of `node` may have changed.
    pub fn watch(&self, node: NodeId) -> watch::Receiver<u64> {
        let mut workers = self.lock();
        workers.retain(|_, worker| !worker.is_closed());
        workers.entry(node).or_default().subscribe()
    }

    pub fn notify(&self, nodes: &BTreeSet<NodeId>) {
        if !nodes.is_empty() {
            let workers = self.lock();
            nodes.iter().filter_map(|node| workers.get(node)).for_each(notify);
        }
    }

    /// Notifies all workers that the members or the servers changed.
    pub fn notify_all(&self) {
        self.lock().values().for_each(notify);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, watch::Sender<u64>>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl Handle {
    /// Streams the assignment of worker `node`. The first is at least as recent as this call; one follows each change.
    ///
    /// Assignments are computed on `runtime`. One change can affect many workers, and the thread that handles
    /// server connections must stay responsive.
    ///
    /// # Errors
    /// `NotConfirmed`, `NoServer`.
    pub async fn assignments_of(
        &self,
        node: NodeId,
        runtime: &tokio::runtime::Handle,
    ) -> Result<AssignmentStream, ProposeError> {
        let serving = self.serving.as_ref().ok_or(ProposeError::NoServer)?;

        // Subscribe before reading the state, so that no change is missed.
        let changes = serving.watchers.watch(node);
        self.barrier().await?;

        let handle = self.clone();
        let last = None;
        let assignments = stream::unfold((handle, changes, last), move |(handle, mut changes, last)| async move {
            loop {
                changes.mark_unchanged();
                let current = handle.read(|state, status| state.assignment(node, status.applied)).ok()?;
                if last.as_ref().is_none_or(|last: &Assignment| !last.has_same_content(&current)) {
                    return Some((current.encode(), (handle, changes, Some(current))));
                }

                tokio::select! {
                    result = changes.changed() => result.ok()?,
                    // This server receives no updates, and another server may be more current.
                    () = wait_leaderless(handle.leaders.clone(), LEADERLESS_TIMEOUT) => return None,
                    () = handle.wait_for_stalled_disk() => return None,
                }
            }
        });

        let (sender, mut to_send) = mpsc::channel(1);
        runtime.spawn(forward_assignments(assignments, sender));
        Ok(stream::poll_fn(move |context| to_send.poll_recv(context)).boxed())
    }

    async fn wait_for_stalled_disk(&self) {
        loop {
            let pending = self.latency().borrow().syncs.pending(Instant::now());
            let Some(left) = STALLED_DISK_TIMEOUT.checked_sub(pending) else { return };
            tokio::time::sleep(left).await;
        }
    }
}

/// Forwards assignments until the stream ends or the receiver is dropped.
async fn forward_assignments(assignments: impl Stream<Item = Vec<u8>>, to: mpsc::Sender<Vec<u8>>) {
    let mut assignments = pin!(assignments);
    loop {
        let next = tokio::select! {
            next = assignments.next() => next,
            () = to.closed() => None,
        };
        let Some(next) = next else { return };
        if to.send(next).await.is_err() {
            return;
        }
    }
}

/// Waits until no leader has been known for `time`.
pub(super) async fn wait_leaderless(mut leaders: watch::Receiver<Option<RaftId>>, time: Duration) {
    loop {
        // The sender is dropped when the event loop exits.
        let is_gone = leaders.wait_for(Option::is_none).await.is_err();
        let is_back = tokio::time::timeout(time, leaders.wait_for(Option::is_some)).await;
        if is_gone || !matches!(is_back, Ok(Ok(_))) {
            return;
        }
    }
}

fn notify(worker: &watch::Sender<u64>) {
    worker.send_modify(|changes| *changes += 1);
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_affected_workers_are_notified_and_closed_watchers_are_removed() {
        let workers = AssignmentWatchers::default();
        let [mut one, mut other] = [1, 2].map(|node| workers.watch(NodeId(node)));
        workers.notify(&BTreeSet::from([NodeId(1), NodeId(3)]));
        assert!(one.has_changed().unwrap() && !other.has_changed().unwrap());
        workers.notify_all();
        assert!(other.has_changed().unwrap());
        let again = workers.watch(NodeId(1));
        one.mark_unchanged();
        other.mark_unchanged();
        workers.notify(&BTreeSet::from([NodeId(1)]));
        assert!(one.has_changed().unwrap() && again.has_changed().unwrap(), "both streams of the host are notified");
        drop((one, again));
        let _ = workers.watch(NodeId(4));
        assert_eq!(workers.lock().keys().copied().collect::<Vec<_>>(), [NodeId(2), NodeId(4)]);
    }

    #[tokio::test]
    async fn a_server_is_leaderless_only_after_the_timeout() {
        let leaders = watch::Sender::new(Some(RaftId(1)));
        let short = Duration::from_millis(1);
        let long = Duration::from_secs(3600);
        let mut patient = Box::pin(wait_leaderless(leaders.subscribe(), long));
        let mut impatient = Box::pin(wait_leaderless(leaders.subscribe(), short));
        let mut is_patient = || (&mut patient).now_or_never().is_none();
        assert!(is_patient() && (&mut impatient).now_or_never().is_none(), "a stream is open");
        leaders.send_replace(None);
        assert!(is_patient());
        impatient.await;
        leaders.send_replace(Some(RaftId(2)));
        assert!(is_patient(), "an election is not a failure");
        drop(leaders);
        assert!(!is_patient(), "the reporting server is gone");
    }
}
