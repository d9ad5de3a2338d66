//! Limits on the connections, handshakes and join attempts of peers that have not presented a member certificate.
//!
//! The limits apply globally and per address, so that one peer cannot lock out the others. Handshakes are counted
//! separately from unauthenticated connections, so that long-lived ones cannot lock out members. Per-connection limits
//! are in `listener`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

/// Maximum number of concurrent TLS handshakes: (global, per address).
const MAX_HANDSHAKES: (usize, usize) = (64, 16);
/// Maximum number of connections without a member certificate: (global, per address).
const MAX_UNAUTHENTICATED: (usize, usize) = (64, 16);
/// Maximum number of new connections per address and minute, including those of members. A member reconnects to a
/// restarting peer at most twice per second.
const MAX_CONNECTIONS: u32 = 1200;
/// Maximum failed join attempts per minute: (global, per address). A host waiting for an operator retries less often.
const MAX_JOIN_ATTEMPTS: (u32, u32) = (200, 20);
/// Maximum number of addresses tracked individually, far more than a cluster has nodes. The rest share one counter.
const MAX_ADDRESSES: usize = 16_384;
const MINUTE: Duration = Duration::from_secs(60);

/// The limit that a peer has exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    #[error("too many TLS handshakes are in progress")]
    Handshakes,
    #[error("too many connections without a member certificate")]
    Unauthenticated,
    #[error("too many connections from one address within a minute")]
    Connections,
    #[error("too many failed join attempts within a minute; try again later")]
    JoinAttempts,
}

/// Tracks connections and join attempts against the limits.
#[derive(Default)]
pub struct RateLimiter(Mutex<Usage>);

#[derive(Default)]
struct Usage {
    global: Counters,
    by_origin: BTreeMap<Origin, Counters>,
}

/// An IPv4 address or an IPv6 /64 network. `None` stands for all addresses that are not tracked individually.
type Origin = Option<IpAddr>;

#[derive(Default)]
struct Counters {
    handshakes: usize,
    unauthenticated: usize,
    connections: Window,
    join_attempts: Window,
}

/// Counts events in a fixed one-minute window.
#[derive(Default)]
struct Window {
    started: Option<Instant>,
    count: u32,
}

impl Window {
    fn count(&mut self, now: Instant) -> &mut u32 {
        if self.started.is_none_or(|began| now.duration_since(began) >= MINUTE) {
            *self = Self { started: Some(now), count: 0 };
        }
        &mut self.count
    }

    /// Counts one event. Returns whether the count is within `limit`.
    fn try_add(&mut self, limit: u32, now: Instant) -> bool {
        let count = self.count(now);
        *count = count.saturating_add(1);
        *count <= limit
    }
}

impl Counters {
    fn is_idle(&mut self, now: Instant) -> bool {
        let counts = *self.connections.count(now) + *self.join_attempts.count(now);
        self.handshakes + self.unauthenticated == 0 && counts == 0
    }
}

impl Usage {
    fn origin(&mut self, remote: IpAddr, now: Instant) -> Origin {
        let origin = Some(origin_of(remote));
        if !self.by_origin.contains_key(&origin) && self.by_origin.len() >= MAX_ADDRESSES {
            self.by_origin.retain(|_, counters| !counters.is_idle(now));
            if self.by_origin.len() >= MAX_ADDRESSES {
                return None;
            }
        }
        origin
    }

    fn counters(&mut self, origin: Origin) -> (&mut Counters, &mut Counters) {
        (&mut self.global, self.by_origin.entry(origin).or_default())
    }
}

