//! Powers this host off when the cluster shuts down.

use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::state::{Shutdown, ShutdownPhase, State};
use blixard_host::run_dir::{self, RunDir};
use blixard_host::systemd::HostUnits;
use blixard_model::types::{Hash, NodeId};
use blixard_model::unit::VmUnit;
use blixard_sys::error_chain;

/// The time between the order and the power-off. The servers must keep their quorum until every host has the order.
const POWER_OFF_DELAY: Duration = Duration::from_secs(5);
/// How long after the shutdown's timeout a host stops waiting for the order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until the node stops. `boot` identifies the host's current boot.
///
/// A host that knows of a shutdown needs no quorum to power off, because its battery may be running out.
pub async fn run<U: HostUnits>(handle: Handle, units: Arc<U>, run_dir: RunDir, boot: Hash) {
    let mut changes = handle.assignments();
    let read_order = || {
        let order = handle.read(|state, _| state.shutdown_of(handle.node(), boot).map(|it| (it.began, delay(it))));
        order.ok().flatten()
    };
    loop {
        let order = read_order();
        let superseded = async {
            while changes.changed().await.is_ok() {
                if read_order() != order {
                    return true;
                }
            }
            false
        };
        let delay = order.map_or(Duration::MAX, |(_, delay)| delay);
        match tokio::time::timeout(delay, superseded).await {
            Ok(false) => return,
            Err(_) if read_order() == order => power_off(&handle, units.as_ref(), &run_dir).await,
            Ok(true) | Err(_) => {}
        }
    }
}

/// Returns the time from learning the phase of a shutdown to the power-off.
fn delay(shutdown: &Shutdown) -> Duration {
    if shutdown.phase == ShutdownPhase::PoweringOff {
        POWER_OFF_DELAY
    } else {
        Duration::from_secs(shutdown.timeout_seconds.into()) + ORDER_TIMEOUT
    }
}

async fn power_off<U: HostUnits>(handle: &Handle, units: &U, run_dir: &RunDir) {
    tracing::warn!("powering this host off for the cluster's shutdown");
    // systemd would wait for their stop timeouts.
    for unit in handle.read(|state, _| stopping_units(state, handle.node())).unwrap_or_default() {
        if let Err(error) = units.power_off(&unit).await {
            tracing::warn!(instance = %unit.instance, error = error_chain(&error), "cannot power off a guest");
        }
    }
    let marker = run_dir.cluster_shutdown();
    if let Err(error) = run_dir::write(&marker, &()) {
        tracing::warn!(error = error_chain(&error), "cannot skip the drain before the power-off");
    }
    if let Err(error) = units.power_off_host().await {
        tracing::error!(error = error_chain(&error), "cannot power this host off; retrying");
        let _ = run_dir::remove(&marker);
    }
}

fn stopping_units(state: &State, node: NodeId) -> Vec<VmUnit> {
    let placements = state.placed_on(node).filter_map(|id| state.instances().get(id)?.placement.as_ref());
    placements.filter(|placement| placement.stopping).map(|placement| placement.unit.clone()).collect()
}
