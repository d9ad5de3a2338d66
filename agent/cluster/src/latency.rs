//! The sync times of this host's WAL and its round trips to the servers, for `blixard status` and the metrics.
//!
//! The thresholds are well below the times at which leases expire, and above what a single outlier causes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_model::types::NodeName;

/// A disk is slow after two syncs in a row of the first duration, or one of the second.
const SLOW_SYNC: Duration = Duration::from_millis(300);
const STALLED_SYNC: Duration = Duration::from_secs(2);
/// How long a disk counts as slow afterwards.
const SLOW_DISK_PERIOD: Duration = Duration::from_secs(60);
/// A link is slow if no round trip in the period was shorter than this.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(150);
const SLOW_LINK_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Default, Debug)]
pub struct Latency {
    pub syncs: SyncTimes,
    pub round_trips: RoundTrips,
}

/// The synced writes to the WAL since the server started.
#[derive(Clone, Copy, Default, Debug)]
pub struct SyncTimes {
    pub count: u64,
    pub total: Duration,
    pending_since: Option<Instant>,
    last: Duration,
    /// The end and the duration of the last sync that showed a slow disk.
    last_slow: Option<(Instant, Duration)>,
}

/// Why a disk counts as slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowSync {
    /// A sync has not returned for this long.
    Pending(Duration),
    /// A recent sync took this long.
    Completed(Duration),
}

impl SyncTimes {
    pub fn begin(&mut self, now: Instant) {
        self.pending_since = Some(now);
    }

    pub fn finish(&mut self, now: Instant) {
        let took = self.pending(now);
        if took >= STALLED_SYNC || took.min(self.last) >= SLOW_SYNC {
            self.last_slow = Some((now, took));
        }
        self.pending_since = None;
        self.last = took;
        self.count += 1;
        self.total += took;
    }

    /// Returns the age of the sync in progress, or zero.
    pub fn pending(&self, now: Instant) -> Duration {
        self.pending_since.map_or(Duration::ZERO, |since| now - since)
    }

    pub fn slow(&self, now: Instant) -> Option<SlowSync> {
        if self.pending(now) >= STALLED_SYNC {
            return Some(SlowSync::Pending(self.pending(now)));
        }
        let (at, took) = self.last_slow?;
        (now - at < SLOW_DISK_PERIOD).then_some(SlowSync::Completed(took))
    }
}

/// The last round trip to each server. `None` is a failed request to a server that is running.
#[derive(Clone, Default, Debug)]
pub struct RoundTrips(BTreeMap<NodeName, Link>);

#[derive(Clone, Copy, Debug)]
struct Link {
    round_trip: Option<Duration>,
    slow_since: Option<Instant>,
    is_slow: bool,
}

impl RoundTrips {
    pub fn update(&mut self, samples: impl IntoIterator<Item = (NodeName, Option<Duration>)>, now: Instant) {
        let before = std::mem::take(&mut self.0);
        for (server, round_trip) in samples {
            let since = before.get(&server).and_then(|link| link.slow_since).unwrap_or(now);
            let slow_since = round_trip.is_none_or(|time| time >= SLOW_ROUND_TRIP).then_some(since);
            let is_slow = slow_since.is_some_and(|since| now - since >= SLOW_LINK_PERIOD);
            self.0.insert(server, Link { round_trip, slow_since, is_slow });
        }
    }

    pub fn all(&self) -> impl Iterator<Item = (&NodeName, Duration)> {
        self.0.iter().filter_map(|(server, link)| Some((server, link.round_trip?)))
    }

    pub fn slow(&self) -> impl Iterator<Item = (&NodeName, Option<Duration>)> {
        self.0.iter().filter(|(_, link)| link.is_slow).map(|(server, link)| (server, link.round_trip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_for_a_while_after_repeated_slow_syncs_or_one_stall() {
        for (syncs_ms, expected_ms) in [(&[900, 1, 900][..], None), (&[300, 400, 1], Some(400)), (&[2000], Some(2000))]
        {
            let mut now = Instant::now();
            let mut times = SyncTimes::default();
            for ms in syncs_ms {
                times.begin(now);
                now += Duration::from_millis(*ms);
                times.finish(now);
            }
            assert_eq!(times.slow(now), expected_ms.map(Duration::from_millis).map(SlowSync::Completed));
            assert_eq!(times.slow(now + SLOW_DISK_PERIOD), None);
            times.begin(now);
            assert_eq!(times.slow(now + SLOW_DISK_PERIOD), Some(SlowSync::Pending(SLOW_DISK_PERIOD)));
        }
    }

    #[test]
    fn a_link_is_slow_only_while_every_round_trip_is() {
        let mut now = Instant::now();
        let mut trips = RoundTrips::default();
        let slow_links = [900, 900, 1, 150, 150, 150, 1].map(|ms| {
            now += SLOW_LINK_PERIOD / 2;
            trips.update([("beta".parse().unwrap(), Some(Duration::from_millis(ms)))], now);
            trips.slow().count()
        });
        assert_eq!(slow_links, [0, 0, 0, 0, 0, 1, 0]);
        trips.update([], now);
        assert_eq!(trips.all().count(), 0, "an unreachable server has no round trip");
    }
}
