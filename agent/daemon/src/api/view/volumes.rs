//! The volume view for `blixard vm volumes`.

use blixard_core::state::{Instance, State};
use blixard_model::command::{MAX_KEPT_FILES, MAX_SAVED_BYTES, VolumeDirectory};
use blixard_model::replication::Fate;
use blixard_model::types::{InstanceId, NodeId, Timestamp};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::VolumeState;

use super::reports::HostReports;

/// The time in which a host reports volumes that have moved there.
const REPORT_DELAY_MS: u64 = 15_000;

pub fn volumes(state: &State, reports: &HostReports, now: Timestamp) -> Vec<proto::Volumes> {
    let shown = state.directories().map(|(node, directory)| proto::Volumes {
        node: state.name_of(node),
        directory: directory.name.clone(),
        instance: instance(&directory.name).to_owned(),
        state: volume_state(state, node, directory).to_string(),
        backed_up: directory.backed_up.0,
        backup_due: directory.backup_due.0,
        rollback_runner: rollback_runner(state, &directory.name).unwrap_or_default(),
        size_mib: directory.size_mib,
        set_aside: reports.of_node(state, node).and_then(|report| report.set_aside.get(&directory.name).cloned()),
    });
    let mut shown: Vec<_> = shown.collect();
    shown.extend(state.nodes().keys().flat_map(|node| state.copies_on(*node).filter_map(|id| copy(state, *node, id))));
    let moved = state.instances().iter().filter_map(|(id, instance)| Some((id, new_host(instance, now)?)));
    shown.extend(moved.filter_map(|(id, node)| copy(state, node, id)));
    shown.sort_by(|one, other| (&one.directory, &one.node).cmp(&(&other.directory, &other.node)));
    shown
}

/// Returns the host on which an instance without a standby has just been placed with volumes that already existed.
fn new_host(instance: &Instance, now: Timestamp) -> Option<NodeId> {
    let placement = instance.placement.as_ref()?;
    let is_recent = now.0.saturating_sub(placement.placed_at.0) < REPORT_DELAY_MS;
    let has_started = placement.health().has_started();
    let has_copy = instance.standby().is_some() || instance.incoming_copy().is_some();
    (is_recent && has_started && !has_copy && instance.volumes().exist).then_some(placement.node)
}

/// Returns the copy that `node` has as an instance's standby, or has yet to report as its volumes.
fn copy(state: &State, node: NodeId, id: &InstanceId) -> Option<proto::Volumes> {
    let instance = id.to_string();
    let is_reported = |directory: &VolumeDirectory| directory.name == instance && !directory.abandoned;
    let (directory, shown) = if state.standby_on(id, node).is_some() {
        (format!(".standby/{id}"), VolumeState::Standby)
    } else if state.directories_on(node).iter().any(is_reported) {
        return None;
    } else {
        (instance.clone(), VolumeState::Used)
    };
    let rollback_runner = rollback_runner(state, &directory).unwrap_or_default();
    Some(proto::Volumes {
        node: state.name_of(node),
        directory,
        instance,
        rollback_runner,
        state: shown.to_string(),
        ..<_>::default()
    })
}

fn rollback_runner(state: &State, directory: &str) -> Option<String> {
    let id: InstanceId = directory.parse().ok()?;
    state.rollback_spec(&id.vm)?.runners.get(usize::from(id.replica)).map(ToString::to_string)
}

/// Returns a problem for each VM whose backup is overdue.
pub fn late_backups(state: &State, now: Timestamp) -> impl Iterator<Item = Problem> {
    let is_late = move |(node, directory): &(NodeId, &VolumeDirectory)| {
        directory.backup_due > Timestamp(0)
            && directory.backup_due < now
            && volume_state(state, *node, directory) == VolumeState::Used
    };
    state.directories().filter(is_late).map(|(node, VolumeDirectory { name, backed_up, .. })| {
        let last = if *backed_up == Timestamp(0) { "has no backup" } else { "has no recent backup" };
        let node = state.name_of(node);
        Problem::new(
            ProblemCode::BackupOverdue,
            Subject::Instance(name),
            format!("{name} {last}"),
            format!(
                "see `journalctl -u 'blixard-backup*'` on {node}, or run `blixard volume backup {name}`, and also \
                 `blixard volume backup {name} --target restic` if {node} has both targets"
            ),
        )
    })
}

