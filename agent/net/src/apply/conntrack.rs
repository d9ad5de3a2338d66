//! Removes the tracked flows that the current rules would translate differently.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use blixard_host::net::exchange::POLL_INTERVAL;
use blixard_model::manifest::Protocol;

use super::background::BackgroundStep;
use super::run;
use super::steps::Steps;
use crate::plan::private::dns::PORT as DNS_PORT;
use crate::plan::services::stale_flows::{Flows, Translations};

/// Any change of these may leave stale flows.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct FlowRules {
    pub translations: Translations,
    /// The gateways of private networks, which redirect DNS.
    pub gateways: BTreeSet<Ipv4Addr>,
    pub floating_addresses: BTreeSet<Ipv4Addr>,
    /// How often the tables were written.
    pub writes: u64,
}

#[derive(Default)]
pub struct Conntrack {
    /// The rules of the last removal.
    applied: FlowRules,
    /// When the time for the open requests of each leaving replica ends.
    deadlines: BTreeMap<Ipv4Addr, Instant>,
    next_deadline: Option<Instant>,
}

impl BackgroundStep for Conntrack {
    const NAME: &str = "conntrack";
    type Input = FlowRules;
    /// The error.
    type Output = Option<String>;

    fn run(&mut self, rules: &FlowRules, steps: &mut Steps) -> Option<String> {
        let mut rules = rules.clone();
        self.expire(&mut rules.translations.leaving, Instant::now());
        if rules == self.applied {
            return None;
        }
        let result = remove_stale(&rules, &self.applied.translations);
        steps.record("remove stale flows", result.map(|()| self.applied = rules)).err()
    }

    fn interval(&self) -> Duration {
        self.next_deadline
            .map_or(POLL_INTERVAL, |next| next.saturating_duration_since(Instant::now()).min(POLL_INTERVAL))
    }
}

impl Conntrack {
    /// Removes the replicas whose time is over from `leaving`.
    fn expire(&mut self, leaving: &mut BTreeMap<Ipv4Addr, Duration>, now: Instant) {
        self.deadlines.retain(|ip, _| leaving.contains_key(ip));
        leaving.retain(|ip, time| *self.deadlines.entry(*ip).or_insert(now + *time) > now);
        self.next_deadline = self.deadlines.values().copied().filter(|deadline| *deadline > now).min();
    }
}

fn remove_stale(rules: &FlowRules, earlier: &Translations) -> io::Result<()> {
    if earlier.frontends.is_empty() && rules.translations.frontends.is_empty() && rules.gateways.is_empty() {
        return Ok(());
    }
    for (protocol, filter) in [(Protocol::Udp, "-p udp"), (Protocol::Tcp, "-p tcp --state SYN_SENT")] {
        let listing = run(&format!("conntrack -L -f ipv4 {filter}"), "")?;
        let stale = listing.lines().filter_map(|line| parse(protocol, line)).filter(|flows| {
            let is_dns = flows.destination.port() == 53 && rules.gateways.contains(flows.destination.ip());
            (is_dns && flows.target.port() != DNS_PORT) || rules.translations.is_stale(*flows, earlier)
        });
        // Each call reads the whole table, so one removes the flows of all sources.
        for (destination, target) in stale.map(|flows| (flows.destination, flows.target)).collect::<BTreeSet<_>>() {
            let original = format!("--orig-dst {} --dport {}", destination.ip(), destination.port());
            let reply = format!("--reply-src {} --reply-port-src {}", target.ip(), target.port());
            match run(&format!("conntrack -D {filter} {original} {reply}"), "") {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                // It fails if the flows have expired meanwhile.
                _ => {}
            }
        }
    }
    Ok(())
}

/// Parses a line of `conntrack -L`, which has the fields of a request and then those of its response.
pub(super) fn parse(protocol: Protocol, line: &str) -> Option<Flows> {
    let field = |key: &str, index| line.split(' ').filter_map(|field| field.strip_prefix(key)).nth(index);
    let address = |ip: &str, port: &str| Some(SocketAddrV4::new(ip.parse().ok()?, port.parse().ok()?));
    Some(Flows {
        protocol,
        client: field("src=", 0)?.parse().ok()?,
        destination: address(field("dst=", 0)?, field("dport=", 0)?)?,
        target: address(field("src=", 1)?, field("sport=", 1)?)?,
        source: field("dst=", 1)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_departure_gets_its_time_once() {
        let began = Instant::now();
        let leaving = BTreeMap::from([(Ipv4Addr::new(10, 80, 0, 2), Duration::from_secs(5))]);
        let mut conntrack = Conntrack::default();
        let mut remaining = |mut leaving, second| {
            conntrack.expire(&mut leaving, began + Duration::from_secs(second));
            leaving.len()
        };
        assert_eq!([0, 4, 5, 6].map(|second| remaining(leaving.clone(), second)), [1, 1, 0, 0]);
        assert_eq!([remaining(BTreeMap::new(), 7), remaining(leaving, 8)], [0, 1]);
    }
}
