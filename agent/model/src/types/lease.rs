//! Lease timing, node epochs and nonces.
//!
//! ```text
//!   sent ────────── lease ──────────▶ D ── kill ──▶ nothing runs
//!   └ … granted ────────────────── wait ───────────────────────▶ its instances may start elsewhere
//! ```

use std::fmt;
use std::time::Duration;

use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum clock rate error, in thousandths: ten times that of a machine without any synchronization.
const CLOCK_ERROR_PER_MILLE: u64 = 5;
/// The least time that a lease leaves to elect a new leader, in milliseconds. It validates stored terms, so it never changes; the
/// election timeout follows the lease instead.
const ELECTION_MS: u32 = 1000;
/// Minimum kill timeout. The fence and its watchdogs count in seconds.
const MIN_KILL_MS: u32 = 2000;
/// Maximum lease duration. A longer lease would effectively disable failover.
const MAX_LEASE_MS: u32 = 600_000;
/// How many times a watchdog device may count its timeout down before it resets the host. Intel's TCO timer counts
/// twice on some boards, and Linux corrects for that only in the first version of the device.
const DEVICE_COUNTDOWNS: u32 = 2;
/// Allowance for the resolution of a watchdog device: one tick of the TCO timer.
const DEVICE_TICK_MS: u32 = 600;

/// Counts how often a node has armed its fence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct NodeEpoch(pub u64);

impl NodeEpoch {
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for NodeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random value that a fence generates whenever it has verified that no automatic instance runs. It can arm the
/// fence only once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Nonce(pub [u8; 16]);

/// The policy for an instance whose node becomes unreachable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Failover {
    /// The node's fence stops the instance in time, and the instance starts on another node.
    #[default]
    Automatic,
    /// The instance keeps running. It starts on another node only after an operator confirms that its node is dead.
    Manual,
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Automatic => "automatic",
            Self::Manual => "manual",
        })
    }
}

/// A point in time on one host's `CLOCK_BOOTTIME`, which counts while the host is suspended, in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct BootTime(pub u64);

impl BootTime {
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time until `later`, or zero if `later` has passed.
    #[must_use]
    pub const fn until(self, later: Self) -> Duration {
        Duration::from_nanos(later.0.saturating_sub(self.0))
    }
}

/// The validated timing parameters that prevent an instance from running twice, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct LeaseTerms {
    #[serde(rename = "leaseMs")]
    lease: u32,
    #[serde(rename = "renewMs")]
    renew: u32,
    #[serde(rename = "killMs")]
    kill: u32,
    #[serde(rename = "waitMs")]
    wait: u32,
}

/// Why lease parameters are inconsistent. All values are in milliseconds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidLease {
    #[error("a lease of {lease} ms is too long for failover: the maximum is {MAX_LEASE_MS} ms")]
    Lease { lease: u32 },
    #[error(
        "a renewal interval of {renew} ms is too long: a lease of {lease} ms must tolerate lost messages, so the \
         maximum is {max} ms"
    )]
    Renew { renew: u32, lease: u32, max: u32 },
    #[error(
        "a lease of {lease} ms expires before a new leader can renew it: with this renewal interval it must be longer \
         than {min} ms"
    )]
    Election { lease: u32, min: u32 },
    #[error(
        "a kill time of {kill} ms is too short for the fence to stop all instances: the minimum is {MIN_KILL_MS} ms"
    )]
    Kill { kill: u32 },
    #[error(
        "a wait of {wait} ms could start an instance on another host while it is still running: a lease of {lease} ms \
         and a kill time of {kill} ms take up to {min} ms with clock drift"
    )]
    Wait { wait: u32, lease: u32, kill: u32, min: u32 },
}

impl LeaseTerms {
    /// For a wired local network.
    pub const FAST: Self = Self { lease: 5_000, renew: 1_000, kill: 3_000, wait: 9_000 };
    pub const DEFAULT: Self = Self { lease: 10_000, renew: 2_000, kill: 5_000, wait: 16_000 };
    /// For networks and hosts that stall.
    pub const RELAXED: Self = Self { lease: 30_000, renew: 5_000, kill: 15_000, wait: 50_000 };

    /// # Errors
    /// Returns the first parameter that is inconsistent with the others.
    pub fn new(lease: u32, renew: u32, kill: u32, wait: u32) -> Result<Self, InvalidLease> {
        if lease > MAX_LEASE_MS {
            return Err(InvalidLease::Lease { lease });
        }
        if renew == 0 || renew > lease / 4 {
            return Err(InvalidLease::Renew { renew, lease, max: lease / 4 });
        }
        let min = ELECTION_MS + 2 * renew;
        if lease <= min {
            return Err(InvalidLease::Election { lease, min });
        }
        if !(MIN_KILL_MS..=MAX_LEASE_MS).contains(&kill) {
            return Err(InvalidLease::Kill { kill });
        }
        let min = min_wait_ms(lease, kill);
        if wait < min {
            return Err(InvalidLease::Wait { wait, lease, kill, min });
        }
        Ok(Self { lease, renew, kill, wait })
    }