/// Returns a notice for each instance whose volumes no declaration uses.
pub fn kept(state: &State) -> impl Iterator<Item = Problem> {
    // A rollback has a notice of its own, whose VM does declare the volumes.
    let undeclared = state.undeclared_volumes().filter(|(id, _)| !state.is_rolled_back_without_root_volume(&id.vm));
    undeclared.map(move |(id, node)| {
        let host = state.name_of(node);
        let vm = &id.vm;
        Problem::new(
            ProblemCode::VolumesKept,
            Subject::Instance(&id.to_string()),
            format!("{host} keeps the volumes of {id}, which no VM uses"),
            format!(
                "declare {vm} with volumes to use them, or give them to another VM as in \
                 docs/manual/volumes.md#replace-the-data-of-a-vm; if the data is no longer needed, delete vms/{id} in \
                 the data directory of {host}, and any copy of it in `blixard volume ls`"
            ),
        )
    })
}

/// Returns the saved files of all instances, including removed ones.
pub fn saved_files(state: &State) -> Vec<proto::SavedArchive> {
    let archives = state.saved_files().iter().filter(|(_, saved)| !saved.archive.is_empty());
    let shown = archives.map(|(id, saved)| {
        let shown = if state.instances().contains_key(id) { VolumeState::Used } else { VolumeState::Kept };
        proto::SavedArchive { instance: id.to_string(), state: shown.to_string(), bytes: saved.archive.len() as u64 }
    });
    shown.collect()
}

/// Returns a problem if the cluster keeps the saved files of removed instances.
pub fn kept_files(state: &State) -> Option<Problem> {
    let mut kept = state.kept_files().map(|(id, _)| id);
    let first = kept.next()?;
    let delete = format!("see `blixard volume ls`, and run `blixard volume delete-saved-files {first}`");
    if state.keeps_too_many_files() {
        let message = format!(
            "the cluster keeps the saved files of {MAX_KEPT_FILES} removed instances, which is the limit; those of \
             further instances are deleted with them"
        );
        return Some(Problem::new(ProblemCode::SavedFilesFull, Subject::Cluster, message, delete));
    }

    let more = match kept.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let message = format!("the cluster keeps the saved files of {first}{more}, which no VM uses");
    let hint = format!("declare the VM again to use them; if they are no longer needed, {delete}");
    Some(Problem::new(ProblemCode::SavedFilesKept, Subject::Cluster, message, hint))
}

/// Returns a problem for each guest whose saved files exceed the size limit.
pub fn unsaved_files(state: &State) -> impl Iterator<Item = Problem> {
    let refused =
        state.saved_files().iter().filter(|(id, saved)| saved.refused_bytes > 0 && state.instances().contains_key(*id));
    refused.map(|(id, saved)| {
        let size_kib = saved.refused_bytes.div_ceil(1024);
        let limit_kib = MAX_SAVED_BYTES / 1024;
        Problem::new(
            ProblemCode::SavedFilesTooLarge,
            Subject::Instance(&id.to_string()),
            format!("the files of {id} are no longer saved: their archive is {size_kib} KiB, and the limit is {limit_kib} KiB"),
            "list fewer files in savedFiles, or use a volume",
        )
    })
}

/// Returns the instance name of a volume directory. Directories that were set aside have a suffix.
fn instance(directory: &str) -> &str {
    directory.split('.').next().unwrap_or_default()
}

fn volume_state(state: &State, node: NodeId, directory: &VolumeDirectory) -> VolumeState {
    let Ok(id) = directory.name.parse::<InstanceId>() else { return VolumeState::Abandoned };
    let is_own = state.instances().get(&id).is_some_and(|instance| instance.volumes_on() == Some(node));
    match state.retained_volumes(&id) {
        _ if directory.abandoned => VolumeState::Abandoned,
        _ if is_own => VolumeState::Used,
        _ if directory.fate != Fate::Kept => VolumeState::Superseded,
        Some(home) if home.node == node => VolumeState::Kept,
        _ => VolumeState::Unused,
    }
}
