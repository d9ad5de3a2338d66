//! Records the resource usage of this host and its instances. No reading enters the Raft log.
//!
//! Each host keeps what it has measured itself, so the history of an instance that has moved is on several hosts.

use std::io;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, now};
use blixard_core::state::State;
use blixard_host::inventory;
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::counters;
use blixard_model::types::NodeId;
use blixard_model::unit::VmUnit;
use blixard_sys::error_chain;

use crate::config::Config;

mod history;
mod rates;
mod ring;

use history::{COARSE, DETAILED};
pub use history::{History, SampleSource};
use rates::Rates;

/// The interval at which expired files are removed, and how far the wall clock may stray from the monotonic one in it.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_CLOCK_ERROR: Duration = Duration::from_secs(60);

/// Times the removal of expired files. A wall clock that has jumped is not trusted until it has been steady for a whole
/// interval, because a jump ahead makes every file look expired.
#[derive(Default)]
struct ExpiryTimer {
    /// The start of the current interval, on both clocks.
    started: Option<(Instant, u64)>,
}

impl ExpiryTimer {
    fn is_due(&mut self, now: Instant, wall_ms: u64) -> bool {
        let (started, started_ms) = *self.started.get_or_insert((now, wall_ms));
        let elapsed = now.saturating_duration_since(started);
        if elapsed < EXPIRY_INTERVAL {
            return false;
        }
        self.started = Some((now, wall_ms));
        Duration::from_millis(wall_ms.saturating_sub(started_ms)).abs_diff(elapsed) < MAX_CLOCK_ERROR
    }
}

struct Recorder {
    run_dir: RunDir,
    history: History,
    rates: Rates,
    expiry: ExpiryTimer,
    /// The start of the coarse interval in which the previous one was summarised.
    summarised: Option<u64>,
    /// The start of the coarse interval in which a failure was last logged.
    logged: Option<u64>,
}

/// Returns the units of the instances that should be running on `node`.
pub fn running_units(state: &State, node: NodeId) -> Vec<VmUnit> {
    let placements = state.placed_on(node).filter_map(|id| state.instances().get(id)?.placement.as_ref());
    placements.filter(|placement| !placement.stopping).map(|placement| placement.unit.clone()).collect()
}

/// Records a sample at the end of each interval, until the node stops.
pub async fn record(handle: Handle, config: Config) {
    let mut recorder = Recorder {
        run_dir: RunDir::new(&config.node.run_dir),
        history: History::of(&config),
        rates: Rates::default(),
        expiry: ExpiryTimer::default(),
        summarised: None,
        logged: None,
    };
    while let Ok(units) = handle.read(|state, _| running_units(state, handle.node())) {
        let step = move || {
            recorder.step(&units);
            recorder
        };
        let Ok(stepped) = tokio::task::spawn_blocking(step).await else { return };
        recorder = stepped;
        let at = now().0;
        tokio::time::sleep(Duration::from_millis(nearest_end(at) + DETAILED.step_ms() - at)).await;
    }
}

/// Returns the end of an interval that is nearest to `at`. A timer may expire just before the wall clock reaches it.
fn nearest_end(at: u64) -> u64 {
    DETAILED.start_of(at + DETAILED.step_ms() / 2)
}

impl Recorder {
    fn step(&mut self, units: &[VmUnit]) {
        let end = nearest_end(now().0);
        let period = Some(COARSE.start_of(end));
        let mut result = self.sample(units, end);
        if std::mem::replace(&mut self.summarised, period) != period {
            result = result.and(self.history.summarise(end));
        }
        if self.expiry.is_due(Instant::now(), end) {
            result = result.and(self.history.remove_expired(end));
        }
        if let Err(error) = result
            && std::mem::replace(&mut self.logged, period) != period
        {
            tracing::warn!(error = error_chain(&error), "cannot record the resource usage");
        }
    }

    fn sample(&mut self, units: &[VmUnit], end: u64) -> io::Result<()> {
        // Disk space is not recorded, so the run directory stands in for the data directory, which may hang.
        let host = inventory::usage(self.run_dir.path()).map_err(io::Error::other)?;
        let instances = units.iter().map(|unit| (unit.instance.clone(), counters::of(&self.run_dir, unit)));
        let samples = self.rates.next(&host, instances, end.saturating_sub(DETAILED.step_ms()));
        samples.iter().try_for_each(|(source, sample)| self.history.append(source, sample))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_expires_until_the_clock_has_been_steady_for_an_hour() {
        let mut timer = ExpiryTimer::default();
        let start = Instant::now();
        let month = 30 * 24 * 60;
        let due = [(0, month), (59, 59), (60, 60), (120, 120), (180, month), (240, 240), (300, 300)]
            .map(|(minute, wall_minute)| timer.is_due(start + Duration::from_secs(60 * minute), 60_000 * wall_minute));
        assert_eq!(due, [false, false, false, true, false, false, true]);
    }
}
