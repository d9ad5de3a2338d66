//! The plan of a restore, rollback or reseed, as the CLI and the web UI show it.

use blixard_proto::api::{self as proto, OperationPlan, PlanStep};
use blixard_proto::state::{VolumeOperation, copy_date};

/// Returns the job that finds out which backup or snapshot `spec` would use.
pub fn planning(spec: &proto::VolumeJobSpec) -> proto::VolumeJobSpec {
    let operation = match spec.operation() {
        Some(VolumeOperation::Rollback) => VolumeOperation::PlanRollback,
        Some(VolumeOperation::UndoUpdate) => VolumeOperation::PlanUndoUpdate,
        Some(VolumeOperation::Reseed) => VolumeOperation::PlanReseed,
        Some(VolumeOperation::RestoreCopy) => VolumeOperation::PlanRestoreCopy,
        _ => VolumeOperation::PlanRestore,
    };
    proto::VolumeJobSpec { operation: operation.to_string(), ..spec.clone() }
}

/// Adds what `spec` does on `host`, according to the job that has `planned` it.
pub fn add_step(plan: &mut OperationPlan, host: &str, spec: &proto::VolumeJobSpec, planned: &proto::VolumeJob) {
    match spec.operation() {
        Some(VolumeOperation::Reseed) => add_replacement(plan, host, spec, &spec.name, &planned.message),
        Some(VolumeOperation::RestoreCopy) => add_replacement(plan, host, spec, &planned.message, &spec.name),
        _ => add_restore(plan, host, spec, planned),
    }
}

/// Adds the return to a backup or a snapshot, with its warnings and the data that it discards.
fn add_restore(plan: &mut OperationPlan, host: &str, spec: &proto::VolumeJobSpec, planned: &proto::VolumeJob) {
    let source = planned.backups.last().map_or(Source::CurrentVolumes, Source::Backup);

    if let Source::Backup(backup) = source {
        add_backup_warnings(plan, backup);
    }
    plan.warnings.extend_from_slice(&planned.warnings);

    if spec.replace == Some(true) {
        plan.destructive = true;
        plan.notes.push(format!("{} loses its current data. That is set aside, and stays on disk.", spec.recipient()));
    }
    if !plan.destructive && spec.restore_as.is_empty() && !matches!(source, Source::CurrentVolumes) {
        plan.destructive = true;
        plan.notes.push("The VM loses all later writes. Its current volumes are set aside, and stay on disk.".into());
    }

    let action = PlanStep::RESTORE.to_owned();
    let why = describe_restore(spec, source);
    plan.steps.push(PlanStep { instance: spec.recipient(), action, host: host.to_owned(), why });
}

/// Where a restore or a rollback takes the data from.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// This backup or snapshot.
    Backup(&'a proto::VolumeBackup),
    /// The VM keeps its volumes, because the update that is undone has not used them.
    CurrentVolumes,
}

/// Returns the text of a step: where the data comes from, and what happens to the VM.
fn describe_restore(spec: &proto::VolumeJobSpec, source: Source<'_>) -> String {
    let noun = if spec.operation() == Some(VolumeOperation::Restore) { "backup" } else { "snapshot" };
    let origin = match source {
        Source::Backup(backup) if backup.created_at == 0 => format!("from {noun} {}", backup.name),
        Source::Backup(backup) => {
            format!("from {noun} {}, made on {} at {}", backup.name, backup.host, copy_date(backup.created_at))
        }
        Source::CurrentVolumes => "keeps its volumes, which the update has not used".to_owned(),
    };

    if !spec.restore_as.is_empty() {
        format!("a copy of {} {origin}", spec.instance)
    } else if spec.with_release {
        format!("{origin}, with its release and a restart")
    } else if spec.restart {
        format!("{origin}, with a restart")
    } else if spec.operation() == Some(VolumeOperation::UndoUpdate) {
        let restart = match source {
            Source::CurrentVolumes => "with a restart unless it still runs that",
            Source::Backup(_) => "with a restart",
        };
        format!("{origin}; returns to its previous configuration, {restart}")
    } else {
        origin
    }
}

/// Warns of a backup that is from another cluster, or is or may be damaged.
fn add_backup_warnings(plan: &mut OperationPlan, backup: &proto::VolumeBackup) {
    let name = &backup.name;
    if !backup.other_cluster.is_empty() {
        plan.warnings.push(format!("{name} is from cluster {:.8}", backup.other_cluster));
    }
    if !backup.damage.is_empty() {
        plan.warnings.push(format!("{name} is damaged: {}", backup.damage));
    }
    if backup.unverified {
        plan.warnings.push(format!("{name} has not been read since damage was found in its repository"));
    }
}

fn add_replacement(plan: &mut OperationPlan, host: &str, spec: &proto::VolumeJobSpec, images: &str, source: &str) {
    let why = format!("{images} from {source}{}", if spec.restart { ", with a restart" } else { "" });
    plan.destructive = true;
    plan.notes.push(format!("The VM loses the current data in {images}. That is set aside, and stays on disk."));
    let action = PlanStep::RESTORE.to_owned();
    plan.steps.push(PlanStep { instance: spec.instance.clone(), action, host: host.to_owned(), why });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_confirmation_only_if_it_replaces_volumes() {
        for replace in [false, true] {
            let spec = proto::VolumeJobSpec {
                restore_as: "staging".to_owned(),
                replace: Some(replace),
                ..proto::VolumeJobSpec::new(VolumeOperation::Rollback, &"db-0")
            };
            let mut plan = OperationPlan::default();
            let planned = proto::VolumeJob { backups: vec![proto::VolumeBackup::default()], ..<_>::default() };
            add_step(&mut plan, "alpha", &spec, &planned);
            assert_eq!(plan.destructive, replace);
            assert_eq!(plan.steps[0].instance, "staging-0");
            assert_eq!(plan.notes.concat().contains("staging-0 loses"), replace);
        }
    }
}
