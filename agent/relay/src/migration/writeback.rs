//! Writes the cached data of the images to disk while the guest still runs.
//!
//! The source's QEMU syncs its images inside the pause, and so does the target's relay when it seals the copy. Those syncs
//! remain the ones that count: the kernel reports a failed writeback to each open file, so errors are ignored here.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use blixard_host::files::open_file;
use blixard_model::migration::MigrationOrder;
use rustix::fs::OFlags;

use super::{Migrator, RETRY_DELAY};

/// The time between two syncs while the memory is copied. A sync that is no longer than this leaves no backlog.
const INTERVAL: Duration = Duration::from_millis(50);

/// Keeps syncing until it is dropped. Dropping it does not wait for the disk.
pub(super) struct Writeback {
    _running: SyncSender<()>,
}

impl Writeback {
    fn start(sync: impl Fn() + Send + 'static) -> Self {
        let (running, stopped) = mpsc::sync_channel(0);
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                sync();
            }
        });
        Self { _running: running }
    }
}

impl Migrator {
    /// Starts syncing the files in `directory`. Returns once their backlog is on disk, or the order has changed.
    pub(super) fn write_back(&self, order: &MigrationOrder, directory: PathBuf) -> Writeback {
        let path = directory.clone();
        let caught_up = self.mailbox.spawn(move || catch_up(|| sync_files(&path)));
        while self.has_order(order) && caught_up.try_recv() == Err(TryRecvError::Empty) {
            self.mailbox.wait([], RETRY_DELAY);
        }
        Writeback::start(move || _ = sync_files(&directory))
    }
}

/// Repeats `sync`, which returns its duration, for as long as it gains on the guest's writes.
fn catch_up(mut sync: impl FnMut() -> Duration) {
    let mut limit = Duration::MAX;
    loop {
        let duration = sync();
        if duration <= INTERVAL || duration > limit {
            return;
        }
        limit = duration * 9 / 10;
    }
}

/// Syncs the regular files in `directory`, and returns how long that took.
fn sync_files(directory: &Path) -> Duration {
    let began = Instant::now();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.metadata().is_ok_and(|file| file.is_file()) {
            _ = open_file(&entry.path(), OFlags::RDONLY).and_then(|file| file.sync_data());
        }
    }
    began.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_is_synced_until_it_is_small_or_stops_shrinking() {
        for durations_ms in [vec![1], vec![9000, 3000, 400, 40], vec![9000, 3000, 2900]] {
            let mut remaining = durations_ms.iter();
            catch_up(|| Duration::from_millis(*remaining.next().unwrap()));
            assert_eq!(remaining.len(), 0, "{durations_ms:?}");
        }
    }

    #[test]
    fn syncs_continue_until_the_writeback_is_dropped() {
        let (sender, syncs) = mpsc::sync_channel(0);
        let writeback = Writeback::start(move || sender.send(()).unwrap());
        assert_eq!(syncs.iter().take(2).count(), 2);
        drop(writeback);
        assert!(syncs.iter().take(2).count() < 2);
    }
}
