//! Reads from the kernel which connections to replicas are open.
//!
//! The kernel remembers a connection for days if one side has vanished, so not every entry counts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;
use std::{fs, io};

use blixard_model::manifest::Protocol;
use serde_json::Value;

use crate::apply::{conntrack, nft, run};
use crate::plan::ruleset::NftTable;
use crate::plan::services::direct::{CLOSED_FLOW_SECONDS, FLOW_SECONDS};

/// How long a response may follow the client's FIN. Only that FIN of a direct connection passes this host, and conntrack
/// takes a repeated one for the server's.
const HALF_CLOSED_SECONDS: u64 = 2;

/// A TCP connection that this host translates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TranslatedConnection {
    pub client: SocketAddrV4,
    pub address: Ipv4Addr,
    pub replica: Ipv4Addr,
}

#[derive(Default, PartialEq, Eq, Debug)]
pub struct Reading {
    /// The connections that are not closed, each with the time since its last packet.
    pub translated: BTreeMap<TranslatedConnection, Duration>,
    /// The replicas with a connection that has just closed, or a UDP flow, which counts until the kernel forgets it.
    pub recently_used: BTreeSet<Ipv4Addr>,
    /// The age of the newest direct connection to each replica.
    pub direct: BTreeMap<Ipv4Addr, Duration>,
}

/// The seconds for which conntrack keeps a TCP connection after its last packet.
#[derive(Clone, Copy)]
struct Timeouts {
    established: u64,
    /// The longest for a connection with data in flight.
    in_flight: u64,
    time_wait: u64,
}

impl Reading {
    pub fn take(with_direct: bool) -> io::Result<Self> {
        let listing = run("conntrack -L -f ipv4 --dst-nat", "")?;
        let mut reading = Self::of_conntrack(&listing, Timeouts::read()?);

        if with_direct {
            for map in nft::objects("map", &format!("list map {} flows", NftTable::DirectServices))? {
                map["elem"].as_array().into_iter().flatten().for_each(|element| reading.add_direct(element));
            }
        }
        Ok(reading)
    }

    fn of_conntrack(listing: &str, timeouts: Timeouts) -> Self {
        let mut reading = Self::default();
        for line in listing.lines() {
            reading.add_translated(line, timeouts);
        }
        reading
    }

    /// Adds a line such as `tcp 6 431999 ESTABLISHED src=…`, unless it is of another form.
    fn add_translated(&mut self, line: &str, timeouts: Timeouts) -> Option<()> {
        let words: Vec<_> = line.split_whitespace().collect();
        let [protocol, _, remaining, state, ..] = words[..] else { return None };
        let protocol = if protocol == "tcp" { Protocol::Tcp } else { Protocol::Udp };
        let flows = conntrack::parse(protocol, line)?;
        let remaining: u64 = remaining.parse().ok()?;
        let replica = *flows.target.ip();

        let idle_seconds = match (protocol, state) {
            (Protocol::Tcp, "CLOSE") => return None,
            (Protocol::Tcp, "TIME_WAIT") if remaining + HALF_CLOSED_SECONDS < timeouts.time_wait => return None,
            (Protocol::Tcp, "TIME_WAIT") | (Protocol::Udp, _) => {
                self.recently_used.insert(replica);
                return Some(());
            }
            (Protocol::Tcp, "ESTABLISHED") if remaining > timeouts.in_flight => {
                timeouts.established.saturating_sub(remaining)
            }
            (Protocol::Tcp, _) => 0,
        };
        let port = words.iter().find_map(|word| word.strip_prefix("sport="))?.parse().ok()?;
        let connection = TranslatedConnection {
            client: SocketAddrV4::new(flows.client, port),
            address: *flows.destination.ip(),
            replica,
        };
        self.translated.insert(connection, Duration::from_secs(idle_seconds));
        Some(())
    }

    /// Adds an element of the map `flows`.
    fn add_direct(&mut self, element: &Value) {
        let Some(replica) = element[1].as_str().and_then(|ip| ip.parse().ok()) else { return };
        let remaining = element[0]["elem"]["expires"].as_u64().unwrap_or(FLOW_SECONDS);

        if remaining > CLOSED_FLOW_SECONDS {
            let age = Duration::from_secs(FLOW_SECONDS.saturating_sub(remaining));
            self.direct.entry(replica).and_modify(|newest| *newest = age.min(*newest)).or_insert(age);
        } else if remaining + HALF_CLOSED_SECONDS >= CLOSED_FLOW_SECONDS {
            self.recently_used.insert(replica);
        }
    }
}

impl Timeouts {
    fn read() -> io::Result<Self> {
        let read = |name: &str| -> io::Result<u64> {
            let text = fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{name}"))?;
            text.trim().parse().map_err(io::Error::other)
        };
        let in_flight = read("unacknowledged")?.max(read("max_retrans")?);
        Ok(Self { established: read("established")?, in_flight, time_wait: read("time_wait")? })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_translated_connection_has_its_idle_time_until_it_is_closed() {
        let timeouts = Timeouts { established: 432_000, in_flight: 300, time_wait: 120 };
        let fields = "src=192.0.2.1 dst=192.0.2.80 sport=4000 dport=80 src=10.80.0.2 dst=192.0.2.1 sport=80 dport=4000";
        for (head, idle_seconds, is_recent) in [
            ("tcp      6 431990 ESTABLISHED", Some(10), false),
            ("tcp      6 299 ESTABLISHED", Some(0), false),
            ("tcp      6 59 CLOSE_WAIT", Some(0), false),
            ("tcp      6 119 TIME_WAIT", None, true),
            ("tcp      6 117 TIME_WAIT", None, false),
            ("tcp      6 9 CLOSE", None, false),
            ("udp      17 29", None, true),
        ] {
            let reading = Reading::of_conntrack(&format!("{head} {fields} [ASSURED] mark=0 use=1\n"), timeouts);
            let idle = reading.translated.values().next().map(Duration::as_secs);
            assert_eq!((idle, !reading.recently_used.is_empty()), (idle_seconds, is_recent), "{head}");
        }
    }

    #[test]
    fn a_direct_connection_has_its_age_until_the_client_closes_it() {
        for (remaining, age_seconds, is_recent) in [(431_990, Some(10), false), (119, None, true), (117, None, false)] {
            let mut reading = Reading::default();
            reading.add_direct(&json!([{"elem": {"expires": remaining}}, "10.80.0.2"]));
            let age = reading.direct.values().next().map(Duration::as_secs);
            assert_eq!((age, !reading.recently_used.is_empty()), (age_seconds, is_recent), "{remaining}");
        }
    }
}
