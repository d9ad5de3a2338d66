//! Computes what this host's network should be, from the directory and the host's facts. Nothing here does IO.
//!
//! `agent/host/tests/network/*.nft` shows the rules of typical hosts.

pub(super) mod antispoof;
pub(super) mod firewall;
pub mod private;
pub mod ruleset;
pub mod services;

use std::collections::BTreeMap;

use blixard_core::network::Directory;
use blixard_core::types::NetworkName;
use private::dns::DnsPlan;
use private::links::LinkChanges;
use ruleset::{Ruleset, Table};
use services::{ServicePlan, Silent};

use super::facts::Facts;

pub struct Plan {
    /// The directory without the `refused` networks.
    pub directory: Directory,
    /// The private networks that this host must not create, with the reasons.
    pub refused: BTreeMap<NetworkName, String>,
    pub links: LinkChanges,
    pub dns: DnsPlan,
    pub services: ServicePlan,
    /// It has every table.
    pub rulesets: BTreeMap<Table, Ruleset>,
}

impl Plan {
    pub fn new(mut directory: Directory, facts: &Facts, silent: &Silent) -> Self {
        let refused = private::refusals(&directory, facts);
        directory.networks.retain(|name, _| !refused.contains_key(name));
        let services = ServicePlan::new(&directory, facts, silent);
        let rulesets = Table::ALL.map(|table| {
            let ruleset = match table {
                Table::AntiSpoofing => antispoof::ruleset(&directory, facts),
                Table::TapFirewalls => firewall::taps::ruleset(&directory, facts),
                Table::TranslatedFirewalls => firewall::translated::ruleset(&directory.firewalls),
                Table::Gateways => private::rules::ruleset(&directory),
                Table::DirectServices => services::direct::ruleset(&directory, &facts.links),
                Table::TranslatedServices => services::nat::ruleset(&directory, &services.frontends),
                Table::Responses => services::responses::ruleset(&services.watched),
            };
            (table, ruleset)
        });
        Self {
            links: LinkChanges::new(&directory, &facts.links),
            dns: DnsPlan::new(&directory, facts),
            rulesets: rulesets.into(),
            services,
            refused,
            directory,
        }
    }

    /// Makes the services of VMs with a firewall refuse translated connections. A host that cannot install
    /// [`Table::TranslatedFirewalls`] must do so, because the taps trust what it forwards.
    pub fn refuse_unchecked(&mut self) {
        let frontends = &mut self.services.frontends;
        for frontend in frontends.iter_mut().filter(|one| self.directory.firewalls.policies.contains_key(&one.vm)) {
            frontend.targets.clear();
        }
        self.rulesets.insert(Table::TranslatedServices, services::nat::ruleset(&self.directory, frontends));
    }
}
