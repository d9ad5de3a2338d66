//! Deletes old recordings. The launcher prunes before a task starts, and the agent after a task was cleaned up.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use blixard_model::types::TaskId;

use super::{EXTENSION, path};
use crate::run_dir::RunDir;

/// Maximum total size and number of the recordings of finished tasks on one host.
const MAX_KEPT_BYTES: u64 = 1 << 30;
const MAX_KEPT_COUNT: usize = 1000;
/// How long a recording is kept beyond these limits after it was last written or read, so that clients can finish.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Prunes a host's recordings in the background.
#[derive(Clone, Debug, Default)]
pub struct Pruner {
    is_scheduled: Arc<AtomicBool>,
}

impl Pruner {
    /// Prunes after the grace period, and again for as long as recordings beyond the limits are in use.
    pub fn schedule(&self, tasks_dir: PathBuf, run_dir: RunDir) {
        if self.is_scheduled.swap(true, Ordering::SeqCst) {
            return;
        }
        let pruner = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(GRACE_PERIOD).await;
            pruner.is_scheduled.store(false, Ordering::SeqCst);
            tokio::task::spawn_blocking(move || match prune(&tasks_dir, &run_dir) {
                Ok(0) => {}
                Ok(_) => pruner.schedule(tasks_dir, run_dir),
                Err(error) => tracing::warn!(%error, "cannot delete the output of old tasks"),
            });
        });
    }
}

/// Deletes the oldest recordings of finished tasks, beyond the total size and number that a host keeps. Returns how
/// many of those remain because they are in use.
///
/// # Errors
/// The directory cannot be listed.
pub fn prune(tasks_dir: &Path, run_dir: &RunDir) -> io::Result<usize> {
    prune_to(tasks_dir, |task| run_dir.task(task).exists(), MAX_KEPT_BYTES, MAX_KEPT_COUNT, SystemTime::now())
}

fn prune_to(
    dir: &Path,
    is_running: impl Fn(TaskId) -> bool,
    max_bytes: u64,
    max_count: usize,
    now: SystemTime,
) -> io::Result<usize> {
    // In either direction, so that a wrong clock cannot protect a recording for long.
    let is_recent = |time| now.duration_since(time).unwrap_or_else(|ahead| ahead.duration()) < GRACE_PERIOD;
    let finished = |entry: fs::DirEntry| {
        let task = entry.file_name().to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?.parse().ok()?;
        let metadata = entry.metadata().ok().filter(|_| !is_running(task))?;
        let written = metadata.modified().ok()?;
        Some((written, task, metadata.len(), is_recent(written) || metadata.accessed().is_ok_and(is_recent)))
    };
    let mut recordings: Vec<_> = fs::read_dir(dir)?.flatten().filter_map(finished).collect();
    recordings.sort_unstable();
    let mut bytes = 0;
    let mut count = 0;
    let mut in_use = 0;
    for (_, task, length, is_in_use) in recordings.into_iter().rev() {
        // The newest recording always stays.
        if count == 0 || (bytes + length <= max_bytes && count < max_count) {
            bytes += length;
            count += 1;
        } else if is_in_use {
            in_use += 1;
        } else {
            // Another process may have deleted it.
            let _ = fs::remove_file(path(dir, task));
        }
    }
    Ok(in_use)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates recordings of 100 bytes for tasks 1 to 5, last used an hour ago.
    fn recordings() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let time = SystemTime::now() - Duration::from_secs(3600);
        for task in 1..=5 {
            let file = fs::File::create(path(dir.path(), TaskId(task))).unwrap();
            file.set_len(100).unwrap();
            file.set_times(fs::FileTimes::new().set_accessed(time).set_modified(time)).unwrap();
        }
        dir
    }

    fn kept(dir: &Path) -> Vec<u64> {
        (1..=5).filter(|task| path(dir, TaskId(*task)).exists()).collect()
    }

    #[test]
    fn pruning_keeps_the_newest_recordings_and_those_of_running_tasks() {
        let dir = recordings();
        for (max_bytes, expected) in [(1000, vec![1, 3, 4, 5]), (250, vec![1, 4, 5]), (0, vec![1, 5])] {
            prune_to(dir.path(), |task| task == TaskId(1), max_bytes, 3, SystemTime::now()).unwrap();
            assert_eq!(kept(dir.path()), expected);
        }
    }

    #[test]
    fn a_recording_that_was_just_written_or_read_is_pruned_only_after_the_grace_period() {
        let dir = recordings();
        crate::task_output::read(&path(dir.path(), TaskId(2)), 0, 1).unwrap();
        for task in [4, 5] {
            fs::write(path(dir.path(), TaskId(task)), [0; 100]).unwrap();
        }
        let prune = |delay| prune_to(dir.path(), |_| false, 100, 9, SystemTime::now() + delay).unwrap();
        assert_eq!((prune(Duration::ZERO), kept(dir.path())), (2, vec![2, 4, 5]));
        assert_eq!((prune(GRACE_PERIOD * 2), kept(dir.path())), (0, vec![5]));
    }
}
