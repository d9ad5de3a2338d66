//! The background jobs of the network service, and their parts of the plan.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

use blixard_host::net::exchange::NetworkStatus;
use blixard_host::run_dir::RunDir;
use blixard_model::service::ServiceReport;
use blixard_model::unit::VmUnit;

use super::Options;
use crate::apply::address_conflicts::AddressConflicts;
use crate::apply::background::Background;
use crate::apply::conntrack::{Conntrack, FlowRules};
use crate::apply::counters::NftCounters;
use crate::apply::dns::Dnsmasq;
use crate::apply::mdns::{self, MdnsResponder};
use crate::apply::nft::Tables;
use crate::apply::open_connections::OpenConnections;
use crate::apply::probes::Probes;
use crate::apply::provider_routes::{ProviderRoutes, RouteUnits};
use crate::apply::resolver::DnsResolver;
use crate::plan::NetworkPlan;
use crate::plan::private::dns::DnsPlan;
use crate::plan::ruleset::NftTable;
use crate::plan::services::stale_flows::Translations;

pub struct Jobs {
    pub address_conflicts: Background<AddressConflicts>,
    pub dnsmasq: Background<Dnsmasq>,
    pub conntrack: Background<Conntrack>,
    pub counters: Background<NftCounters>,
    pub open_connections: Background<OpenConnections>,
    pub probes: Background<Probes>,
    pub provider_routes: Background<ProviderRoutes<RouteUnits>>,
    resolver: Background<DnsResolver>,
    mdns: Option<Background<MdnsResponder>>,
}

impl Jobs {
    pub fn spawn(run_dir: &RunDir, options: &Options, previous: &NetworkStatus, eventfd: &OwnedFd) -> io::Result<Self> {
        Ok(Self {
            address_conflicts: Background::spawn(AddressConflicts, eventfd)?,
            dnsmasq: Background::spawn(Dnsmasq::new(run_dir), eventfd)?,
            conntrack: Background::spawn(Conntrack::default(), eventfd)?,
            counters: Background::spawn(NftCounters::default(), eventfd)?,
            open_connections: Background::spawn(OpenConnections::default(), eventfd)?,
            probes: Background::spawn(Probes::resume(previous.failed_probes.clone()), eventfd)?,
            provider_routes: Background::spawn(ProviderRoutes::resume(RouteUnits, &previous.provider_routes), eventfd)?,
            resolver: Background::spawn(DnsResolver::default(), eventfd)?,
            mdns: options.names.then(|| Background::spawn(MdnsResponder::default(), eventfd)).transpose()?,
        })
    }

    pub fn serve_names(&self, plan: &DnsPlan) {
        self.dnsmasq.submit(plan.clone());
        self.resolver.submit(plan.zones.clone());
    }

    pub fn publish_names(&self, running: &[&VmUnit]) {
        if let Some(responder) = &self.mdns {
            responder.submit(mdns::name_records(running));
        }
    }

    pub fn remove_stale_flows(&self, plan: &NetworkPlan, report: Option<&ServiceReport>, tables: &Tables) {
        self.conntrack.submit(FlowRules {
            translations: Translations::of(plan),
            gateways: plan.directory.networks.values().map(|network| network.settings.subnet.gateway()).collect(),
            floating_addresses: report.map_or_default(|report| report.held.clone()),
            writes: tables.writes(NftTable::Gateways) + tables.writes(NftTable::TranslatedServices),
        });
    }

    /// Has the provider route its addresses here, and probes the LAN for conflicts with the others. Both apply only to
    /// the addresses that the kernel has, because an expired one may have a new holder.
    pub fn announce_addresses(&self, plan: &NetworkPlan, report: Option<&ServiceReport>) {
        let mut held = plan.services.floating_links.clone();
        held.retain(|ip, _| report.is_some_and(|report| report.held.contains(ip)));
        let (routed, on_lans): (BTreeMap<_, _>, _) =
            held.into_iter().partition(|(ip, _)| plan.services.provider_addresses.contains(ip));
        let holdings = &plan.directory.services.holdings;
        self.provider_routes.submit(routed.into_keys().map(|ip| (ip, holdings[&ip].attempt)).collect());
        self.address_conflicts.submit(on_lans);
    }

    /// Returns the name of a job that hangs.
    pub fn hung(&self) -> Option<&'static str> {
        let Self {
            address_conflicts,
            dnsmasq,
            conntrack,
            counters,
            open_connections,
            probes,
            provider_routes,
            resolver,
            mdns,
        } = self;
        let mdns = mdns.as_ref().and_then(Background::hung);
        [
            address_conflicts.hung(),
            dnsmasq.hung(),
            conntrack.hung(),
            counters.hung(),
            open_connections.hung(),
            probes.hung(),
            provider_routes.hung(),
            resolver.hung(),
            mdns,
        ]
        .into_iter()
        .flatten()
        .next()
    }
}
