//! The forwarding entries of the VXLAN links.
//!
//! A frame for an unknown MAC address goes to every peer, and the kernel learns the right one from the response. It
//! must forget a host that an instance has left, in case it has missed the announcement from the new one.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use blixard_host::net::link;
use blixard_model::network::{Directory, Network};
use blixard_model::types::HostSlot;
use serde::Deserialize;

use super::{run, run_batch};
use crate::plan::private::links::vxlan;

/// The address of the entries for unknown, broadcast and multicast destinations.
const FLOOD: &str = "00:00:00:00:00:00";

/// An entry in the output of `bridge -json fdb show`. Those of the bridge itself have no destination.
#[derive(Deserialize)]
struct Entry {
    mac: String,
    dst: Option<Ipv4Addr>,
}

/// What the entries of one link were last made for.
#[derive(Default)]
pub struct Fdb {
    peers: BTreeSet<Ipv4Addr>,
    link_index: Option<u32>,
    network: Option<Network>,
}

impl Fdb {
    pub fn sync(&mut self, directory: &Directory, network: &Network) -> io::Result<()> {
        let before = std::mem::take(self);
        let link = vxlan(network.settings.subnet);
        self.peers = directory.peers.values().map(|peer| peer.slot.tunnel_ip()).collect();
        self.link_index = link::index(&link);

        if before.link_index == self.link_index
            && let Some(known) = &before.network
        {
            let left = hosts_left(known, network);
            if before.peers != self.peers || !left.is_empty() {
                self.update(&link, &left)?;
            }
        } else {
            // Any instance may have moved while the service was not running, so forget what was learned about all
            // peers.
            self.update(&link, &self.peers)?;
        }

        self.network = Some(network.clone());
        Ok(())
    }

    fn update(&self, link: &str, left: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
        let listing = run(&format!("bridge -json fdb show dev {link}"), "")?;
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
        _ = run_batch("bridge -force", &learned.concat());
        run_batch("bridge -force", &floods.concat())
    }
}

fn hosts_left(before: &Network, after: &Network) -> BTreeSet<Ipv4Addr> {
    let moved = before.instances.iter().filter(|(id, location)| after.instances.get(*id) != Some(location));
    moved.filter_map(|(_, location)| location.host).map(HostSlot::tunnel_ip).collect()
}
