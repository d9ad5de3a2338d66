//! Keeps a launcher from starting a guest before its private networks exist and its taps are filtered.

use std::time::{Duration, Instant};

use blixard_model::types::{BootTime, NetworkName};
use blixard_model::unit::VmUnit;
use blixard_sys::boot_time;

use super::exchange::{self, NetworkStatus, Unenforceable};
use super::guests::{private_network, unenforceable};
use super::link;
use super::tap::Taps;
use crate::run_dir::RunDir;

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
}

/// Waits for the bridges, before the taps are created.
///
/// # Errors
/// The network service has not created one in time.
pub fn await_bridges(run_dir: &RunDir, taps: &Taps) -> Result<(), NotReady> {
    await_networks(run_dir, taps, |_, network, _| link::index(&network.bridge()).is_some())
}

/// Waits for the rules of the taps, which were created after `began`.
///
/// The agent starts a VM only once the directory has its firewall.
///
/// # Errors
/// The network service has not installed them in time, or they would not cover all of the guest's traffic.
pub fn await_rules(run_dir: &RunDir, unit: &VmUnit, taps: &Taps, began: BootTime) -> Result<(), NotReady> {
    await_networks(run_dir, taps, |status, _, tap| is_filtered(status, tap))?;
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
