//! Syncs a copy in the background, and advances its position. That also reveals disk errors early, and keeps the sync
//! before a failover short.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use blixard_model::types::Attempt;

use super::position::PositionFile;
use crate::service::lock;
use crate::wire::{CopyPosition, Watermark};

const INTERVAL: Duration = Duration::from_secs(1);

pub struct Flusher {
    errors: Receiver<io::Error>,
    progress: Arc<Progress>,
    /// The thread ends when the sender is dropped.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

struct Progress {
    /// The number of the last request that needs a sync.
    written: AtomicU64,
    synced: Mutex<Synced>,
    /// The primary's last watermark, which is stored with the position to save a sync.
    watermark: Mutex<Option<Watermark>>,
}

/// How many of the connection's requests are on disk, and the position that proves it.
#[derive(Clone, Copy)]
pub struct Synced {
    pub requests: u64,
    pub position: CopyPosition,
}

impl Flusher {
    /// Starts syncing `files`. The kernel reports an error once to each open file, so they must be opened separately.
    pub fn start(files: Vec<File>, mut position: PositionFile, attempt: Attempt) -> io::Result<Self> {
        let (failed, errors) = mpsc::sync_channel(1);
        let (running, stopped) = mpsc::sync_channel(0);
        let synced = Mutex::new(Synced { requests: 0, position: position.position() });
        let watermark = Mutex::new(position.watermark());
        let progress = Arc::new(Progress { written: AtomicU64::new(0), synced, watermark });

        let shared = Arc::clone(&progress);
        let thread = thread::Builder::new().name("flusher".to_owned()).spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = shared.flush(&files, &mut position, attempt) {
                    _ = failed.send(error);
                    return;
                }
            }
            // After an error the earlier watermark stays, which only hides a rollback of the primary's last second.
            _ = position.store_watermark(shared.watermark());
        })?;
        Ok(Self { errors, progress, thread: Some((running, thread)) })
    }

    /// Returns how many of the first `executed` requests are on disk.
    pub fn synced(&self, executed: u64) -> Synced {
        let synced = *lock(&self.progress.synced);
        if synced.requests == self.progress.written.load(Ordering::SeqCst) {
            Synced { requests: executed, ..synced }
        } else {
            synced
        }
    }

    /// Schedules a sync for the request of this number.
    pub fn notify(&self, request: u64) {
        self.progress.written.store(request, Ordering::SeqCst);
    }

    pub fn record_watermark(&self, watermark: Watermark) {
        *lock(&self.progress.watermark) = Some(watermark);
    }

    /// Returns the error of a sync, if one has failed.
    pub fn check(&self) -> io::Result<()> {
        self.errors.try_recv().map_or(Ok(()), Err)
    }
}

impl Drop for Flusher {
    /// Waits for the thread, which could otherwise overwrite the position of the next connection.
    fn drop(&mut self) {
        if let Some((running, thread)) = self.thread.take() {
            drop(running);
            _ = thread.join();
        }
    }
}

impl Progress {
    fn watermark(&self) -> Option<Watermark> {
        *lock(&self.watermark)
    }

    fn flush(&self, files: &[File], position: &mut PositionFile, attempt: Attempt) -> io::Result<()> {
        let requests = self.written.load(Ordering::SeqCst);
        if requests == lock(&self.synced).requests {
            position.check()?;
            return position.store_watermark(self.watermark());
        }

        files.iter().try_for_each(File::sync_data)?;
        position.advance(attempt, self.watermark())?;
        *lock(&self.synced) = Synced { requests, position: position.position() };
        Ok(())
    }
}
