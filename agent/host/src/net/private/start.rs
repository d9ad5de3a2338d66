//! Keeps a launcher from starting a guest before its private networks exist and its taps are filtered.

use std::time::{Duration, Instant};

use blixard_core::types::NetworkName;

use super::network_of;
use crate::net::exchange::Status;
use crate::net::link;
use crate::net::tap::Taps;
use crate::run_dir::RunDir;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The interval grows with the wait, or hundreds of launchers would starve the service that they wait for.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, thiserror::Error)]
#[error("the private network {network} is not ready on this host: {cause}\nhint: see `journalctl -u blixard-taps`")]
pub struct NotReady {
    network: NetworkName,
    cause: String,
}

/// Waits for the bridges, before the taps are created.
///
/// # Errors
/// The tap service has not created one in time.
pub fn await_bridges(run_dir: &RunDir, taps: &Taps) -> Result<(), NotReady> {
    wait(run_dir, taps, |status, network, _| status.has_network(network) && link::index(&network.bridge()).is_some())
}

/// Waits for the rules and the DHCP leases of the new taps.
///
/// # Errors
/// The tap service has not installed them in time.
pub fn await_rules(run_dir: &RunDir, taps: &Taps) -> Result<(), NotReady> {
    wait(run_dir, taps, |status, network, tap| {
        status.has_network(network) && link::index(tap).is_some_and(|index| status.filtered_taps.contains(&index))
    })
}

fn wait(run_dir: &RunDir, taps: &Taps, is_ready: impl Fn(&Status, &NetworkName, &str) -> bool) -> Result<(), NotReady> {
    let began = Instant::now();
    for tap in taps.names() {
        let Some(network) = network_of(taps, tap) else { continue };
        while !is_ready(&Status::read(run_dir), &network, tap) {
            if began.elapsed() >= TIMEOUT {
                let cause = Status::read(run_dir).network(&network).and_then(Result::err);
                return Err(NotReady { network, cause: cause.unwrap_or_else(|| "timed out".to_owned()) });
            }
            std::thread::sleep(MIN_POLL_INTERVAL.max(began.elapsed() / 2));
        }
    }
    Ok(())
}
