//! Keeps the copy of `/etc/resolv.conf` current that VMs and tasks see.

use std::time::Duration;

use blixard_host::confinement::resolver::{ORIGINAL, update_copy};
use blixard_host::run_dir::RunDir;

/// The file may be a chain of links, any of which a switch can replace, so it is polled instead of watched.
const INTERVAL: Duration = Duration::from_secs(1);

/// Updates the copy until the task is aborted.
pub async fn follow(run_dir: RunDir) {
    let mut is_failing = false;
    loop {
        let run_dir = run_dir.clone();
        let Ok(updated) = tokio::task::spawn_blocking(move || update_copy(ORIGINAL.as_ref(), &run_dir)).await else {
            return;
        };
        if !is_failing && let Err(error) = &updated {
            tracing::warn!(%error, "cannot copy /etc/resolv.conf for VMs and tasks");
        }
        is_failing = updated.is_err();
        tokio::time::sleep(INTERVAL).await;
    }
}
