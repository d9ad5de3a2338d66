//! The thread for all that goes on between the servers: their connections with TLS, and the event loop.
//!
//! One thread decodes, steps, writes and answers a message without a wake-up in between, which would take longer than
//! the work. Nothing else that the agent does keeps it waiting.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The thread of the servers' connections. When it is dropped, all that still runs on it ends.
pub struct ServerThread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl ServerThread {
    pub fn start() -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the system has descriptors to spare at start");
        let (running, dropped) = oneshot::channel::<()>();
        let handle = runtime.handle().clone();
        let run = move || _ = runtime.block_on(dropped);
        let thread = std::thread::Builder::new().name("servers".to_owned()).spawn(run);
        thread.expect("the system has a thread to spare at start");
        Self { runtime: handle, _running: running }
    }

    /// Does some work on that thread.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.spawn(work).await.expect("it doesn't panic, and nobody ends it")
    }
}
