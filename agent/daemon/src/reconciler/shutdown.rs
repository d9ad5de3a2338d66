//! Powers this host off when the cluster shuts down.

use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::types::Hash;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::systemd::Units;
use blixard_sys::error_chain;

/// The time between the order and the power-off. The servers must keep their quorum until every host has the order.
const POWER_OFF_DELAY: Duration = Duration::from_secs(5);

/// Runs until the node stops. `boot` identifies the host's current boot. An order needs no quorum once it is known.
pub async fn run<U: Units>(handle: Handle, units: Arc<U>, run_dir: RunDir, boot: Hash) {
    let mut changes = handle.assignments();
    let is_ordered = || handle.read(|state, _| state.should_power_off(handle.node(), boot)).unwrap_or(false);
    loop {
        changes.mark_unchanged();
        while is_ordered() {
            tokio::time::sleep(POWER_OFF_DELAY).await;
            if is_ordered() {
                power_off(units.as_ref(), &run_dir).await;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn power_off<U: Units>(units: &U, run_dir: &RunDir) {
    tracing::warn!("powering this host off for the cluster's shutdown");
    let marker = run_dir.cluster_shutdown();
    if let Err(error) = run_dir::write(&marker, &()) {
        tracing::warn!(error = error_chain(&error), "cannot skip the drain before the power-off");
    }
    if let Err(error) = units.power_off_host().await {
        tracing::error!(error = error_chain(&error), "cannot power this host off; retrying");
        let _ = run_dir::remove(&marker);
    }
}
