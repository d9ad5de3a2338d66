//! The check for volumes that nothing backs up.

use blixard_proto::state::VolumeState;
use blixard_sys::amounts::count;

use super::{CheckVerdict, ClusterFacts, Host, ok, warning};

const FIX: &str = "set services.blixard.backups.directory or services.blixard.backups.restic on the host";

pub fn backups(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    match host.facts.storage.as_ref().and_then(|storage| storage.has_backup_target) {
        None => Vec::new(),
        Some(true) => vec![ok("the host has a backup target")],
        Some(false) => vec![without_target(host, cluster)],
    }
}

fn without_target(host: &Host, cluster: &ClusterFacts) -> CheckVerdict {
    // A deadline without a target comes from `--next-within`, in an operator's own schedule.
    let unscheduled =
        cluster.volumes.iter().filter(|volumes| volumes.node == host.node.name && volumes.backup_due == 0);
    for (state, effect) in
        [(VolumeState::Used, "are not backed up"), (VolumeState::Standby, "would not be backed up after a failover")]
    {
        let affected: Vec<_> = unscheduled.clone().filter(|volumes| volumes.state() == Some(state)).collect();
        let owners = match affected.as_slice() {
            [] => continue,
            [only] => only.instance.clone(),
            [first, others @ ..] => format!("{} and {}", first.instance, count(others.len(), "other instance")),
        };
        return warning(format!("the host has no backup target, so the volumes of {owners} {effect}"), FIX);
    }
    ok("the host has no volumes that need a backup target")
}
