//! Syncs a copy in the background. That reveals disk errors early, and keeps the sync before a failover short.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;
use std::{io, thread};

const INTERVAL: Duration = Duration::from_secs(1);

/// The thread ends when this is dropped.
pub struct Flusher {
    written: SyncSender<()>,
    errors: Receiver<io::Error>,
    position: Arc<Position>,
    _running: SyncSender<()>,
}

/// The numbers of the last request that has changed the files, and of the last such request that is on disk.
#[derive(Default)]
struct Position {
    written: AtomicU64,
    synced: AtomicU64,
}

impl Flusher {
    /// Starts syncing `files`. The kernel reports an error once to each open file, so they must be opened separately.
    pub fn start(files: Vec<File>) -> io::Result<Self> {
        let (written, writes) = mpsc::sync_channel(1);
        let (failed, errors) = mpsc::sync_channel(1);
        let (running, stopped) = mpsc::sync_channel(0);
        let position = Arc::new(Position::default());
        let shared = Arc::clone(&position);
        thread::Builder::new().name("flusher".to_owned()).spawn(move || {
            while writes.recv().is_ok() && stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let written = shared.written.load(Ordering::SeqCst);
                if let Err(error) = files.iter().try_for_each(File::sync_data) {
                    _ = failed.send(error);
                    return;
                }
                shared.synced.store(written, Ordering::SeqCst);
            }
        })?;
        Ok(Self { written, errors, position, _running: running })
    }

    /// Returns how many of the first `executed` requests are on disk.
    pub fn synced(&self, executed: u64) -> u64 {
        let synced = self.position.synced.load(Ordering::SeqCst);
        if synced == self.position.written.load(Ordering::SeqCst) { executed } else { synced }
    }

    /// Schedules a sync, because the request of this number has changed the files.
    pub fn notify(&self, request: u64) {
        self.position.written.store(request, Ordering::SeqCst);
        // If the queue is full, one is scheduled already.
        _ = self.written.try_send(());
    }

    /// Returns the error of a sync, if one has failed.
    pub fn check(&self) -> io::Result<()> {
        self.errors.try_recv().map_or(Ok(()), Err)
    }
}
