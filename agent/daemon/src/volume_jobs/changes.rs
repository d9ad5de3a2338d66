//! Notices when another process replaces the record of a job.

use std::io;

use rustix::fs::inotify;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use super::JobDir;

/// Returns a receiver that is notified after each write of a record. The directory must exist.
///
/// The watch ends with the last receiver. If it fails, the receiver is closed.
pub fn subscribe(jobs: &JobDir) -> watch::Receiver<()> {
    let (sender, changes) = watch::channel(());
    // The watch is added before this returns, so that the caller misses no write.
    let events = watch_directory(jobs);
    tokio::spawn(async move {
        if let Err(error) = async { forward(events?, &sender).await }.await {
            tracing::warn!(%error, "cannot watch the records of volume jobs; clients poll them instead");
        }
    });
    changes
}

fn watch_directory(jobs: &JobDir) -> io::Result<pipe::Receiver> {
    let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&events, jobs.run_dir().volume_jobs(), inotify::WatchFlags::MOVED_TO)?;
    // The descriptor is read like a pipe. `AsyncFd` would need unsafe code.
    pipe::Receiver::from_owned_fd_unchecked(events)
}

async fn forward(mut events: pipe::Receiver, sender: &watch::Sender<()>) -> io::Result<()> {
    let mut buffer = [0; 1024];
    loop {
        tokio::select! {
            read = events.read(&mut buffer) => read?,
            () = sender.closed() => return Ok(()),
        };
        sender.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use blixard_host::run_dir::RunDir;

    use super::*;
    use crate::volume_jobs::{JobId, JobRecord};

    #[tokio::test]
    async fn each_write_of_a_record_is_noticed_and_a_failed_watch_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let jobs = JobDir::new(&RunDir::new(dir.path()));
        subscribe(&jobs).changed().await.unwrap_err();

        let lock = jobs.lock(&JobId::random()).unwrap();
        let mut changes = subscribe(&jobs);
        for _ in 0..2 {
            lock.write(&JobRecord::default()).unwrap();
            tokio::time::timeout(Duration::from_secs(60), changes.changed()).await.unwrap().unwrap();
        }
    }
}
