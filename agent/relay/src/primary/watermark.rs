//! Keeps the primary's [`Watermark`] in a file on the file system of the images, so that a rollback takes it back with them.
//!
//! 1. A standby is sent only a watermark that is on disk, so no crash or power loss leaves the primary behind it.
//! 2. A change of the copy is followed by a new watermark, which no snapshot from before that change has.
//! 3. The watermark advances only while a standby has accepted it, so one that has gone back cannot catch up unseen.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use blixard_host::files::open_file;
use blixard_sys::durable;
use rustix::fs::OFlags;

use super::Primary;
use super::replica::PrimaryReplica;
use crate::checksummed;
use crate::wire::Watermark;
use crate::worker::Worker;

const DIRECTORY: &str = ".watermarks";
/// Writes that precede a crash by less than this may be rolled back unnoticed.
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Watermarks {
    /// Whether a copy may have changed since the last advance began.
    pub is_due: bool,
    began_at: Option<Instant>,
    advance: Option<Receiver<io::Result<Watermark>>>,
}

impl Watermarks {
    /// An advance is due at first, because the previous relay may have exited just after a write.
    pub const fn new() -> Self {
        Self { is_due: true, began_at: None, advance: None }
    }
}

impl Primary<'_> {
    /// Advances the watermark in the background, so that no write waits for it, and passes it on.
    pub(super) fn watch_watermark(&mut self) {
        if let Some(result) = self.watermarks.advance.as_ref().and_then(|advance| advance.try_recv().ok()) {
            self.complete_advance(result.ok());
        }
        if self.is_rolled_back() {
            return self.handle_rollback();
        }

        let Watermarks { is_due, began_at, advance: running } = &self.watermarks;
        let is_busy = running.is_some() || began_at.is_some_and(|at| at.elapsed() < INTERVAL);
        if *is_due && !is_busy && self.replicas.iter().any(PrimaryReplica::is_open) {
            let path = path(self.worker);
            let known = self.state.watermark;
            let running = self.worker.mailbox.spawn(move || advance(&path, known));
            self.watermarks = Watermarks { is_due: false, began_at: Some(Instant::now()), advance: Some(running) };
        }
    }

    /// Advances the watermark for a resync of a stopped instance, whose connection may end before the next tick.
    pub(super) fn advance_watermark_now(&mut self) {
        self.watermarks.is_due = false;
        self.complete_advance(advance(&path(self.worker), self.state.watermark).ok());
    }

    /// Returns the watermark that the file has now. It may not be on disk yet.
    pub(super) fn read_watermark(&self) -> Option<Watermark> {
        let file = open_file(&path(self.worker), OFlags::RDONLY).ok()?;
        decode(&checksummed::read(&file).ok()?)
    }

    fn complete_advance(&mut self, advanced: Option<Watermark>) {
        self.watermarks.advance = None;
        if advanced.is_some() {
            self.state.watermark = advanced;
            self.ping_all();
        } else {
            // A full or failed disk is reported otherwise.
            self.watermarks.is_due = true;
        }
    }

    /// Returns whether the file system has gone back while this host was running, as with `zfs rollback`.
    fn is_rolled_back(&self) -> bool {
        let Some(known) = self.state.watermark else { return false };
        self.read_watermark().is_some_and(|found| found.is_behind(known))
    }

    /// Ends all connections. The next one shows the earlier watermark, so the standby keeps its version.
    fn handle_rollback(&mut self) {
        tracing::warn!(instance = %self.worker.instance, "the primary's disk was rolled back");
        self.state.watermark = None;
        self.watermarks = Watermarks::new();
        self.invalidate();
        self.disconnect();
        self.mark_all_dirty();
    }
}

/// Removes the file of a host that is no longer the primary. One that remains does no harm.
pub fn remove(worker: &Worker) {
    _ = fs::remove_file(path(worker));
}

fn path(worker: &Worker) -> PathBuf {
    worker.settings().volumes.work_area(&worker.instance).join(DIRECTORY).join(worker.instance.to_string())
}

fn decode(bytes: &[u8]) -> Option<Watermark> {
    checksummed::decode(bytes).map(|[series, count]| Watermark { series, count })
}

/// Durably advances the watermark at `path`, unless it is behind the `known` one. A missing or damaged file begins a new
/// series.
fn advance(path: &Path, known: Option<Watermark>) -> io::Result<Watermark> {
    let directory = path.parent().expect("the file is in a directory");
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let file = open_file(path, OFlags::RDWR | OFlags::CREATE)?;
    // An earlier advance that is still running must not overwrite this one.
    file.lock()?;

    let found = decode(&checksummed::read(&file)?);
    let next = match found {
        Some(found) if known.is_some_and(|known| found.is_behind(known)) => {
            return Err(io::Error::other("the disk was rolled back"));
        }
        Some(found) => Watermark { count: found.count.saturating_add(1), ..found },
        None => Watermark { series: u64::from_be_bytes(blixard_cluster::pki::random()), count: 1 },
    };
    checksummed::write(&file, &[next.series, next.count])?;
    if found.is_none() {
        directory.ancestors().take(2).try_for_each(durable::sync_directory)?;
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watermark_that_has_gone_back_does_not_catch_up() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(DIRECTORY).join("db-0");
        let first = advance(&path, None).unwrap();
        let snapshot = fs::read(&path).unwrap();
        let second = advance(&path, Some(first)).unwrap();
        assert!(first.is_behind(second) && !second.is_behind(second));

        fs::write(&path, &snapshot).unwrap();
        assert!(advance(&path, Some(second)).is_err());
        assert_eq!(fs::read(&path).unwrap(), snapshot);
    }

    #[test]
    fn a_damaged_file_begins_a_series_that_is_not_taken_for_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(DIRECTORY).join("db-0");
        for damage in [&b""[..], &[0; 24], &[b'x'; 4096]] {
            advance(&path, None).unwrap();
            let known = advance(&path, None).unwrap();
            fs::write(&path, damage).unwrap();
            let next = advance(&path, Some(known)).unwrap();
            assert!(!next.is_behind(known) && !known.is_behind(next));
            assert_eq!(decode(&fs::read(&path).unwrap()), Some(next));
        }
    }
}
