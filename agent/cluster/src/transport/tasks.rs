//! Task groups that are cancelled with the transport or with one connection.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::watch;

/// A group of tasks that are cancelled together.
#[derive(Clone, Default)]
pub struct TaskGroup(pub(super) Arc<watch::Sender<bool>>);

impl TaskGroup {
    pub fn spawn(&self, task: impl Future + Send + 'static) {
        tokio::spawn(self.unless_closed(task).map(drop));
    }

    /// Runs `work` as a part of this group. Returns `None` if the group is closed first.
    pub fn unless_closed<F: Future>(&self, work: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        let mut closing = self.0.subscribe();
        async move {
            tokio::select! {
                biased;
                // The result of the wait is a lock, which must not be held while `work` is dropped.
                () = closing.wait_for(|closing| *closing).map(drop) => None,
                output = work => Some(output),
            }
        }
    }

    pub fn begin_close(&self) {
        self.0.send_replace(true);
    }

    /// Cancels all tasks and waits for them. Each task holds a receiver until it has finished.
    pub async fn close(&self) {
        self.begin_close();
        self.0.closed().await;
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for TaskGroup {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}
