//! Chooses the target of `blixard vm move` without `--to`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blixard_proto::api as proto;
use blixard_proto::state::SyncState;

use crate::client::Client;
use crate::error::CliError;

pub(super) struct MoveTarget {
    pub host: String,
    /// Why this host was chosen, as a clause that follows its name.
    pub why: String,
}

/// Chooses the targets of one command, and counts the memory of earlier choices as used.
#[derive(Default)]
pub(super) struct TargetChooser {
    assigned_mib: BTreeMap<String, u64>,
}

impl TargetChooser {
    pub async fn choose(&mut self, client: &mut Client, instance: &proto::Instance) -> Result<MoveTarget, CliError> {
        let freshness = proto::Freshness::Linearizable.into();
        let nodes = client.status(proto::StatusRequest { freshness }).await.map_err(CliError::Rpc)?.into_inner().nodes;
        let request = proto::ExplainRequest { vm: instance.name.clone(), freshness };
        let explained = client.explain(request).await.map_err(CliError::Rpc)?.into_inner().instances;
        let is_own = |one: &&proto::Explained| one.instance.as_ref().is_some_and(|shown| shown.name == instance.name);
        let explained =
            explained.iter().find(is_own).ok_or_else(|| CliError::Removed { name: instance.name.clone() })?;
        let target = self.best(explained, &nodes)?;
        *self.assigned_mib.entry(target.host.clone()).or_default() += instance.memory_mib;
        Ok(target)
    }

    /// Returns the eligible host that has an in-sync standby, or else the one with the most free memory.
    fn best(&self, explained: &proto::Explained, nodes: &[proto::Node]) -> Result<MoveTarget, CliError> {
        let instance = explained.instance.clone().unwrap_or_default();
        let verdicts = if explained.move_targets.is_empty() { &explained.verdicts } else { &explained.move_targets };
        let mut others: Vec<_> =
            verdicts.iter().filter(|one| one.node != instance.node && one.node != instance.volumes_host).collect();
        others.sort_by_key(|verdict| &verdict.node);
        let eligible: Vec<&String> =
            others.iter().filter(|verdict| verdict.obstacle.is_empty()).map(|verdict| &verdict.node).collect();

        for standby in instance.standby.iter().chain(&instance.previous_standby) {
            if standby.state() == Some(SyncState::InSync) && eligible.contains(&&standby.host) {
                return Ok(MoveTarget { host: standby.host.clone(), why: "which has its in-sync standby".to_owned() });
            }
        }

        if let Some(host) = eligible.into_iter().min_by_key(|host| Reverse(self.free_mib(host, nodes))) {
            let why = format!("the eligible host with the most free memory ({} MiB)", self.free_mib(host, nodes));
            return Ok(MoveTarget { host: host.clone(), why });
        }

        let reasons: Vec<_> =
            others.iter().map(|verdict| format!("\n  {}: {}", verdict.node, verdict.obstacle)).collect();
        Err(CliError::NoMoveTarget { instance: instance.name, reasons: reasons.concat() })
    }

    /// Returns the free memory of `host`, less that of the instances for which it was already chosen.
    fn free_mib(&self, host: &str, nodes: &[proto::Node]) -> u64 {
        let node = nodes.iter().find(|node| node.name == host);
        let memory = node.and_then(|node| node.worker.as_ref()?.memory_mib).unwrap_or_default();
        let assigned_mib = self.assigned_mib.get(host).copied().unwrap_or_default();
        memory.free.saturating_sub(assigned_mib)
    }
}
