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
    let mut finished = Vec::new();
    for entry in fs::read_dir(dir)?.flatten() {
        if let Some(recording) = StoredRecording::read(&entry, now)
            && !is_running(recording.task)
        {
            finished.push(recording);
        }
    }
    finished.sort_unstable_by_key(|recording| (recording.written_at, recording.task));

    let mut kept_bytes = 0;
    let mut kept_count = 0;
    let mut in_use = 0;
    for recording in finished.into_iter().rev() {
        // The newest recording always stays.
        if kept_count == 0 || (kept_bytes + recording.bytes <= max_bytes && kept_count < max_count) {
            kept_bytes += recording.bytes;
            kept_count += 1;
        } else if recording.is_in_use {
            in_use += 1;
        } else {
            // Another process may have deleted it, so a failure is ignored.
            let _ = fs::remove_file(path(dir, recording.task));
        }
    }
    Ok(in_use)
}

/// The file with the recording of one task.
struct StoredRecording {
    task: TaskId,
    written_at: SystemTime,
    bytes: u64,
    /// Whether it was written or read within the grace period.
    is_in_use: bool,
}

impl StoredRecording {
    /// Returns the recording that a directory entry names, or `None` for any other file.
    fn read(entry: &fs::DirEntry, now: SystemTime) -> Option<Self> {
        let task = entry.file_name().to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?.parse().ok()?;
        let metadata = entry.metadata().ok()?;
        let written_at = metadata.modified().ok()?;
        let is_in_use = is_recent(written_at, now) || metadata.accessed().is_ok_and(|read_at| is_recent(read_at, now));
        Some(Self { task, written_at, bytes: metadata.len(), is_in_use })
    }
}

/// Returns whether `time` is within the grace period before or after `now`. A time far in the future is not recent, so
/// that a wrong clock cannot protect a recording for long.
fn is_recent(time: SystemTime, now: SystemTime) -> bool {
    now.duration_since(time).unwrap_or_else(|ahead| ahead.duration()) < GRACE_PERIOD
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
