//! Finds the runners that cannot start on this host, because it lacks its default bridge.
//!
//! A manifest lists only the bridges that a VM names. Whether it has a tap on the default one is in its runner.

use std::collections::BTreeSet;

use blixard_cluster::server::Handle;
use blixard_host::net::link::is_bridge;
use blixard_host::systemd::HostUnits;
use blixard_model::command::RunnerInventory;
use blixard_model::limits;
use blixard_model::types::{NodeName, StorePath};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

use crate::config::Config;

pub struct MissingBridge<'a> {
    name: &'a str,
    /// The runners that need the bridge, apart from those of the instances that are placed on this host. Those report the
    /// bridge themselves, and the scheduler would conclude that they cannot have created their volumes.
    runners: BTreeSet<StorePath>,
    /// Whether this host could otherwise run one of the VMs that need the bridge.
    pub is_needed: bool,
}

impl<'a> MissingBridge<'a> {
    /// Returns the default bridge if it does not exist.
    pub fn find(
        config: &'a Config,
        handle: &Handle,
        units: &impl HostUnits,
        listing: &proto::ListGuestRunnersReply,
    ) -> Option<Self> {
        let name = config.vms.bridge.as_deref().filter(|name| !is_bridge(name))?;
        let placed: BTreeSet<_> =
            handle.read(|state, _| state.placed_on(handle.node()).map(ToString::to_string).collect()).ok()?;
        let mut missing = Self { name, runners: BTreeSet::new(), is_needed: false };
        for listed in &listing.runners {
            let Some(runner) = listed.runner.parse().ok().filter(|runner| units.uses_default_bridge(runner)) else {
                continue;
            };
            missing.is_needed |= listed.is_wanted;
            if !placed.contains(&listed.instance) {
                missing.runners.insert(runner);
            }
        }
        Some(missing)
    }

    /// Makes the scheduler and its predictions avoid this host.
    pub fn exclude_from(&self, inventory: &mut RunnerInventory) {
        let entries = inventory.absent.len() + inventory.unavailable.len() + inventory.unavailable_booted.len();
        // Each runner takes two entries.
        for runner in self.runners.iter().take(limits::EXAMINED_RUNNERS.max.saturating_sub(entries) / 2) {
            inventory.set_lacks_bridge(runner);
        }
    }

    pub fn problem(&self, host: &NodeName) -> Problem {
        let name = self.name;
        Problem::new(
            ProblemCode::BridgeMissing,
            Subject::Host(host.as_str()),
            format!("{host} lacks its default bridge {name}, so VMs with a tap on it cannot start there"),
            format!("declare networking.bridges.{name} on {host}, or change services.blixard.settings.vms.bridge"),
        )
    }
}
