//! Watches the connections for which replicas and floating addresses wait before they [leave](crate::plan::services::leaving).

mod reading;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use blixard_host::net::exchange::POLL_INTERVAL;
use blixard_model::service::ServiceDeparture;
use blixard_model::types::Attempt;
use reading::{Reading, TranslatedConnection};

use super::background::BackgroundStep;
use super::steps::Steps;
use crate::plan::services::leaving::{
    AddressHandover, LeavePhase, LeaveProgress, Leaving, LeavingReplica, MAX_CLOSING_TIME,
};

const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// How long new clients wait for a handover whose timeout is still far away.
const CLOSING_ATTEMPT: Duration = Duration::from_secs(3);
/// A connection that has been idle for this long and for its `leaveSeconds` is dead, or has no request that could finish.
const MIN_IDLE_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct OpenConnections {
    departures: BTreeMap<ServiceDeparture, (Ipv4Addr, Instant)>,
    /// When the last departure of each replica has ended. Direct connections from before have had their time.
    returned_at: BTreeMap<Ipv4Addr, Instant>,
    finished: BTreeSet<ServiceDeparture>,
    releases: BTreeMap<Attempt, Release>,
    /// `None` while nothing waits.
    reading_time: Option<Duration>,
}

struct Release {
    began: Instant,
    phase: LeavePhase,
    phase_since: Instant,
    /// The connections that have outlasted the last attempt to close.
    lasting: BTreeSet<TranslatedConnection>,
}

impl BackgroundStep for OpenConnections {
    const NAME: &str = "open-connections";
    /// What the installed rules were planned with.
    type Input = Leaving;
    type Output = LeaveProgress;

    fn run(&mut self, leaving: &Leaving, steps: &mut Steps) -> LeaveProgress {
        let began = Instant::now();
        let unfinished: Vec<_> = leaving.replicas.values().filter(|replica| !replica.is_finished).collect();
        let is_waiting = !unfinished.is_empty() || !leaving.handovers.is_empty();

        let mut reading = None;
        if is_waiting {
            let with_direct = unfinished.iter().any(|replica| replica.is_direct);
            reading = steps.record("list the open connections", Reading::take(with_direct)).ok();
        }
        self.reading_time = is_waiting.then(|| began.elapsed());
        self.advance(leaving, reading.as_ref(), began)
    }

    /// A reading takes seconds with many connections, and must leave the host most of its time.
    fn interval(&self) -> Duration {
        self.reading_time.map_or(POLL_INTERVAL, |time| (2 * time).clamp(MIN_INTERVAL, POLL_INTERVAL))
    }
}

impl OpenConnections {
    /// Ends the waits that are over. Without a `reading`, only a timeout ends one.
    fn advance(&mut self, leaving: &Leaving, reading: Option<&Reading>, now: Instant) -> LeaveProgress {
        self.forget_ended(leaving, now);

        // A reading proves nothing about a replica that still gets new connections.
        let mut served = BTreeSet::<Ipv4Addr>::new();
        for (address, handover) in &leaving.handovers {
            let release = self.releases.entry(handover.attempt).or_insert_with(|| Release::new(now));
            if release.phase == LeavePhase::Serving || handover.phase == LeavePhase::Serving {
                served.extend(&handover.followed);
            }
            release.advance(*address, handover, reading, now);
        }

        for (departure, replica) in &leaving.replicas {
            let (_, began) = *self.departures.entry(departure.clone()).or_insert((replica.ip, now));
            let is_idle =
                !served.contains(&replica.ip) && reading.is_some_and(|reading| self.is_idle(replica, reading, now));
            if is_idle || now >= began + replica.timeout {
                self.finished.insert(departure.clone());
            }
        }

        let phases = self.releases.iter().map(|(attempt, release)| (*attempt, release.phase)).collect();
        LeaveProgress { finished: self.finished.clone(), phases }
    }

    fn forget_ended(&mut self, leaving: &Leaving, now: Instant) {
        for (departure, (ip, _)) in &self.departures {
            if !leaving.replicas.contains_key(departure) {
                self.returned_at.insert(*ip, now);
            }
        }
        self.departures.retain(|departure, _| leaving.replicas.contains_key(departure));
        self.finished.retain(|departure| leaving.replicas.contains_key(departure));
        self.releases.retain(|attempt, _| leaving.handovers.values().any(|handover| handover.attempt == *attempt));
    }

    fn is_idle(&self, replica: &LeavingReplica, reading: &Reading, now: Instant) -> bool {
        let mut translated = reading.translated.iter().filter(|(connection, _)| connection.replica == replica.ip);
        let uptime = self.returned_at.get(&replica.ip).map_or(Duration::MAX, |at| now - *at);
        // An age is rounded up to a whole second.
        let has_direct =
            reading.direct.get(&replica.ip).is_some_and(|age| age.saturating_sub(Duration::from_secs(1)) <= uptime);

        !has_direct
            && !reading.recently_used.contains(&replica.ip)
            && !translated.any(|(_, idle)| is_active(*idle, replica.timeout))
    }
}

impl Release {
    const fn new(now: Instant) -> Self {
        Self { began: now, phase: LeavePhase::Closing, phase_since: now, lasting: BTreeSet::new() }
    }