    /// Returns how long a node may act after sending a renewal that was granted.
    #[must_use]
    pub fn lease(self) -> Duration {
        Duration::from_millis(self.lease.into())
    }

    /// Returns the renewal interval.
    #[must_use]
    pub fn renew(self) -> Duration {
        Duration::from_millis(self.renew.into())
    }

    /// Returns the time that remains of a lease when its renewal is due.
    #[must_use]
    pub fn margin(self) -> Duration {
        self.lease().saturating_sub(self.renew())
    }

    /// Returns the timeout of a renewal, and of each of its steps. A lease counts from the request, so a later grant
    /// is of little use. The maximum bounds the number of outstanding requests.
    #[must_use]
    pub fn renewal_timeout(self) -> Duration {
        self.margin().min(Duration::from_secs(30))
    }

    /// Returns how long a fence may take to stop all instances after the lease expires.
    #[must_use]
    pub fn kill(self) -> Duration {
        Duration::from_millis(self.kill.into())
    }

    /// Returns how long the leader waits after its last grant before it fails instances over: `waitMs`, or until the
    /// slowest watchdog device has reset the host, if that is later.
    ///
    /// [`Self::new`] cannot require the longer time, because stored terms must stay valid.
    #[must_use]
    pub fn wait(self) -> Duration {
        self.wait_for_reset(self.device_delay_ms())
    }

    /// Returns the wait for a host that may hold unsynced writes to shared storage.
    ///
    /// The kernel restarts the device's timer when a fence dies, which can happen just before the reset. The VMs die
    /// with the fence, but only the reset discards their writes. It cannot happen twice, because the next fence does
    /// not open the device while writes are unsynced.
    #[must_use]
    pub fn wait_with_shared_storage(self) -> Duration {
        self.wait_for_reset(2 * self.device_delay_ms())
    }

    /// Returns the wait that covers a reset `delay_ms` after the fence's last keepalive.
    fn wait_for_reset(self, delay_ms: u32) -> Duration {
        // Rounded, because users see it.
        let needed = min_wait_ms(self.lease, self.keepalive_window_ms() + delay_ms).next_multiple_of(100);
        Duration::from_millis(self.wait.max(needed).into())
    }

    /// Returns the longest time from a keepalive to the reset.
    fn device_delay_ms(self) -> u32 {
        DEVICE_COUNTDOWNS * self.device_timeout_seconds() * 1000 + DEVICE_TICK_MS
    }

    /// Returns how long a fence keeps sending keepalives after the lease has expired, while its instances die.
    ///
    /// A fence outlives upgrades, so the leader relies on this and on the device timeout being equal in all releases.
    #[must_use]
    pub fn keepalive_window(self) -> Duration {
        Duration::from_millis(self.keepalive_window_ms().into())
    }

    fn keepalive_window_ms(self) -> u32 {
        (self.kill - self.device_timeout_seconds() * 1000).div_ceil(2)
    }

    /// Returns the fence's watchdog timeout, a third of the kill timeout. A fence that sends no keepalive for this long
    /// is killed, and all units that depend on it stop.
    #[must_use]
    pub fn fence_watchdog(self) -> Duration {
        self.kill() / 3
    }

    /// Returns the timeout that the fence sets on the watchdog device: two thirds of the kill timeout.
    #[must_use]
    pub fn device_timeout_seconds(self) -> u32 {
        self.kill * 2 / 3000
    }
}

impl fmt::Display for LeaseTerms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::FAST => f.write_str("fast"),
            Self::DEFAULT => f.write_str("default"),
            Self::RELAXED => f.write_str("relaxed"),
            Self { lease, renew, kill, wait } => {
                write!(f, "{lease}/{renew}/{kill}/{wait} ms")
            }
        }
    }
}

impl Default for LeaseTerms {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// In JSON, either a profile name or the four durations.
impl<'de> Deserialize<'de> for LeaseTerms {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(ProfileOrTimes)
        } else {
            Times::deserialize(deserializer)?.check()
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Times {
    #[serde(rename = "leaseMs")]
    lease: u32,
    #[serde(rename = "renewMs")]
    renew: u32,
    #[serde(rename = "killMs")]
    kill: u32,
    #[serde(rename = "waitMs")]
    wait: u32,
}

impl Times {
    fn check<E: de::Error>(self) -> Result<LeaseTerms, E> {
        LeaseTerms::new(self.lease, self.renew, self.kill, self.wait).map_err(E::custom)
    }
}

struct ProfileOrTimes;

impl<'de> Visitor<'de> for ProfileOrTimes {
    type Value = LeaseTerms;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"fast\", \"default\", \"relaxed\", or leaseMs, renewMs, killMs and waitMs")
    }

