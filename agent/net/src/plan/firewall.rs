//! The firewalls of VMs. [`blixard_model::firewall`] has the invariants.
//!
//! ```text
//!   client ──────────────────────────────────────────────────────────▶ taps: the VM's rules ──▶ guest
//!   client ──▶ translated: the VM's rules ── from a host's address ──▶ taps: trusts hosts ────▶ guest
//! ```

mod rules;
mod shared_chains;
pub mod taps;
pub mod translated;

use std::collections::BTreeMap;

use blixard_host::net::exchange::FirewallStatus;
use blixard_host::net::guests::InstalledGuest;
use blixard_model::firewall::{Counter, FirewallDirectory};

/// Returns the status of installed firewalls, given the `packets` of each counter in the rules.
pub fn status(
    directory: &FirewallDirectory,
    guests: &[InstalledGuest],
    packets: &BTreeMap<String, u64>,
) -> FirewallStatus {
    let counters = directory.policies.iter().map(|(vm, policy)| {
        let own = policy.counters().into_iter().map(|(counter, _)| Counter {
            packets: packets.get(&rules::counter_name(vm, &counter)).copied().unwrap_or(0),
            ..counter
        });
        (vm.clone(), own.collect())
    });
    FirewallStatus {
        gaps: guests.iter().filter_map(|guest| Some((guest.unit.instance.clone(), guest.unenforceable?))).collect(),
        counters: counters.collect(),
        versions: directory.policies.iter().map(|(vm, policy)| (vm.clone(), policy.version())).collect(),
        checks: directory.is_used.then(|| directory.checks_version()),
        ..FirewallStatus::default()
    }
}
