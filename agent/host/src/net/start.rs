//! Keeps a launcher from starting a guest before its private networks exist and its traffic is filtered.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_model::types::{BootTime, NetworkName};
use blixard_model::unit::{TaskUnit, VmUnit};
use blixard_sys::boot_time;

use super::exchange::{self, GuardStatus, NOT_RUNNING, NetworkStatus, Unenforceable};
use super::guests::{private_network, unenforceable};
use super::link;
use super::tap::Taps;
use super::user_networks::{cgroup_id, cgroup_of_task, cgroups_of_vm, runner_of_task};
use crate::run_dir::RunDir;
use crate::runner::Runner;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The interval grows with the wait, or hundreds of launchers would starve the service that they wait for.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const TIMED_OUT: &str = "timed out";

#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error("the private network {network} is not ready on this host: {cause}\nhint: see `journalctl -u blixard-taps`")]
    Network { network: NetworkName, cause: String },
    #[error("its firewall is not installed: {0}\nhint: see `journalctl -u blixard-taps`")]
    Firewall(String),
    #[error("its firewall cannot be enforced: {0}\nhint: {hint}", hint = Unenforceable::HINT)]
    Unenforceable(Unenforceable),
    #[error("its login port is not closed to other machines: {0}\nhint: see `journalctl -u blixard-taps`")]
    LoginPort(String),
    #[error("the host's own ports are not closed to its user networking: {0}\nhint: see `journalctl -u blixard-taps`")]
    Loopback(String),
}

/// Waits for the bridges, before the taps are created.
///
/// # Errors
/// The network service has not created one in time.
pub fn await_bridges(run_dir: &RunDir, taps: &Taps) -> Result<(), NotReady> {
    await_networks(run_dir, taps, |_, network, _| link::index(&network.bridge()).is_some())
}

/// Waits for the rules of a VM, whose taps were created after `began`.
///
/// # Errors
/// The network service has not installed them in time, or they would not cover all of the guest's traffic.
pub fn await_rules(run_dir: &RunDir, unit: &VmUnit, taps: &Taps, began: BootTime) -> Result<(), NotReady> {
    await_networks(run_dir, taps, |status, _, tap| is_filtered(status, tap))?;
    await_firewall(run_dir, unit, taps, began)?;

    let runner = Runner::of(&unit.runner);
    if runner.login_port().is_some() {
        await_login_port(run_dir, taps)?;
    }
    await_loopback(run_dir, &runner, &cgroups_of_vm(unit))
}

/// Waits for the rules of a task, which it needs only if it is a microVM with user networking.
///
/// # Errors
/// The network service has not installed them in time.
pub fn await_task_rules(run_dir: &RunDir, task: &TaskUnit) -> Result<(), NotReady> {
    let Some(runner) = runner_of_task(task) else { return Ok(()) };
    await_loopback(run_dir, &runner, &[cgroup_of_task(task.task)])
}

fn await_login_port(run_dir: &RunDir, taps: &Taps) -> Result<(), NotReady> {
    let is_guarded = |status: &NetworkStatus, tap: &str| {
        link::index(tap).is_some_and(|index| status.login_ports.guarded.contains(&index.into()))
    };
    if wait(run_dir, |status| taps.names().iter().all(|tap| is_guarded(status, tap))) {
        return Ok(());
    }
    let status = NetworkStatus::read(run_dir);
    Err(NotReady::LoginPort(cause(&status, &status.login_ports)))
}

/// Waits for the rules of user networking, if the runner has that. The unit's cgroup is among `cgroups`.
fn await_loopback(run_dir: &RunDir, runner: &Runner, cgroups: &[PathBuf]) -> Result<(), NotReady> {
    if !runner.script().has_user_network() {
        return Ok(());
    }
    let ids: Vec<_> = cgroups.iter().filter_map(|cgroup| cgroup_id(cgroup)).collect();
    if ids.is_empty() {
        return Err(NotReady::Loopback("its unit has no cgroup of version 2".to_owned()));
    }

    let began = boot_time::now();
    // A new cgroup causes no event. The file is missing only until the service starts, which then finds the cgroup.
    _ = File::open(run_dir.network_wakeup());
    // An earlier run may have had the same cgroup, and other forwards.
    if wait(run_dir, |status| status.updated_at >= began && ids.iter().any(|id| status.loopback.guarded.contains(id))) {
        return Ok(());
    }
    let status = NetworkStatus::read(run_dir);
    Err(NotReady::Loopback(cause(&status, &status.loopback)))
}

/// Returns why the rules of `guard` are missing.
fn cause(status: &NetworkStatus, guard: &GuardStatus) -> String {
    let cause = if status.is_expired(boot_time::now()) { Some(NOT_RUNNING) } else { guard.error.as_deref() };
    cause.unwrap_or(TIMED_OUT).to_owned()
}

/// The agent starts a VM only once the directory has its firewall.
fn await_firewall(run_dir: &RunDir, unit: &VmUnit, taps: &Taps, began: BootTime) -> Result<(), NotReady> {
    let vm = &unit.instance.vm;
    let directory = exchange::directory(run_dir).ok().flatten();
    // The network service keeps a directory whose file was deleted.
    let is_known = || NetworkStatus::read(run_dir).firewalls.counters.contains_key(vm);
    if !directory.map_or_else(is_known, |directory| directory.firewalls.policies.contains_key(vm)) {
        return Ok(());
    }
    unenforceable(unit).map_or(Ok(()), |why| Err(NotReady::Unenforceable(why)))?;
    let is_installed = |status: &NetworkStatus, tap: &str| {
        status.updated_at >= began && status.firewalls.error.is_none() && is_filtered(status, tap)
    };
    if wait(run_dir, |status| taps.names().iter().all(|tap| is_installed(status, tap))) {
        return Ok(());
    }
    Err(NotReady::Firewall(
        NetworkStatus::read(run_dir).firewall_error(boot_time::now()).unwrap_or(TIMED_OUT).to_owned(),
    ))
}

fn is_filtered(status: &NetworkStatus, tap: &str) -> bool {
    link::index(tap).is_some_and(|index| status.filtered_taps.contains(&index))
}

fn await_networks(
    run_dir: &RunDir,
    taps: &Taps,
    is_ready: impl Fn(&NetworkStatus, &NetworkName, &str) -> bool,
) -> Result<(), NotReady> {
    for tap in taps.names() {
        let Some(network) = private_network(taps, tap) else { continue };
        if !wait(run_dir, |status| status.has_network(&network) && is_ready(status, &network, tap)) {
            let cause = NetworkStatus::read(run_dir).network(&network).and_then(Result::err);
            return Err(NotReady::Network { network, cause: cause.unwrap_or_else(|| TIMED_OUT.to_owned()) });
        }
    }
    Ok(())
}

/// Returns false after the timeout.
fn wait(run_dir: &RunDir, is_ready: impl Fn(&NetworkStatus) -> bool) -> bool {
    let began = Instant::now();
    while !is_ready(&NetworkStatus::read(run_dir)) {
        if began.elapsed() >= TIMEOUT {
            return false;
        }
        std::thread::sleep(MIN_POLL_INTERVAL.max(began.elapsed() / 2));
    }
    true
}