impl RateLimiter {
    /// Acquires a permit for a TLS handshake with `remote`.
    ///
    /// # Errors
    /// `Connections` or `Handshakes` if that limit is reached.
    pub fn connect(self: &Arc<Self>, remote: IpAddr, now: Instant) -> Result<ConnectionPermit, LimitExceeded> {
        let mut usage = self.usage();
        let origin = usage.origin(remote, now);
        let (all, own) = usage.counters(origin);
        if !own.connections.try_add(MAX_CONNECTIONS, now) {
            return Err(LimitExceeded::Connections);
        }
        if all.handshakes >= MAX_HANDSHAKES.0 || own.handshakes >= MAX_HANDSHAKES.1 {
            return Err(LimitExceeded::Handshakes);
        }
        all.handshakes += 1;
        own.handshakes += 1;
        Ok(ConnectionPermit { limiter: self.clone(), origin, is_unauthenticated: false })
    }

    /// Counts a join attempt from `remote`. [`Self::refund_attempt`] undoes this.
    ///
    /// # Errors
    /// `JoinAttempts` if the limit is exceeded.
    pub fn count_attempt(&self, remote: IpAddr, now: Instant) -> Result<(), LimitExceeded> {
        let mut usage = self.usage();
        let origin = usage.origin(remote, now);
        let (all, own) = usage.counters(origin);
        // An address that has exhausted its own attempts does not consume the global budget.
        let allowed =
            own.join_attempts.try_add(MAX_JOIN_ATTEMPTS.1, now) && all.join_attempts.try_add(MAX_JOIN_ATTEMPTS.0, now);
        allowed.ok_or(LimitExceeded::JoinAttempts)
    }

