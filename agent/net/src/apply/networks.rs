//! Creates and removes the private networks.

use std::collections::BTreeMap;

use blixard_host::run_dir::RunDir;
use blixard_model::network::TunnelEndpoint;
use blixard_model::types::NetworkName;

use super::fdb::Fdb;
use super::nft::Tables;
use super::run_batch;
use super::steps::{StepResult, Steps};
use super::tunnel::AppliedTunnel;
use crate::plan::NetworkPlan;
use crate::plan::ruleset::NftTable;

pub type NetworkResults = BTreeMap<NetworkName, StepResult>;

pub struct AppliedNetworks {
    /// `None` if the host does not take part.
    tunnel: Option<AppliedTunnel>,
    fdbs: BTreeMap<NetworkName, Fdb>,
}

impl AppliedNetworks {
    pub fn new(run_dir: &RunDir, tunnel_port: Option<u16>) -> Self {
        Self { tunnel: tunnel_port.map(|port| AppliedTunnel::new(run_dir, port)), fdbs: BTreeMap::new() }
    }

    /// Returns the tunnel's endpoint. The `previous` one stays if the key is unreadable, because the kernel still has it.
    pub fn endpoint(&self, previous: Option<TunnelEndpoint>) -> Option<TunnelEndpoint> {
        self.tunnel.as_ref()?.endpoint().or(previous)
    }

    /// Returns the result of each network, including the refused ones. No link exists without its rules.
    pub fn apply(&mut self, plan: &NetworkPlan, tables: &mut Tables, steps: &mut Steps) -> NetworkResults {
        let NetworkPlan { directory, links, .. } = plan;

        // No link may exist without its rules, so the rules change only if the removal of links has succeeded.
        let rules = run_batch("ip -force", &links.removals)
            .and_then(|()| tables.sync(NftTable::Gateways, &plan.rulesets[&NftTable::Gateways]));
        let rules = steps.record("prepare the private networks", rules);

        let tunnel = match &mut self.tunnel {
            Some(tunnel) if rules.is_ok() => steps.record("set up the tunnel", tunnel.sync(&links.tunnel, directory)),
            _ => Ok(()),
        };

        self.fdbs.retain(|name, _| directory.networks.contains_key(name));
        let mut results: NetworkResults =
            plan.refused.iter().map(|(name, why)| (name.clone(), Err(why.clone()))).collect();
        for (name, commands) in &links.networks {
            let fdb = self.fdbs.entry(name.clone()).or_default();
            let result = rules.clone().and_then(|()| {
                let result = run_batch("ip", commands).and_then(|()| fdb.sync(directory, &directory.networks[name]));
                steps.record(&format!("set up the private network {name}"), result)
            });
            results.insert(name.clone(), tunnel.clone().and(result));
        }
        results
    }
}
