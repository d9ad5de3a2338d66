//! Shuts down the guests that the drain of a host's shutdown has not moved in time.
//!
//! systemd kills a VM with automatic failover when it stops its unit, so such a guest must have shut down before the
//! drain ends. The others get their whole stop timeout from their own units, unless these are still starting. Nothing here
//! needs the agent or a quorum.
//!
//! Every VM's unit already has a stop job, so systemd neither restarts it nor lets the agent start it. The agent reports
//! the instance as unready, and the drain then moves it without the disruption budget.

use std::process::Command;
use std::time::Duration;

use blixard_host::fence::is_suspended;
use blixard_host::launcher::vm_unit;
use blixard_host::run_dir::{FileError, RunDir};
use blixard_host::systemd::stop_unit;
use blixard_model::types::{Failover, InstanceId};
use blixard_model::unit::MAX_STOP_TIMEOUT_SECONDS;
use blixard_sys::program::{self, Keep};
use futures_util::future::join_all;
use tokio::time::Instant;

/// The caller ends the wait for a guest much earlier.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(MAX_STOP_TIMEOUT_SECONDS as u64);
const SUSPENSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why a guest was not shut down.
#[derive(Debug, thiserror::Error)]
enum GuestShutdownError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot run systemctl")]
    Systemctl(#[from] std::io::Error),
    #[error("{0}")]
    Failed(String),
    #[error("the fence has suspended it")]
    Suspended,
}

/// Shuts down each guest that systemd would kill, once only its stop timeout remains before `deadline`, and waits for all
/// of them. A guest continues to shut down if the future is dropped.
pub async fn shut_down_by(run_dir: &RunDir, deadline: Instant) {
    let stops = run_dir.instances_with(RunDir::vm).into_iter().map(async |id| {
        if let Err(error) = shut_down_when_due(run_dir, &id, deadline).await {
            eprintln!("cannot shut down {id}: {}", blixard_sys::error_chain(&error));
        }
    });
    join_all(stops).await;
}

async fn shut_down_when_due(run_dir: &RunDir, id: &InstanceId, deadline: Instant) -> Result<(), GuestShutdownError> {
    let Some(installed) = run_dir.vm(id).read()? else { return Ok(()) };

    let left = deadline.saturating_duration_since(Instant::now());
    tokio::time::sleep(left.saturating_sub(installed.unit.stop_timeout())).await;
    if !run_dir.vm(id).exists() {
        return Ok(());
    }
    // systemd runs a unit's own stop command only after the unit has reported that it has started.
    if installed.unit.failover == Failover::Manual && !is_starting(&vm_unit(id, Failover::Manual)).await? {
        return Ok(());
    }

    // A suspended guest cannot shut down, and would hold up the host until the fence kills it.
    tokio::select! {
        biased;
        () = await_suspension(id) => Err(GuestShutdownError::Suspended),
        result = shut_down(run_dir, id) => result,
    }
}

async fn shut_down(run_dir: &RunDir, id: &InstanceId) -> Result<(), GuestShutdownError> {
    eprintln!("waiting for {id} to shut down");
    // A full run directory must not prevent a clean shutdown.
    if let Err(error) = run_dir.vm_stops_with_host(id).write(&()) {
        eprintln!("{}", blixard_sys::error_chain(&error));
    }

    // If the guest is already shutting down, this joins that job.
    let mut command = Command::new("systemctl");
    command.arg("start").arg(stop_unit(id));
    let output = program::run(command, "", Keep::All, SYSTEMCTL_TIMEOUT).await?;
    if !output.status.success() {
        return Err(GuestShutdownError::Failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}

async fn is_starting(unit: &str) -> std::io::Result<bool> {
    let mut command = Command::new("systemctl");
    command.args(["is-active", unit]);
    let output = program::run(command, "", Keep::All, SYSTEMCTL_TIMEOUT).await?;
    Ok(output.stdout.trim_ascii() == b"activating")
}

async fn await_suspension(id: &InstanceId) {
    while !is_suspended(id) {
        tokio::time::sleep(SUSPENSION_POLL_INTERVAL).await;
    }
}
