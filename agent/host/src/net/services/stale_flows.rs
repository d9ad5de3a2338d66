//! Ends the tracked UDP flows and unacknowledged TCP handshakes whose replica has left. A client that keeps sending from
//! one port would otherwise never get another.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;

use blixard_core::manifest::Protocol;
use blixard_core::network::Directory;
use blixard_sys::program::run_tool;

use super::frontend::{Entry, Frontend};

/// The flows of all clients with the same translation.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Flows {
    destination: SocketAddrV4,
    target: SocketAddrV4,
}

/// Removes the flows to any of these frontends that the `current` ones would not translate in the same way.
pub fn remove(before: &[Frontend], current: &[Frontend], directory: &Directory) -> io::Result<()> {
    if before.is_empty() && current.is_empty() {
        return Ok(());
    }
    let conntrack = |words: String| run_tool(Command::new("conntrack").args(words.split(' ')), "");
    for (protocol, filter) in [(Protocol::Udp, "-p udp"), (Protocol::Tcp, "-p tcp --state SYN_SENT")] {
        let listing = conntrack(format!("-L -f ipv4 {filter}"))?;
        for Flows { destination, target } in listing.lines().filter_map(parse).collect::<BTreeSet<_>>() {
            let guest_port = |frontend| guest_port(frontend, protocol, destination, directory);
            let is_current =
                current.iter().any(|one| guest_port(one) == Some(target.port()) && one.targets.contains(target.ip()));
            if !is_current && before.iter().chain(current).any(|one| guest_port(one).is_some()) {
                let original = format!("--orig-dst {} --dport {}", destination.ip(), destination.port());
                // It fails if the flows have expired meanwhile.
                _ = conntrack(format!("-D {filter} {original} --reply-src {}", target.ip()));
            }
        }
    }
    Ok(())
}

/// Returns the port to which `frontend` translates `destination`.
fn guest_port(
    frontend: &Frontend,
    protocol: Protocol,
    destination: SocketAddrV4,
    directory: &Directory,
) -> Option<u16> {
    let ip = *destination.ip();
    match frontend.entry {
        Entry::Internal(own) => (own == ip).then_some(destination.port()),
        Entry::Published(port) => {
            let has_address = port.address.map_or(directory.host_addresses.contains_key(&ip.into()), |own| own == ip);
            (has_address && port.protocol == protocol && port.port.get() == destination.port())
                .then_some(port.guest_port.get())
        }
    }
}

/// Parses a line of `conntrack -L`, which has the fields of a request and then those of its response.
fn parse(line: &str) -> Option<Flows> {
    let field = |key: &str, index| line.split(' ').filter_map(|field| field.strip_prefix(key)).nth(index);
    let address = |ip: &str, port: &str| Some(SocketAddrV4::new(ip.parse::<Ipv4Addr>().ok()?, port.parse().ok()?));
    Some(Flows {
        destination: address(field("dst=", 0)?, field("dport=", 0)?)?,
        target: address(field("src=", 1)?, field("sport=", 1)?)?,
    })
}
