//! Deletes the files of instances that have left this host. Volumes are kept.
//!
//! An instance is cleaned up only while it is not placed here and none of its processes is running. A save that the
//! cluster has not confirmed is kept until the instance is removed or placed on another host, because a start on this
//! host would still use it. The files on disk are the only record, so an interrupted or missed cleanup is completed
//! after the next agent start.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use blixard_host::systemd::{HostUnits, UnitsError};
use blixard_model::types::InstanceId;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Resolves to whether a quorum confirms that an instance is removed or placed on another host.
pub type HasDeparted = Arc<dyn Fn(&InstanceId) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

pub struct Cleanup<U> {
    units: Arc<U>,
    has_departed: HasDeparted,
    /// The instances that may have files here, with the cleanup task of those that have left.
    tracked: BTreeMap<InstanceId, Option<AbortHandle>>,
    tasks: JoinSet<InstanceId>,
    /// One purge at a time, so that cleanups do not compete with starts.
    permit: Arc<Semaphore>,
}

impl<U: HostUnits> Cleanup<U> {
    pub fn new(units: Arc<U>, has_departed: HasDeparted) -> Self {
        let tracked = units.instances_with_files().into_iter().map(|id| (id, None)).collect();
        Self { units, has_departed, tracked, tasks: JoinSet::new(), permit: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the instances that may have files here.
    pub fn tracked(&self) -> impl Iterator<Item = &InstanceId> {
        self.tracked.keys()
    }

    /// Starts the cleanup of instances that are no longer `present`, and cancels that of instances that are back.
    pub fn update(&mut self, present: &BTreeSet<InstanceId>) {
        for id in present {
            if let Some(Some(task)) = self.tracked.insert(id.clone(), None) {
                task.abort();
            }
        }
        for (id, task) in self.tracked.iter_mut().filter(|(id, task)| task.is_none() && !present.contains(*id)) {
            let purged = purge(id.clone(), self.units.clone(), self.has_departed.clone(), self.permit.clone());
            *task = Some(self.tasks.spawn(purged));
        }
    }

    /// Completes cleanups as their tasks finish. Never returns, and is cancel safe.
    ///
    /// The run directory is cleaned here and not in the task: the caller writes saved files there for a start, and the
    /// two must not run concurrently.
    pub async fn drive(&mut self) {
        while let Some(finished) = self.tasks.join_next_with_id().await {
            let Ok((task, id)) = finished else { continue };
            if self.tracked.get(&id).and_then(Option::as_ref).is_some_and(|current| current.id() == task) {
                self.tracked.remove(&id);
                self.units.forget(&id).unwrap_or_else(|error| warn(&id, &error));
            }
        }
        std::future::pending::<()>().await;
    }
}

/// Cleans up all instances, on a host that was removed from the cluster and has stopped them.
pub async fn purge_all<U: HostUnits>(units: &U) {
    for id in units.instances_with_files() {
        units.purge(&id).await.and_then(|()| units.forget(&id)).unwrap_or_else(|error| warn(&id, &error));
    }
}

async fn purge<U: HostUnits>(
    id: InstanceId,
    units: Arc<U>,
    has_departed: HasDeparted,
    permit: Arc<Semaphore>,
) -> InstanceId {
    loop {
        let permit = permit.acquire().await.expect("the semaphore is never closed");
        if !units.has_unconfirmed_save(&id) || has_departed(&id).await {
            match units.purge(&id).await {
                Ok(()) => return id,
                Err(error) => warn(&id, &error),
            }
        }
        drop(permit);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn warn(id: &InstanceId, error: &UnitsError) {
    tracing::warn!(instance = %id, error = blixard_sys::error_chain(error), "cannot delete the files of a VM that left this host");
}
