//! Finds the ready replicas that do not respond to the TCP connections which this host forwards to them.
//!
//! A readiness check runs on the replica's own host. It misses a broken path from another host, a host firewall that
//! drops forwarded packets, and a published port that the guest's firewall does not open.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddrV4;

use blixard_core::manifest::{Protocol, PublishedPort};

use super::frontend::{Entry, Frontend};
use crate::net::nft::{OnChange, Table, braced};

/// A client sends this many SYNs within three seconds. Fewer may be ordinary losses.
const MIN_ATTEMPTS: u64 = 3;

pub struct Responses {
    pub table: Table,
    /// The targets with attempts but no response at the last reading. Those may have been in flight.
    pending: BTreeSet<SocketAddrV4>,
    /// The same at the last two readings.
    unresponsive: BTreeSet<SocketAddrV4>,
}

impl Responses {
    pub const fn new() -> Self {
        Self {
            table: Table::new("ip blixard-responses", OnChange::Reset),
            pending: BTreeSet::new(),
            unresponsive: BTreeSet::new(),
        }
    }

    pub fn sync(&mut self, frontends: &[Frontend]) -> io::Result<()> {
        let all = frontends.iter().flat_map(targets).map(|target| format!("{} . {}", target.ip(), target.port()));
        self.table.sync(braced(all.collect::<BTreeSet<_>>()).as_deref().map(rules).unwrap_or_default())
    }

    pub fn read(&mut self) -> io::Result<()> {
        let elements = if self.table.is_installed() { self.table.elements()? } else { Vec::new() };
        let repeated =
            elements.iter().filter(|(_, element)| element["counter"]["packets"].as_u64() >= Some(MIN_ATTEMPTS));
        let pending = repeated.filter_map(|(_, element)| {
            let (ip, port) = serde_json::from_value(element["val"]["concat"].clone()).ok()?;
            Some(SocketAddrV4::new(ip, port))
        });
        let before = std::mem::replace(&mut self.pending, pending.collect());
        self.unresponsive = &before & &self.pending;
        Ok(())
    }

    pub fn unresponsive(&self, frontend: &Frontend) -> Option<SocketAddrV4> {
        targets(frontend).into_iter().find(|target| self.unresponsive.contains(target))
    }
}

fn targets(frontend: &Frontend) -> Vec<SocketAddrV4> {
    let Entry::Published(PublishedPort { protocol: Protocol::Tcp, guest_port, .. }) = frontend.entry else {
        return Vec::new();
    };
    frontend.targets.iter().map(|ip| SocketAddrV4::new(*ip, guest_port.get())).collect()
}

/// The chain follows the translation and the VM's firewall. A response suppresses the counting for longer than the time
/// between two readings.
fn rules(targets: &str) -> String {
    const SET: &str = "type ipv4_addr . inet_service; flags dynamic, timeout; size 65535";
    const FROM: &str = "ip saddr . tcp sport";
    const TO: &str = "ip daddr . tcp dport";
    format!(
        "set responded {{ {SET}; timeout 10s; }}
        set pending {{ {SET}; timeout 1m; }}
        chain prerouting {{
            type filter hook prerouting priority -98;
            tcp flags & (syn | rst) == 0 accept
            ct status dnat ct direction reply update @responded {{ {FROM} }} delete @pending {{ {FROM} }}
            ct status dnat tcp flags & syn == syn ip ttl > 1 {TO} != @responded {TO} {targets} update @pending {{ {TO} counter }}
        }}\n"
    )
}
