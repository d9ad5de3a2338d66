//! Sets up this host's part of the private networks. [`blixard_core::network`] has the invariants.
//!
//! ```text
//!   tap ── bx-NAME (bridge: gateway, DHCP, DNS, NAT) ── bxvID (VXLAN) ── blixard0 (WireGuard) ── other hosts
//! ```
//!
//! Each step adopts what exists, and nothing is removed at exit, so a restart interrupts no traffic.

mod dns;
mod forwarding;
mod links;
mod own_names;
mod rules;
mod tunnel;

use std::collections::BTreeMap;
use std::io;

use blixard_core::network::{Directory, Endpoint};
use blixard_core::types::{HostSlot, NetworkName};
pub use links::route_within;
pub(crate) use links::{host_mac, is_own};

use super::link;
use super::nft::{OnChange, Table};
use super::tap::Taps;
use crate::run_dir::RunDir;

/// Returns the private network of a tap. A bridge that only has such a name belongs to a LAN.
pub(super) fn network_of(taps: &Taps, tap: &str) -> Option<NetworkName> {
    let bridge = taps.bridge(tap, None)?;
    NetworkName::of_bridge(bridge).filter(|_| link::index(bridge).is_none() || is_own(bridge))
}

/// Returns whether the host has a network's bridge, but does not route what arrives there.
pub fn is_forwarding_off(network: &NetworkName) -> bool {
    let setting = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{}/forwarding", network.bridge()));
    setting.is_ok_and(|value| value.trim() == "0")
}

/// Remembers the input of the last step that has succeeded.
#[derive(Default)]
struct Applied(Option<String>);

impl Applied {
    /// Runs `step` unless it has already succeeded with this input.
    fn sync(&mut self, input: String, step: impl FnOnce(&str) -> io::Result<()>) -> io::Result<()> {
        if self.0.as_ref() != Some(&input) {
            self.0 = None;
            step(&input)?;
            self.0 = Some(input);
        }
        Ok(())
    }
}

pub(super) struct PrivateNetworks {
    pub table: Table,
    /// `None` if the host does not take part.
    tunnel: Option<tunnel::Tunnel>,
    forwarding: forwarding::Forwarding,
    pub dns: dns::Dns,
}

impl PrivateNetworks {
    pub fn new(run_dir: &RunDir, port: Option<u16>) -> io::Result<Self> {
        Ok(Self {
            table: Table::new("inet blixard", OnChange::Reset),
            tunnel: port.map(|port| tunnel::Tunnel::new(run_dir, port)).transpose()?,
            forwarding: forwarding::Forwarding::default(),
            dns: dns::Dns::new(run_dir),
        })
    }

    pub fn endpoint(&self) -> Option<Endpoint> {
        self.tunnel.as_ref().map(|tunnel| tunnel.endpoint)
    }

    /// Removes the networks that this host must not create from `directory`, and returns the reasons.
    pub fn refuse(&self, directory: &mut Directory) -> BTreeMap<NetworkName, String> {
        let refusals = directory.networks.iter().filter_map(|(name, network)| {
            let why = if self.tunnel.is_none() {
                "services.blixard.tunnel.enable is not set".to_owned()
            } else if directory.slot.is_none() {
                format!("{} other hosts have private networks, which is the limit", HostSlot::COUNT)
            } else {
                links::conflict(name, network.settings.subnet, directory)?
            };
            Some((name.clone(), why))
        });
        let refusals: BTreeMap<_, _> = refusals.collect();
        directory.networks.retain(|name, _| !refusals.contains_key(name));
        refusals
    }

    /// Creates the networks of `directory`, and removes all others. No link exists without its rules.
    pub fn sync(&mut self, directory: &Directory) -> io::Result<()> {
        let wanted = links::wanted(directory);
        links::remove_others(&wanted)?;
        let had_rules = self.table.is_installed();
        self.table.sync(rules::table(directory))?;
        if !had_rules {
            dns::remove_stale_flows(directory);
        }
        links::sync(&wanted)?;
        if let Some(tunnel) = self.tunnel.as_mut().filter(|_| !wanted.is_empty()) {
            tunnel.sync(directory)?;
        }
        self.forwarding.sync(directory)?;
        self.dns.sync(directory)
    }
}
