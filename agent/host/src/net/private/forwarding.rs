//! The forwarding entries of the VXLAN links.
//!
//! A frame for an unknown MAC address goes to every peer, and the kernel learns the right one from the response. It
//! must forget a host that an instance has left, in case it has missed the announcement from the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;

use blixard_core::network::{Directory, Network};
use blixard_core::types::HostSlot;
use blixard_sys::program::run_tool;
use serde::Deserialize;

use super::links;
use crate::net::link;

/// The address of the entries for unknown, broadcast and multicast destinations.
const FLOOD: &str = "00:00:00:00:00:00";

/// An entry in the output of `bridge -json fdb show`. Those of the bridge itself have no destination.
#[derive(Deserialize)]
struct Entry {
    mac: String,
    dst: Option<Ipv4Addr>,
}

/// What the entries were last made for.
#[derive(Default)]
pub struct Forwarding {
    peers: BTreeSet<Ipv4Addr>,
    /// By the index of the VXLAN link.
    networks: BTreeMap<Option<u32>, Network>,
}

impl Forwarding {
    pub fn sync(&mut self, directory: &Directory) -> io::Result<()> {
        let before = std::mem::take(self);
        self.peers = directory.peers.values().map(|peer| peer.slot.tunnel_ip()).collect();
        for network in directory.networks.values() {
            let link = links::vxlan(network.settings.subnet);
            let index = link::index(&link);
            let known = before.networks.get(&index);
            // Any instance may have moved while the service was not running.
            let left = known.map_or_else(|| self.peers.clone(), |known| hosts_left(known, network));
            if known.is_none() || before.peers != self.peers || !left.is_empty() {
                self.update(&link, &left)?;
            }
            self.networks.insert(index, network.clone());
        }
        Ok(())
    }

    fn update(&self, link: &str, left: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
        let listing = run_tool(Command::new("bridge").args(["-json", "fdb", "show", "dev", link]), "")?;
        let mut missing = self.peers.clone();
        let mut floods = Vec::new();
        let mut learned = Vec::new();
        for Entry { mac, dst } in serde_json::from_str::<Vec<Entry>>(&listing)? {
            let Some(host) = dst else { continue };
            let removal = format!("fdb del {mac} dev {link} dst {host} self\n");
            if mac == FLOOD {
                floods.extend((!missing.remove(&host)).then_some(removal));
            } else if left.contains(&host) || !self.peers.contains(&host) {
                learned.push(removal);
            }
        }
        floods.extend(missing.iter().map(|host| format!("fdb append {FLOOD} dev {link} dst {host} self\n")));
        // A learned entry may have expired or moved meanwhile.
        _ = run(&learned);
        run(&floods)
    }
}

fn run(commands: &[String]) -> io::Result<()> {
    if commands.is_empty() {
        return Ok(());
    }
    run_tool(Command::new("bridge").args(["-force", "-batch", "-"]), &commands.concat()).map(drop)
}

fn hosts_left(before: &Network, after: &Network) -> BTreeSet<Ipv4Addr> {
    let moved = before.instances.iter().filter(|(id, location)| after.instances.get(*id) != Some(location));
    moved.filter_map(|(_, location)| location.host).map(HostSlot::tunnel_ip).collect()
}
