//! Installs the rules and the floating addresses of services, and derives what the host reports about them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use blixard_host::net::exchange::ServiceFault;
use blixard_host::run_dir::RunDir;
use blixard_model::firewall::FirewallPolicy;
use blixard_model::service::floating::Holder;
use blixard_model::service::{ServiceDeparture, ServiceDirectory, ServiceReport};
use blixard_model::types::VmName;

use super::floating::Floating;
use super::networks::NetworkResults;
use super::nft::Tables;
use super::run_batch;
use super::steps::{StepResult, Steps};
use crate::plan::NetworkPlan;
use crate::plan::firewall::translated;
use crate::plan::ruleset::NftTable;
use crate::plan::services::leaving::{LeavePhase, Leaving};

pub struct AppliedServices {
    floating: Floating,
    /// The firewalls at the time of the last translations that were installed.
    policies: BTreeMap<VmName, FirewallPolicy>,
}

pub struct ServiceResults {
    /// `None` without services.
    pub report: Option<ServiceReport>,
    pub faults: BTreeMap<VmName, ServiceFault>,
    /// Why the checks of translated connections are not installed.
    pub firewall_error: Option<String>,
    /// Whether the kernel translates as the plan says.
    pub is_translating: bool,
}

impl AppliedServices {
    pub fn new(run_dir: &RunDir) -> Self {
        Self { floating: Floating::new(run_dir), policies: BTreeMap::new() }
    }

    pub fn apply(
        &mut self,
        plan: &mut NetworkPlan,
        networks: &NetworkResults,
        tables: &mut Tables,
        steps: &mut Steps,
    ) -> ServiceResults {
        // No connection may bypass a firewall, so its checks come before the first translation to its VM, and go after
        // the last.
        let checks = translated::transitional(&self.policies, &plan.directory.firewalls, &plan.services.sources);
        let checked = steps.record("check translated connections", tables.sync(NftTable::TranslatedFirewalls, &checks));
        if checked.is_err() {
            plan.refuse_unchecked();
        }

        let routed = run_batch("ip -force", &plan.services.return_routes.commands);
        let routed = steps.record("route the replies of published ports", routed);

        let mut install = |step, table| steps.record(step, tables.sync(table, &plan.rulesets[&table]));
        let direct = install("forward connections between VMs", NftTable::DirectServices);
        let translated = install("translate the connections of services", NftTable::TranslatedServices);

        let mut firewall_error = checked.clone().err();
        if checked.is_ok() && translated.is_ok() {
            if checks != plan.rulesets[&NftTable::TranslatedFirewalls] {
                firewall_error = install("remove the checks of former services", NftTable::TranslatedFirewalls).err();
            }
            self.policies.clone_from(&plan.directory.firewalls.policies);
        }

        // The addresses come after the rules, or a new holder would refuse connections. They are synced even if the
        // rules have failed, because a release must work without them.
        let directory = &plan.directory.services;
        let mut holdings = directory.holdings.clone();
        if translated.is_ok() {
            postpone_releases(&mut holdings, &plan.services.leaving);
        }
        let (mut report, held) = self.floating.sync(&holdings, directory.epoch, &plan.services.floating_links);
        let held = steps.record("set up the floating addresses", held);

        let outcome = Outcome { checked, routed, direct, translated, held };
        if outcome.direct.is_ok() && outcome.translated.is_ok() {
            report.departed.clone_from(&directory.departures);
            let open = plan.services.leaving.replicas.iter().filter(|(_, replica)| !replica.is_finished);
            let open: BTreeSet<_> = open.map(|(departure, _)| departure).collect();
            report
                .departed
                .extend(directory.departures.iter().filter(|one| !open.contains(one)).map(ServiceDeparture::finished));
        }
        report.attached = outcome.attached_addresses(plan, networks);

        let is_idle = *directory == ServiceDirectory::default() && report == ServiceReport::default();
        ServiceResults {
            report: (!is_idle).then_some(report),
            faults: outcome.faults(plan),
            firewall_error,
            is_translating: outcome.translated.is_ok(),
        }
    }
}

/// Keeps the addresses whose open connections still have time.
fn postpone_releases(holdings: &mut BTreeMap<Ipv4Addr, Holder>, leaving: &Leaving) {
    for (address, holder) in holdings {
        if leaving.handovers.get(address).is_some_and(|handover| handover.phase != LeavePhase::Finished) {
            holder.is_releasing = false;
        }
    }
}

/// The result of each step that services depend on.
struct Outcome {
    /// The firewalls' checks of translated connections.
    checked: StepResult,
    /// The routes for the replies of published ports.
    routed: StepResult,
    /// The forwarding of connections between VMs.
    direct: StepResult,
    /// The translation of all other connections.
    translated: StepResult,
    /// The floating addresses.
    held: StepResult,
}

impl Outcome {
    /// Returns the fault of each service that has one. A failed step takes precedence over a fault in the plan.
    fn faults(&self, plan: &NetworkPlan) -> BTreeMap<VmName, ServiceFault> {
        let mut faults = BTreeMap::new();
        for (vm, local) in &plan.services.by_vm {
            if let Some(error) = self.error_of(vm, plan) {
                faults.insert(vm.clone(), ServiceFault::Failed(error.to_owned()));
            } else if let Some(fault) = &local.fault {
                faults.insert(vm.clone(), fault.clone());
            }
        }
        faults
    }

    /// Returns the error of a failed step that the service of `vm` depends on.
    fn error_of(&self, vm: &VmName, plan: &NetworkPlan) -> Option<&str> {
        let directory = &plan.directory.services;
        let settings = &directory.by_vm[vm].settings;
        let is_holder = settings.floating_addresses().iter().any(|ip| directory.holdings.contains_key(ip));

        if let Some(error) = self.translation_error(vm, plan) {
            return Some(error);
        }
        if settings.internal
            && let Err(error) = &self.direct
        {
            return Some(error);
        }
        if is_holder && let Err(error) = &self.held {
            return Some(error);
        }
        if !settings.publish.is_empty()
            && let Err(error) = &self.routed
        {
            return Some(error);
        }
        None
    }

    /// Returns why this host does not translate connections to `vm`.
    fn translation_error(&self, vm: &VmName, plan: &NetworkPlan) -> Option<&str> {
        if let Err(error) = &self.translated {
            return Some(error);
        }
        // Without its checks, connections to a VM with a firewall are refused.
        if plan.directory.firewalls.policies.contains_key(vm)
            && let Err(error) = &self.checked
        {
            return Some(error);
        }
        None
    }

    /// Returns the floating addresses that this host is able to hold.
    fn attached_addresses(&self, plan: &NetworkPlan, networks: &NetworkResults) -> BTreeSet<Ipv4Addr> {
        let directory = &plan.directory.services;

        let mut served = BTreeSet::new();
        for (vm, local) in &plan.services.by_vm {
            let network = directory.by_vm[vm].settings.network.as_deref().and_then(|name| networks.get(name));
            if self.translation_error(vm, plan).is_none() && network.is_none_or(Result::is_ok) {
                served.extend(local.attachable.iter().map(|ip| (vm, *ip)));
            }
        }

        // The holder of a shared address must serve all of its VMs, so one that is not served rules the address out.
        let mut attached: BTreeSet<_> = directory.floating_addresses().collect();
        for (vm, service) in &directory.by_vm {
            for ip in service.settings.floating_addresses() {
                if !served.contains(&(vm, ip)) {
                    attached.remove(&ip);
                }
            }
        }
        attached
    }
}