    /// Refunds the last attempt from `remote`, which has succeeded.
    pub fn refund_attempt(&self, remote: IpAddr, now: Instant) {
        let mut usage = self.usage();
        let origin = usage.origin(remote, now);
        let (all, own) = usage.counters(origin);
        for window in [&mut all.join_attempts, &mut own.join_attempts] {
            let count = window.count(now);
            *count = count.saturating_sub(1);
        }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

/// A connection's slot, released on drop.
pub struct ConnectionPermit {
    limiter: Arc<RateLimiter>,
    origin: Origin,
    /// Whether the handshake completed without a client certificate.
    is_unauthenticated: bool,
}

impl ConnectionPermit {
    /// Converts the handshake permit into a permit for an unauthenticated connection.
    ///
    /// # Errors
    /// `Unauthenticated` if that limit is reached.
    pub fn into_unauthenticated(mut self) -> Result<Self, LimitExceeded> {
        let shared = self.limiter.clone();
        let mut usage = shared.usage();
        let (all, own) = usage.counters(self.origin);
        if all.unauthenticated >= MAX_UNAUTHENTICATED.0 || own.unauthenticated >= MAX_UNAUTHENTICATED.1 {
            drop(usage);
            return Err(LimitExceeded::Unauthenticated);
        }
        for counters in [all, own] {
            counters.handshakes -= 1;
            counters.unauthenticated += 1;
        }
        drop(usage);
        self.is_unauthenticated = true;
        Ok(self)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut usage = self.limiter.usage();
        let (all, own) = usage.counters(self.origin);
        for counters in [all, own] {
            let count = if self.is_unauthenticated { &mut counters.unauthenticated } else { &mut counters.handshakes };
            *count -= 1;
        }
    }
}

/// Returns the address under which `remote` is counted: its /64 network for IPv6.
pub fn origin_of(remote: IpAddr) -> IpAddr {
    match remote.to_canonical() {
        IpAddr::V6(address) => {
            let network = u128::from(address) & (u128::MAX << 64);
            IpAddr::V6(Ipv6Addr::from(network))
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    fn fill(limiter: &Arc<RateLimiter>, number: u32, now: Instant) -> (Vec<ConnectionPermit>, LimitExceeded) {
        let mut permits = Vec::new();
        loop {
            match limiter.connect(address(number), now) {
                Ok(permit) => permits.push(permit),
                Err(error) => return (permits, error),
            }
        }
    }

    #[tokio::test]
    async fn handshakes_are_limited_per_address_and_globally() {
        let limiter = Arc::new(RateLimiter::default());
        let now = Instant::now();
        let mut all = Vec::new();
        for number in 0..4 {
            let (permits, error) = fill(&limiter, number, now);
            assert_eq!((permits.len(), error), (16, LimitExceeded::Handshakes));
            all.extend(permits);
        }
        assert_eq!(
            limiter.connect(address(4), now).err(),
            Some(LimitExceeded::Handshakes),
            "the total is also limited"
        );
        all.pop();
        assert!(limiter.connect(address(4), now).is_ok());
    }

    #[tokio::test]
    async fn unauthenticated_connections_are_limited_and_do_not_block_handshakes() {
        let limiter = Arc::new(RateLimiter::default());
        let now = Instant::now();
        let connect = |number| limiter.connect(address(number), now).unwrap();
        let mut staying: Vec<ConnectionPermit> =
            (0..4).flat_map(|number| [number; 16]).map(|n| connect(n).into_unauthenticated().unwrap()).collect();
        for number in [0, 4] {
            assert_eq!(connect(number).into_unauthenticated().err(), Some(LimitExceeded::Unauthenticated), "{number}");
        }
        staying.truncate(15);
        connect(0).into_unauthenticated().unwrap();
        drop(staying);
        let usage = limiter.usage();
        assert!(
            usage
                .by_origin
                .values()
                .chain([&usage.global])
                .all(|counters| counters.handshakes + counters.unauthenticated == 0)
        );
    }

    #[tokio::test]
    async fn connections_per_minute_are_limited_per_address() {
        let limiter = Arc::new(RateLimiter::default());
        let now = Instant::now();
        for _ in 0..MAX_CONNECTIONS {
            drop(limiter.connect(address(1), now).unwrap());
        }
        assert_eq!(limiter.connect(address(1), now).err(), Some(LimitExceeded::Connections));
        assert!(limiter.connect(address(2), now).is_ok());
        assert!(limiter.connect(address(1), now + MINUTE).is_ok());
    }

    #[tokio::test]
    async fn failed_join_attempts_are_limited_per_address_and_globally() {
        let limiter = RateLimiter::default();
        let now = Instant::now();
        for _ in 0..100 {
            assert_eq!(limiter.count_attempt(address(0), now), Ok(()));
            limiter.refund_attempt(address(0), now);
        }
        for number in 0..10 {
            for _ in 0..20 {
                assert_eq!(limiter.count_attempt(address(number), now), Ok(()));
            }
            assert_eq!(limiter.count_attempt(address(number), now), Err(LimitExceeded::JoinAttempts), "{number}");
        }
        assert_eq!(limiter.count_attempt(address(10), now), Err(LimitExceeded::JoinAttempts));
        assert_eq!(limiter.count_attempt(address(0), now + MINUTE), Ok(()));
    }

    #[tokio::test]
    async fn the_number_of_tracked_addresses_is_bounded() {
        let limiter = Arc::new(RateLimiter::default());
        let now = Instant::now();
        for number in 0..17_000 {
            drop(limiter.connect(address(number), now));
        }
        assert_eq!(limiter.usage().by_origin.len(), MAX_ADDRESSES + 1, "plus the shared overflow entry");
        assert!(limiter.connect(address(30_000), now + MINUTE).is_ok());
        assert_eq!(limiter.usage().by_origin.len(), 1, "expired entries are removed");
    }

    #[test]
    fn addresses_in_one_ipv6_network_share_an_origin() {
        let origin = |text: &str| origin_of(text.parse().unwrap());
        assert_eq!(origin("2001:db8::1"), origin("2001:db8::ffff:0:0:1"));
        assert_ne!(origin("2001:db8::1"), origin("2001:db8:0:1::1"));
        assert_eq!(origin("::ffff:10.0.0.1"), origin("10.0.0.1"));
        assert_ne!(origin("10.0.0.1"), origin("10.0.0.2"));
    }
}