    fn visit_str<E: de::Error>(self, profile: &str) -> Result<LeaseTerms, E> {
        match profile {
            "fast" => Ok(LeaseTerms::FAST),
            "default" => Ok(LeaseTerms::DEFAULT),
            "relaxed" => Ok(LeaseTerms::RELAXED),
            _ => Err(E::invalid_value(de::Unexpected::Str(profile), &self)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<LeaseTerms, A::Error> {
        Times::deserialize(de::value::MapAccessDeserializer::new(map))?.check()
    }
}

/// W ≥ (1 + ρ) · (L / (1 − ρ) + K): the worst case of a slow node clock and a fast leader clock.
fn min_wait_ms(lease: u32, kill: u32) -> u32 {
    let fast = 1000 + CLOCK_ERROR_PER_MILLE;
    let slow = 1000 - CLOCK_ERROR_PER_MILLE;
    let min = (fast * u64::from(lease)).div_ceil(slow) + (fast * u64::from(kill)).div_ceil(1000);
    u32::try_from(min).expect("both durations are less than an hour")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(terms: LeaseTerms) -> (u32, u32, u32, u32) {
        (terms.lease, terms.renew, terms.kill, terms.wait)
    }

    #[test]
    fn the_profiles_are_valid() {
        for (profile, min) in [(LeaseTerms::FAST, 8_066), (LeaseTerms::DEFAULT, 15_126), (LeaseTerms::RELAXED, 45_377)]
        {
            let (lease, renew, kill, wait) = times(profile);
            assert_eq!(LeaseTerms::new(lease, renew, kill, wait), Ok(profile));
            assert_eq!(min_wait_ms(lease, kill), min);
            let one_short = LeaseTerms::new(lease, renew, kill, min - 1);
            assert_eq!(one_short, Err(InvalidLease::Wait { wait: min - 1, lease, kill, min }));
            assert!(profile.fence_watchdog() < profile.kill(), "a hung fence is found in time");
            let device = Duration::from_secs(profile.device_timeout_seconds().into());
            assert!(device >= Duration::from_secs(1) && device < profile.kill());
        }
    }

    #[test]
    fn the_wait_covers_the_slowest_node_clock_and_the_fastest_leader_clock() {
        for (lease, kill) in [(5_000, 3_000), (10_000, 5_000), (600_000, 600_000), (1_001, 2_000)] {
            let rate = 0.005;
            let exact = (1.0 + rate) * (f64::from(lease) / (1.0 - rate) + f64::from(kill));
            let min = f64::from(min_wait_ms(lease, kill));
            assert!(min >= exact && min < exact + 2.0, "{min} {exact}");
        }
    }

    #[test]
    fn the_wait_is_lengthened_only_if_it_does_not_cover_the_reset() {
        let generous = LeaseTerms::new(10_000, 2_000, 5_000, 20_000).unwrap();
        let all = [LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED, generous];
        assert_eq!(all.map(|terms| terms.wait().as_millis()), [10_200, 17_800, 53_600, 20_000]);
        assert_eq!(all.map(|terms| terms.wait_with_shared_storage().as_millis()), [14_800, 24_400, 74_300, 24_400]);
    }

    #[test]
    fn the_watchdog_times_are_those_of_released_fences() {
        let all = [LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED];
        assert_eq!(all.map(LeaseTerms::device_timeout_seconds), [2, 3, 10]);
        assert_eq!(all.map(|terms| terms.keepalive_window().as_millis()), [500, 1_000, 2_500]);
    }

    #[test]
    fn inconsistent_terms_are_rejected_and_the_error_names_the_parameter() {
        assert!(matches!(LeaseTerms::new(600_001, 1, 3_000, u32::MAX), Err(InvalidLease::Lease { .. })));
        assert!(matches!(LeaseTerms::new(5_000, 1_251, 3_000, 9_000), Err(InvalidLease::Renew { max: 1_250, .. })));
        assert!(matches!(LeaseTerms::new(5_000, 0, 3_000, 9_000), Err(InvalidLease::Renew { .. })));
        assert!(matches!(LeaseTerms::new(2_000, 500, 3_000, 9_000), Err(InvalidLease::Election { min: 2_000, .. })));
        assert!(matches!(LeaseTerms::new(5_000, 1_000, 1_999, 9_000), Err(InvalidLease::Kill { .. })));
        let json = r#"{"leaseMs":5000,"renewMs":1000,"killMs":3000,"waitMs":8000}"#;
        let error = serde_json::from_str::<LeaseTerms>(json).unwrap_err().to_string();
        assert!(error.contains("8000 ms") && error.contains("8066 ms"), "{error}");
        let error = serde_json::from_str::<LeaseTerms>(r#""slow""#).unwrap_err().to_string();
        assert!(error.contains("slow") && error.contains("relaxed"), "{error}");
    }

    #[test]
    fn lease_terms_round_trip() {
        let own = LeaseTerms::new(6_000, 1_000, 4_000, 11_000).unwrap();
        let json = serde_json::to_string(&own).unwrap();
        assert_eq!(serde_json::from_str::<LeaseTerms>(&json).unwrap(), own);
        assert_eq!(serde_json::from_str::<LeaseTerms>(r#""fast""#).unwrap(), LeaseTerms::FAST);
        let row = postcard::to_vec(&own).unwrap();
        assert_eq!(postcard::from_bytes::<LeaseTerms>(&row).unwrap(), own);
    }
}
