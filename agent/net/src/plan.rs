//! Computes what this host's network should be, from the directory and the host's facts. Nothing here does IO.
//!
//! `agent/net/tests/network/*.nft` shows the rules of typical hosts.

pub(super) mod antispoof;
pub(super) mod firewall;
mod forwarding;
mod login_ports;
pub mod loopback;
pub mod private;
pub mod ruleset;
pub mod services;

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_host::net::guests::{Port, Segment};
use blixard_model::network::Directory;
use blixard_model::types::NetworkName;
use private::dns::DnsPlan;
use private::links::LinkChanges;
use ruleset::{Ruleset, Table};
use services::leaving::Progress;
use services::{ServicePlan, Silent};

use super::facts::Facts;

/// The private networks and the services, which do not depend on the guests of this host.
pub struct Plan {
    /// The directory without the `refused` networks.
    pub directory: Directory,
    /// The private networks that this host must not create, with the reasons.
    pub refused: BTreeMap<NetworkName, String>,
    pub links: LinkChanges,
    pub services: ServicePlan,
    pub rulesets: BTreeMap<Table, Ruleset>,
}

impl Plan {
    pub fn new(mut directory: Directory, facts: &Facts, silent: &Silent, progress: &Progress) -> Self {
        let refused = private::refusals(&directory, facts);
        directory.networks.retain(|name, _| !refused.contains_key(name));
        let services = ServicePlan::new(&directory, facts, silent, progress);
        let rulesets = [
            (Table::Forwarding, forwarding::ruleset(facts)),
            (Table::TranslatedFirewalls, firewall::translated::ruleset(&directory.firewalls, &services.sources)),
            (Table::Gateways, private::rules::ruleset(&directory, &services.sources)),
            (Table::DirectServices, services::direct::ruleset(&directory, &facts.links)),
            (Table::TranslatedServices, services::nat::ruleset(&directory, &services)),
            (Table::Responses, services::responses::ruleset(&services.watched)),
        ];
        Self {
            links: LinkChanges::new(&directory, &facts.links),
            rulesets: rulesets.into(),
            services,
            refused,
            directory,
        }
    }

    /// Makes the services of VMs with a firewall refuse translated connections. A host that cannot install
    /// [`Table::TranslatedFirewalls`] must do so, because the taps trust what it forwards.
    pub fn refuse_unchecked(&mut self) {
        let frontends = self.services.frontends.iter_mut();
        for frontend in frontends.filter(|one| self.directory.firewalls.policies.contains_key(&one.vm)) {
            frontend.targets.clear();
            frontend.local_targets = None;
        }
        self.rulesets.insert(Table::TranslatedServices, services::nat::ruleset(&self.directory, &self.services));
    }

    /// Makes the taps trust what this host forwards, once it has installed [`Table::TranslatedFirewalls`]. The directory
    /// lists a slow host as outdated until a later pass.
    pub fn trust_own_checks(&mut self, facts: &Facts) {
        let own = facts.links.addresses.iter().map(|address| IpAddr::V4(address.ip)).collect();
        let firewalls = &mut self.directory.firewalls;
        firewalls.outdated_hosts = firewalls.outdated_hosts.without(&own);
    }
}

/// What the taps of this host's guests need. It takes longer with each VM, so a [`Plan`] does not wait for it.
pub struct TapPlan {
    pub anti_spoofing: Ruleset,
    pub firewalls: Ruleset,
    pub login_ports: Ruleset,
    pub dns: DnsPlan,
    /// `br_netfilter` bridges a translated packet, so a replica's connection to its own service must leave by the port
    /// of its arrival.
    pub hairpin_taps: Vec<String>,
}

impl TapPlan {
    pub fn new(Plan { directory, services, .. }: &Plan, facts: &Facts, ports: &[Port]) -> Self {
        let hairpin_ports = ports.iter().filter(|port| {
            services.by_vm.contains_key(&port.unit.instance.vm)
                && matches!(&port.segment, Segment::Private(name) if facts.links.calls_netfilter(&name.bridge()))
        });
        Self {
            anti_spoofing: antispoof::ruleset(directory, facts, ports),
            firewalls: firewall::taps::ruleset(directory, facts, ports),
            login_ports: login_ports::ruleset(facts, ports),
            dns: DnsPlan::new(directory, facts, ports),
            hairpin_taps: hairpin_ports.map(|port| port.tap.clone()).collect(),
        }
    }
}
