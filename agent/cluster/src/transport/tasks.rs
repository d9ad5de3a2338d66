//! Task groups that are cancelled with the transport or with one connection.

use std::sync::Arc;

use tokio::sync::watch;

/// A group of tasks that are cancelled together.
#[derive(Clone, Default)]
pub struct Tasks(pub(super) Arc<watch::Sender<bool>>);

impl Tasks {
    pub fn spawn(&self, task: impl Future + Send + 'static) {
        let mut closing = self.0.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = closing.wait_for(|closing| *closing) => {}
                _ = task => {}
            }
        });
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

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, future: F) {
        self.spawn(future);
    }
}
