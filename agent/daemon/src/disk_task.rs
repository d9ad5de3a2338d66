//! Work on the disk of the volumes that must not hold up its caller if that disk hangs.

use std::time::Duration;

use tokio::task::JoinHandle;

/// Runs at most one such task at a time, so that a hang does not pile them up.
pub struct DiskTask<T> {
    timeout: Duration,
    overdue: Option<JoinHandle<T>>,
}

impl<T> DiskTask<T> {
    pub const fn new(timeout: Duration) -> Self {
        Self { timeout, overdue: None }
    }

    /// Returns the result of the task that `spawn` starts, unless it or an earlier one is overdue. A late result is dropped,
    /// because it may be out of date.
    pub async fn run(&mut self, spawn: impl FnOnce() -> JoinHandle<T>) -> Option<T> {
        if self.overdue.as_ref().is_some_and(|task| !task.is_finished()) {
            return None;
        }
        let task = self.overdue.insert(spawn());
        let result = tokio::time::timeout(self.timeout, task).await.ok()?;
        self.overdue = None;
        result.ok()
    }
}

#[cfg(test)]
mod tests;
