//! The thread for all server-to-server work: the TLS connections and the event loop.
//!
//! A single thread decodes, steps, persists and responds to a message. This avoids cross-thread wake-ups, which would
//! cost more than the work itself, and isolates consensus from the rest of the agent.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The consensus thread. Dropping it cancels all of its tasks.
pub struct ConsensusThread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl ConsensusThread {
    pub fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("file descriptors are available at startup");
        let (running, dropped) = oneshot::channel::<()>();
        let handle = runtime.handle().clone();
        let run = move || _ = runtime.block_on(dropped);
        let thread = std::thread::Builder::new().name("servers".to_owned()).spawn(run);
        thread.expect("threads can be spawned at startup");
        Self { runtime: handle, _running: running }
    }

    /// Runs `work` on the consensus thread and returns its result.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.spawn(work).await.expect("the task does not panic and is never aborted")
    }
}
