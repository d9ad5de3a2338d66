//! Installs the rules and the floating addresses of services, and derives what the host reports about them.

use std::collections::{BTreeMap, BTreeSet};

use blixard_host::net::exchange::ServiceFault;
use blixard_host::run_dir::RunDir;
use blixard_model::firewall::Policy;
use blixard_model::service::{ServiceDirectory, ServiceReport};
use blixard_model::types::VmName;

use super::floating::Floating;
use super::networks::NetworkResults;
use super::nft::Tables;
use super::run_batch;
use super::steps::Steps;
use crate::plan::Plan;
use crate::plan::firewall::translated;
use crate::plan::ruleset::Table;

pub struct Services {
    floating: Floating,
    /// The firewalls at the time of the last translations that were installed.
    policies: BTreeMap<VmName, Policy>,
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

impl Services {
    pub fn new(run_dir: &RunDir) -> Self {
        Self { floating: Floating::new(run_dir), policies: BTreeMap::new() }
    }

    pub fn apply(
        &mut self,
        plan: &mut Plan,
        networks: &NetworkResults,
        tables: &mut Tables,
        steps: &mut Steps,
    ) -> ServiceResults {
        // A firewall's checks come before the first translation to its VM, and go after the last.
        let checks = translated::transitional(&self.policies, &plan.directory.firewalls);
        let checked = steps.record("check translated connections", tables.sync(Table::TranslatedFirewalls, &checks));
        if checked.is_err() {
            plan.refuse_unchecked();
        }
        let routed = run_batch("ip -force", &plan.services.return_routes.commands);
        let routed = steps.record("route the replies of published ports", routed);
        let mut install = |step, table| steps.record(step, tables.sync(table, &plan.rulesets[&table]));
        let direct = install("forward connections between VMs", Table::DirectServices);
        let translated = install("translate the connections of services", Table::TranslatedServices);
        let policies = &plan.directory.firewalls.policies;
        let mut firewall_error = checked.clone().err();
        if checked.is_ok() && translated.is_ok() {
            if checks != plan.rulesets[&Table::TranslatedFirewalls] {
                firewall_error = install("remove the checks of former services", Table::TranslatedFirewalls).err();
            }
            self.policies.clone_from(policies);
        }
        // The rules come first, or a new holder would refuse connections. A release must work without them.
        let directory = &plan.directory.services;
        let (mut report, held) = self.floating.sync(directory, &plan.services.floating_links);
        let held = steps.record("set up the floating addresses", held);
        if direct.is_ok() && translated.is_ok() {
            report.departed.clone_from(&directory.departures);
        }
        let mut faults = BTreeMap::new();
        let mut served = BTreeSet::new();
        for (vm, local) in &plan.services.by_vm {
            let settings = &directory.by_vm[vm].settings;
            let unpublished =
                translated.as_ref().err().or(checked.as_ref().err().filter(|_| policies.contains_key(vm)));
            let network = settings.network.as_deref().and_then(|name| networks.get(name));
            if unpublished.is_none() && network.is_none_or(Result::is_ok) {
                served.extend(local.attachable.iter().map(|ip| (vm, *ip)));
            }
            let is_holder = settings.floating_addresses().iter().any(|ip| directory.holdings.contains_key(ip));
            let error = unpublished
                .or(direct.as_ref().err().filter(|_| settings.internal))
                .or(held.as_ref().err().filter(|_| is_holder))
                .or(routed.as_ref().err().filter(|_| !settings.publish.is_empty()));
            let fault = error.cloned().map(ServiceFault::Failed).or_else(|| local.fault.clone());
            faults.extend(fault.map(|fault| (vm.clone(), fault)));
        }
        // The holder of a shared address must serve all of its VMs.
        report.attached = directory.floating_addresses().collect();
        for (vm, service) in &directory.by_vm {
            for ip in service.settings.floating_addresses().into_iter().filter(|ip| !served.contains(&(vm, *ip))) {
                report.attached.remove(&ip);
            }
        }
        let is_idle = *directory == ServiceDirectory::default() && report == ServiceReport::default();
        ServiceResults {
            report: (!is_idle).then_some(report),
            faults,
            firewall_error,
            is_translating: translated.is_ok(),
        }
    }
}
