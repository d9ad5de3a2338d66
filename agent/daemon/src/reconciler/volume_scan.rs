//! Keeps the reconciler's list of this host's volume directories current, without scanning the disk on every pass.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use blixard_host::systemd::{HostUnits, UnitsError};
use blixard_model::command::VolumeDirectory;
use tokio::sync::Notify;

use crate::disk_task::DiskTask;

/// Minimum interval between scans, unless one is requested.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while an instance is about to create its volumes.
const SHORT_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long the reconciler waits for a scan, after which it continues with the previous one.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

pub struct VolumeScanner<U> {
    units: Arc<U>,
    /// Notified whenever a client lists the volumes.
    listed: Arc<Notify>,
    /// The result of the last successful scan; `None` before the first.
    directories: Option<Vec<VolumeDirectory>>,
    /// When the directories had last changed as the last scan began.
    scanned_change: Option<SystemTime>,
    next_scan: Instant,
    task: DiskTask<Result<Vec<VolumeDirectory>, UnitsError>>,
}

impl<U: HostUnits> VolumeScanner<U> {
    pub fn new(units: Arc<U>, listed: Arc<Notify>) -> Self {
        Self {
            units,
            listed,
            directories: None,
            scanned_change: None,
            next_scan: Instant::now(),
            task: DiskTask::new(SCAN_TIMEOUT),
        }
    }

    pub fn directories(&self) -> Option<&[VolumeDirectory]> {
        self.directories.as_deref()
    }

    pub const fn next_scan(&self) -> Instant {
        self.next_scan
    }

    /// Makes the next scan due at once.
    pub fn request(&mut self) {
        self.next_scan = Instant::now();
    }

    /// Makes the next scan due within [`SHORT_SCAN_INTERVAL`].
    pub fn request_soon(&mut self) {
        self.next_scan = self.next_scan.min(Instant::now() + SHORT_SCAN_INTERVAL);
    }

    /// Scans if that is due, and returns whether it was.
    pub async fn scan_if_due(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_scan {
            return false;
        }
        self.next_scan = now + SCAN_INTERVAL;
        // Read before the scan, which may miss a directory that is added while it runs.
        self.scanned_change = self.units.directories_changed_at();
        let units = Arc::clone(&self.units);
        match self.task.run(|| tokio::spawn(async move { units.directories().await })).await {
            Some(Ok(found)) => self.directories = Some(found),
            Some(Err(error)) => {
                tracing::warn!(error = blixard_sys::error_chain(&error), "cannot list this host's volumes");
            }
            None => tracing::warn!("cannot list this host's volumes, because their disk does not respond"),
        }
        true
    }

    /// Returns once a directory has been added or removed since the last scan began, for example by an operator.
    pub async fn outdated(&self) {
        loop {
            // A command that has added a directory lists the volumes until it appears, and need not wait for the interval.
            _ = tokio::time::timeout(SCAN_INTERVAL, self.listed.notified()).await;
            if self.units.directories_changed_at() != self.scanned_change {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_testkit::fake_units::FakeUnits;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_change_after_a_scan_is_noticed_and_at_once_if_a_client_lists_the_volumes() {
        let units = FakeUnits::default();
        let listed = Arc::new(Notify::new());
        let mut scanner = VolumeScanner::new(Arc::new(units.clone()), Arc::clone(&listed));
        assert!(scanner.scan_if_due().await);
        units.state().directories_changed_at = Some(SystemTime::now());
        tokio::time::timeout(Duration::from_secs(60), scanner.outdated()).await.expect("the change is noticed");

        listed.notify_one();
        scanner.outdated().now_or_never().expect("the change is noticed at once");
    }
}
