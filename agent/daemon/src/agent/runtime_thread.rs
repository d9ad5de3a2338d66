//! Threads with a runtime of their own, for work that the rest of the agent must not delay.
//!
//! Any task of the main runtime may wait for a disk, and so may occupy all its threads. Nothing on these two does:
//!
//! * `servers` has the connections to other hosts and the node's event loop. It decodes, steps and responds to a
//!   message without a wake-up of another thread, which would cost more than the work itself.
//! * `lease` renews the lease, feeds systemd's watchdog, and sends the reports about the host and its disk. All need
//!   `servers`, so they stop if the event loop hangs.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread that runs tasks. Dropping it cancels all of them.
pub struct RuntimeThread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl RuntimeThread {
    pub fn start(name: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("file descriptors are available at startup");
        let (running, dropped) = oneshot::channel::<()>();
        let handle = runtime.handle().clone();
        let run = move || _ = runtime.block_on(dropped);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        thread.expect("threads can be spawned at startup");
        Self { runtime: handle, _running: running }
    }

    pub const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs `work` on this thread and returns its result.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.spawn(work).await.expect("the task does not panic and is never aborted")
    }
}
