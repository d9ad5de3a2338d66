//! Syncs a copy in the background. That reveals disk errors early, and keeps the sync before a failover short.

use std::fs::File;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;
use std::{io, thread};

const INTERVAL: Duration = Duration::from_secs(1);

/// The thread ends when this is dropped.
pub struct Flusher {
    written: SyncSender<()>,
    errors: Receiver<io::Error>,
    _running: SyncSender<()>,
}

impl Flusher {
    /// Starts syncing `files`. The kernel reports an error once to each open file, so they must be opened separately.
    pub fn start(files: Vec<File>) -> io::Result<Self> {
        let ((written, writes), (failed, errors), (running, stopped)) =
            (mpsc::sync_channel(1), mpsc::sync_channel(1), mpsc::sync_channel(0));
        thread::Builder::new().name("flusher".to_owned()).spawn(move || {
            while writes.recv().is_ok() && stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = files.iter().try_for_each(File::sync_data) {
                    _ = failed.send(error);
                    return;
                }
            }
        })?;
        Ok(Self { written, errors, _running: running })
    }

    /// Schedules a sync.
    pub fn notify(&self) {
        // If the queue is full, one is scheduled already.
        _ = self.written.try_send(());
    }

    /// Returns the error of a sync, if one has failed.
    pub fn check(&self) -> io::Result<()> {
        self.errors.try_recv().map_or(Ok(()), Err)
    }
}