    fn advance(&mut self, address: Ipv4Addr, handover: &AddressHandover, reading: Option<&Reading>, now: Instant) {
        let open = reading.map(|reading| awaited(address, handover, reading));
        let timeout = match &open {
            Some(open) if !open.is_empty() => {
                open.iter().map(|connection| handover.replicas[&connection.replica]).max()
            }
            _ => handover.replicas.values().copied().max(),
        };
        let remaining = (self.began + timeout.unwrap_or_default()).saturating_duration_since(now);
        let is_idle = open.as_ref().is_some_and(BTreeSet::is_empty);

        let next = match self.phase {
            LeavePhase::Finished => LeavePhase::Finished,
            _ if remaining.is_zero() => LeavePhase::Finished,
            // Only a reading under rules that accept no new connection proves that none is left.
            LeavePhase::Closing if is_idle && handover.phase != LeavePhase::Serving => LeavePhase::Finished,
            _ if remaining <= MAX_CLOSING_TIME => LeavePhase::Closing,
            LeavePhase::Closing if !is_idle && now >= self.phase_since + CLOSING_ATTEMPT => LeavePhase::Serving,
            LeavePhase::Serving if open.as_ref().is_some_and(|open| open.is_disjoint(&self.lasting)) => {
                LeavePhase::Closing
            }
            unchanged => unchanged,
        };
        if next != self.phase {
            self.phase = next;
            self.phase_since = now;
            self.lasting = open.unwrap_or_default();
        }
    }
}

/// Returns the connections that delay the release of `address`.
fn awaited(address: Ipv4Addr, handover: &AddressHandover, reading: &Reading) -> BTreeSet<TranslatedConnection> {
    let mut awaited = BTreeSet::new();
    for (connection, idle) in reading.translated.iter().filter(|(connection, _)| connection.address == address) {
        if handover.replicas.get(&connection.replica).is_some_and(|timeout| is_active(*idle, *timeout)) {
            awaited.insert(*connection);
        }
    }
    awaited
}

fn is_active(idle: Duration, timeout: Duration) -> bool {
    idle <= timeout.max(MIN_IDLE_TIME)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use blixard_model::types::Generation;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 80);
    const REPLICA: Ipv4Addr = Ipv4Addr::new(10, 80, 0, 2);

    fn leaving(timeout_seconds: u64) -> Leaving {
        let timeout = Duration::from_secs(timeout_seconds);
        let departure =
            ServiceDeparture { instance: "web-0".parse().unwrap(), generation: Generation(1), is_stop: true };
        let replica = LeavingReplica { ip: REPLICA, timeout, is_direct: true, is_finished: false };
        let handover = AddressHandover {
            attempt: Attempt(1),
            replicas: [(REPLICA, timeout)].into(),
            followed: [REPLICA].into(),
            phase: LeavePhase::Closing,
        };
        Leaving { replicas: [(departure, replica)].into(), handovers: [(ADDRESS, handover)].into() }
    }

    /// Each lower-case letter stands for another connection, `Z` for one that has been idle for an hour, `-` for none, and
    /// `?` for a failed reading.
    fn reading(symbol: char) -> Option<Reading> {
        let connection = TranslatedConnection {
            client: SocketAddrV4::new(Ipv4Addr::LOCALHOST, symbol as u16),
            address: ADDRESS,
            replica: REPLICA,
        };
        let translated = match symbol {
            '?' => return None,
            '-' => BTreeMap::new(),
            'Z' => [(connection, Duration::from_secs(3600))].into(),
            _ => [(connection, Duration::ZERO)].into(),
        };
        Some(Reading { translated, ..Reading::default() })
    }

    /// Returns a letter for the phase after the reading of each second, which is upper case once the replica may stop.
    fn phases(timeout_seconds: u64, readings: &str) -> String {
        let mut leaving = leaving(timeout_seconds);
        let mut job = OpenConnections::default();
        let began = Instant::now();
        let letters = (0..).zip(readings.chars()).map(|(second, symbol)| {
            let progress = job.advance(&leaving, reading(symbol).as_ref(), began + Duration::from_secs(second));
            let phase = progress.phases[&Attempt(1)];
            leaving.handovers.get_mut(&ADDRESS).unwrap().phase = phase;
            let letter = format!("{phase:?}").remove(0);
            if progress.finished.is_empty() { letter.to_ascii_lowercase() } else { letter }
        });
        letters.collect()
    }

    #[test]
    fn a_wait_ends_with_the_last_active_connection_or_its_timeout() {
        assert_eq!(phases(300, "-a"), "FF");
        assert_eq!(phases(300, "Z"), "F");
        assert_eq!(phases(300, "ab-a"), "ccFF");
        assert_eq!(phases(3, "aaaa"), "cccF");
        assert_eq!(phases(3, "????"), "cccF");
    }

    #[test]
    fn new_clients_are_served_while_a_long_connection_has_time() {
        assert_eq!(phases(15, "aaaaaaaaaaaaaaaa"), "cccssccccccccccF");
        assert_eq!(phases(300, "aaaaabb-"), "cccssccF", "later connections do not prolong that");
    }

    #[test]
    fn a_direct_connection_delays_only_one_departure() {
        let leaving = Leaving { handovers: BTreeMap::new(), ..leaving(300) };
        let of_age =
            |seconds| Reading { direct: [(REPLICA, Duration::from_secs(seconds))].into(), ..Reading::default() };
        let mut job = OpenConnections::default();
        let began = Instant::now();
        assert!(job.advance(&leaving, Some(&of_age(100)), began).finished.is_empty());

        job.advance(&Leaving::default(), None, began);
        let later = began + Duration::from_secs(50);
        assert!(job.advance(&leaving, Some(&of_age(50)), later).finished.is_empty());
        assert!(!job.advance(&leaving, Some(&of_age(150)), later).finished.is_empty());
    }
}
