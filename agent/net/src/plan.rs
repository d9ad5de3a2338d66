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
use ruleset::{NftTable, Ruleset};
use services::leaving::LeaveProgress;
use services::{ServicePlan, Silent};

use super::facts::NetworkFacts;

/// The private networks and the services, which do not depend on the guests of this host.
pub struct NetworkPlan {
    /// The directory without the `refused` networks.
    pub directory: Directory,
    /// The private networks that this host must not create, with the reasons.
    pub refused: BTreeMap<NetworkName, String>,
    pub links: LinkChanges,
    pub services: ServicePlan,
    pub rulesets: BTreeMap<NftTable, Ruleset>,
}

impl NetworkPlan {
    pub fn new(mut directory: Directory, facts: &NetworkFacts, silent: &Silent, progress: &LeaveProgress) -> Self {
        let refused = private::refusals(&directory, facts);
        directory.networks.retain(|name, _| !refused.contains_key(name));
        let services = ServicePlan::new(&directory, facts, silent, progress);
        let rulesets = [
            (NftTable::Forwarding, forwarding::ruleset(facts)),
            (NftTable::TranslatedFirewalls, firewall::translated::ruleset(&directory.firewalls, &services.sources)),
            (NftTable::Gateways, private::rules::ruleset(&directory, &services.sources)),
            (NftTable::DirectServices, services::direct::ruleset(&directory, &facts.links)),
            (NftTable::TranslatedServices, services::nat::ruleset(&directory, &services)),
            (NftTable::Responses, services::responses::ruleset(&services.watched)),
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
    /// [`NftTable::TranslatedFirewalls`] must do so, because the taps trust what it forwards.
    pub fn refuse_unchecked(&mut self) {
        let frontends = self.services.frontends.iter_mut();
        for frontend in frontends.filter(|one| self.directory.firewalls.policies.contains_key(&one.vm)) {
            frontend.targets.clear();
            frontend.local_targets = None;
        }
        self.rulesets.insert(NftTable::TranslatedServices, services::nat::ruleset(&self.directory, &self.services));
    }

    /// Makes the taps trust what this host forwards, once it has installed [`NftTable::TranslatedFirewalls`]. The directory
    /// lists a slow host as outdated until a later pass.
    pub fn trust_own_checks(&mut self, facts: &NetworkFacts) {
        let own = facts.links.addresses.iter().map(|address| IpAddr::V4(address.ip)).collect();
        let firewalls = &mut self.directory.firewalls;
        firewalls.outdated_hosts = firewalls.outdated_hosts.without(&own);
    }
}

/// What the taps of this host's guests need. It takes longer with each VM, so a [`NetworkPlan`] does not wait for it.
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
    pub fn new(NetworkPlan { directory, services, .. }: &NetworkPlan, facts: &NetworkFacts, ports: &[Port]) -> Self {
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
