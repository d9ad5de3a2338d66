//! The reports of an ideal host, on which everything succeeds at once.

use std::collections::BTreeMap;

use blixard_model::command::{Command, InstancePhase, VmReport, VolumeDirectory};
use blixard_model::migration::{self, AttemptPhase, Mobility};
use blixard_model::replication::{CopyReport, CopyState};
use blixard_model::types::{Exit, InstanceId, NodeId, StorePath};

use crate::state::State;

/// Returns the next reports of `node`.
pub(super) fn reports(state: &State, mobility: &BTreeMap<StorePath, Mobility>, node: NodeId) -> Vec<Command> {
    if !state.is_alive(node) {
        return Vec::new();
    }
    let vms: Vec<_> = state.placed_on(node).filter_map(|id| unit_report(state, mobility, id)).collect();
    let units = (!vms.is_empty()).then(|| Command::Report { node, vms, tasks: Vec::new() });
    let copies = state.copies_on(node).filter_map(|id| copy_report(state, node, id));
    let migrations = state.migrations_on(node).filter_map(|id| migration_report(state, node, id));
    units.into_iter().chain(new_volumes(state, node)).chain(copies).chain(migrations).collect()
}

fn unit_report(state: &State, mobility: &BTreeMap<StorePath, Mobility>, id: &InstanceId) -> Option<VmReport> {
    let placement = state.placement(id)?;
    let lacks_runner = state.hosts_without(&placement.unit.runner).contains(&placement.node);
    let phase = match placement.phase {
        _ if placement.stopping => InstancePhase::Stopped,
        InstancePhase::Starting if placement.is_held || placement.is_refused => return None,
        InstancePhase::Starting if !lacks_runner => InstancePhase::Running,
        // A guest that awaits an update keeps running until its host has the new runner.
        InstancePhase::Starting if placement.replaced_runners.is_empty() => InstancePhase::Ended(Exit::NotStarted),
        _ => return None,
    };
    Some(VmReport {
        instance: id.clone(),
        generation: placement.unit.generation,
        phase,
        restarts: placement.restarts,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: mobility.get(&placement.unit.runner).copied(),
        finding: None,
    })
}

/// Returns the report of the volumes that the instances on `node` have yet to create.
fn new_volumes(state: &State, node: NodeId) -> Option<Command> {
    let known = state.directories_on(node);
    let created = state.placed_on(node).filter_map(|id| {
        let name = id.to_string();
        let since = state.volumes_of(id).filter(|volumes| !volumes.exist)?.since;
        let is_known = known.iter().any(|directory| (&directory.name, directory.since) == (&name, since));
        (!is_known).then(|| VolumeDirectory { name, since, ..VolumeDirectory::default() })
    });
    let mut directories: Vec<_> = created.collect();
    if directories.is_empty() {
        return None;
    }
    let kept: Vec<_> = known.iter().filter(|old| directories.iter().all(|new| new.name != old.name)).cloned().collect();
    directories.extend(kept);
    directories.sort_by(|one, other| one.name.cmp(&other.name));
    Some(Command::ReportVolumes { node, directories })
}

fn copy_report(state: &State, node: NodeId, id: &InstanceId) -> Option<Command> {
    let instance = state.instances().get(id)?;
    let report = |attempt, report| Some(Command::ReportCopy { node, instance: id.clone(), attempt, report });

    let is_primary = instance.volumes_on() == Some(node);
    if is_primary && let Some(attempt) = instance.incoming_copy() {
        return report(attempt, CopyReport::Installed);
    }

    let standby = if is_primary { instance.standby() } else { instance.standby_on(node) }?;
    let is_placed = instance.placement.is_some();
    let is_disk_full = state.nodes()[&node].info.as_ref().is_some_and(|info| info.is_disk_full);
    match standby.copy {
        copy if copy.is_behind() && is_primary && state.is_alive(standby.node) && standby.faulty_since.is_none() => {
            report(standby.attempt, CopyReport::InSync)
        }
        CopyState::InSync | CopyState::Restoring if !is_primary && !is_placed && !is_disk_full => {
            report(standby.attempt, CopyReport::Sealed)
        }
        CopyState::Sealed if is_primary && is_placed && state.migration(id).is_none() => {
            report(standby.attempt, CopyReport::Invalidate)
        }
        _ => None,
    }
}

fn migration_report(state: &State, node: NodeId, id: &InstanceId) -> Option<Command> {
    let migration = state.migration(id)?;
    let (from, report) = match migration.phase {
        AttemptPhase::Checking => {
            (migration.from, migration::MigrationReport::Checked(state.running_placement(id)?.unit.runner.clone()))
        }
        AttemptPhase::Preparing => (migration.to, migration::MigrationReport::Ready),
        AttemptPhase::Copying => (migration.to, migration::MigrationReport::Received),
        AttemptPhase::Activating => (migration.to, migration::MigrationReport::Activated { pause_ms: None }),
        AttemptPhase::Aborting => (migration.from, migration::MigrationReport::Released),
    };
    (from == node).then(|| Command::ReportMigration { node, instance: id.clone(), attempt: migration.attempt, report })
}
