//! The RPCs that explain firewalls: what they allow, and what hosts have installed and counted.

use std::collections::BTreeSet;

use blixard_core::predict::reach::{self, Path, Reachability};
use blixard_core::state::State;
use blixard_model::firewall::Counter;
use blixard_model::limits;
use blixard_model::refusal::{LIST_VMS_HINT, vm_not_found};
use blixard_model::types::{Hash, InstanceId, VmName};
use blixard_proto::api as proto;
use blixard_sys::boot_time;
use futures_util::future::join_all;
use tonic::Status;

use crate::api::{ApiService, check_size, parse};

impl ApiService {
    pub(crate) async fn trace_paths(&self, request: proto::ReachRequest) -> Result<proto::ReachReply, Status> {
        self.await_fresh(request.freshness()).await?;
        let proto::ReachRequest { from, to, traffic, .. } = request;
        for (field, text) in [("from", &from), ("to", &to), ("traffic", &traffic)] {
            check_size(limits::NAME, field, text.len())?;
        }
        let traffic = parse(&traffic)?;
        let paths = self.read(|state, _| reach::paths(state, &from, &to, traffic))?;
        let paths = paths.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let vms: BTreeSet<_> = paths.iter().flat_map(|path| &path.vms).collect();
        let mut warnings = BTreeSet::new();
        for vm in vms {
            warnings.extend(self.firewall_of(vm).await?.warnings);
        }
        Ok(proto::ReachReply {
            verdict: paths.iter().map(Path::verdict).max().unwrap_or(Reachability::Denied).to_string(),
            paths: paths.into_iter().map(shown_path).collect(),
            warnings: warnings.into_iter().collect(),
        })
    }

    pub(crate) async fn firewall(
        &self,
        request: proto::ReadFirewallRequest,
    ) -> Result<proto::ReadFirewallReply, Status> {
        self.await_fresh(request.freshness()).await?;
        let name = request.vm;
        check_size(limits::NAME, "vm", name.len())?;
        let candidates = [name.parse().ok(), name.parse().ok().map(|id: InstanceId| id.vm)];
        let vm = self.read(|state, _| candidates.into_iter().flatten().find(|vm| state.replicas(vm) > 0))?;
        self.firewall_of(
            &vm.ok_or_else(|| Status::not_found(format!("{}; hint: {LIST_VMS_HINT}", vm_not_found(&name))))?,
        )
        .await
    }

    async fn firewall_of(&self, vm: &VmName) -> Result<proto::ReadFirewallReply, Status> {
        let (mut sum, hosts) = self.read(|state, _| declared(state, vm))?;
        let replies = join_all(hosts.iter().map(|host| {
            let request = proto::ReadHostFirewallRequest { host: host.clone(), vm: vm.to_string() };
            let mut client = self.client();
            async move { client.read_host_firewall(request).await }
        }));

        for (host, reply) in hosts.iter().zip(replies.await) {
            let Ok(installed) = reply.map(tonic::Response::into_inner) else {
                sum.warnings.push(unknown_on(host));
                continue;
            };
            for cause in &installed.warnings {
                sum.warnings.push(format!("{host} may not enforce the rules of {vm}: {cause}"));
            }

            // Counters are matched by position, so they can be added only if the host has the same rules.
            if installed.version == sum.version {
                for (total, on_host) in sum.rules.iter_mut().zip(installed.rules) {
                    total.packets += on_host.packets;
                }
            } else {
                sum.warnings.push(format!("{host} has not applied the current rules of {vm}"));
            }
        }
        Ok(sum)
    }

    pub(crate) fn host_firewall(&self, vm: &str) -> Result<proto::ReadFirewallReply, Status> {
        let vm: VmName = parse(vm)?;
        let status = self.instances()?.network_status();
        let gaps = status.firewalls.gaps.iter().filter(|(id, _)| id.vm == vm).map(|(_, gap)| gap.to_string());
        Ok(proto::ReadFirewallReply {
            rules: status.firewalls.counters.get(&vm).into_iter().flatten().cloned().map(shown_counter).collect(),
            version: status.firewalls.versions.get(&vm).map_or_default(Hash::short),
            warnings: gaps.take(1).chain(status.firewall_error(boot_time::now()).map(str::to_owned)).collect(),
        })
    }
}

/// Returns the rules of a VM, and the reachable hosts that should have them.
fn declared(state: &State, vm: &VmName) -> (proto::ReadFirewallReply, Vec<String>) {
    if !state.may_have_firewalls() {
        return Default::default();
    }
    let Some(resolver) = state.resolver() else { return Default::default() };
    let policy = resolver.policy(vm);

    let mut nodes: BTreeSet<_> = state.instances_of(vm).filter_map(|(id, _)| Some(state.placement(id)?.node)).collect();
    // Every host checks the connections that it forwards to a translated address, so every host needs the rules.
    if !policy.translated.is_empty() {
        nodes.extend(state.nodes().keys());
    }
    let (reachable, unreachable): (Vec<_>, _) = nodes.into_iter().partition(|node| state.is_alive(*node));

    let rules = policy.counters().into_iter().map(|(counter, rule)| proto::FirewallRule {
        description: rule.map_or_else(|| "everything else".to_owned(), |rule| rule.describe(counter.direction)),
        ..shown_counter(counter)
    });
    let reply = proto::ReadFirewallReply {
        rules: rules.collect(),
        warnings: unreachable.into_iter().map(|node| unknown_on(&state.name_of(node))).collect(),
        version: if policy.rules.is_empty() { String::new() } else { policy.version().short() },
    };
    (reply, reachable.into_iter().map(|node| state.name_of(node)).collect())
}

fn unknown_on(host: &str) -> String {
    format!("{host} does not respond, so its rules and counters are not known")
}

fn shown_counter(Counter { direction, rule, packets, .. }: Counter) -> proto::FirewallRule {
    proto::FirewallRule { direction: direction.to_string(), rule, description: String::new(), packets }
}

fn shown_path(path: Path) -> proto::ReachPath {
    proto::ReachPath {
        from: path.from.to_string(),
        to: path.to.to_string(),
        traffic: path.traffic.to_string(),
        verdict: path.verdict().to_string(),
        steps: path.steps.into_iter().map(|(_, text)| text).collect(),
    }
}
