//! Plans a manifest. The state determines what changes; the runners determine whether an update can be live, and how
//! the volumes change.

use std::collections::BTreeSet;

use blixard_cluster::server::now;
use blixard_cluster::store::read_backup;
use blixard_core::predict::forecast::Forecast;
use blixard_core::predict::plan::{self, PlannedAction, PlannedChange, VolumeDeclaration};
use blixard_core::state::{State, StateLoader, StateTable};
use blixard_host::runner::data_directories::{self, UnusedDirectory};
use blixard_host::runner::{Runner, host_paths, live_update};
use blixard_host::volumes::changes;
use blixard_model::manifest::Manifest;
use blixard_model::refusal::RefusalReason;
use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use tonic::Status;

use super::manifests::parse_manifest;
use super::what_if::read_images;
use crate::api::view::manifest_plan::{self, ManifestPlan};
use crate::api::view::{trials, unknowns, upgrade};
use crate::api::{ApiService, in_background, refusal_status};

impl ApiService {
    pub(crate) async fn plan_manifest(&self, json: Vec<u8>) -> Result<proto::PlanReply, Status> {
        let manifest = in_background(move || parse_manifest(&json)).await?;
        let outlook = self.handle()?.outlook();
        self.with_copy(move |state, raft_status| {
            let mut reply = manifest_changes(state, raft_status.applied, &manifest)?;
            reply.settings.extend(outlook.and_then(|outlook| upgrade::precondition(state, &outlook, &manifest)));
            Ok(reply)
        })
        .await
    }
}

/// Plans a manifest against a backup of the cluster, for a client whose agent is too old to read that manifest.
///
/// # Errors
/// The backup is unreadable, or the cluster would reject the manifest.
pub fn plan_from_backup(backup: &[u8], manifest: &Manifest) -> Result<proto::PlanReply, Status> {
    let unreadable =
        |error: &dyn std::error::Error| Status::internal(format!("cannot read the cluster's state: {error}"));
    let mut loader = StateLoader::default();
    // Saved files may be encrypted, and no plan depends on them.
    let head = read_backup(backup, |_| (), |row| loader.extend((row.0 != StateTable::Files).then_some(row)));
    let head = head.map_err(|error| unreadable(&error))?;
    let state = loader.finish().map_err(|error| unreadable(&error))?;

    let mut reply = manifest_changes(&state, head.position.index, manifest)?;
    reply.settings.push("the manifest takes effect once Blixard is upgraded on all hosts".to_owned());
    Ok(reply)
}

/// Returns what `manifest` would change in the state after the log entry `applied`. Reads runners, so it blocks.
pub(crate) fn manifest_changes(state: &State, applied: u64, manifest: &Manifest) -> Result<proto::PlanReply, Status> {
    let declared = plan::plan(state, manifest).map_err(|conflict| refusal_status(RefusalReason::Typed(&conflict)))?;
    let (images, uncompared) = read_images(state, manifest);
    let start = Forecast::new(state.clone(), applied, now()).with_images(images);
    let ManifestPlan { planned, mut unknown, warnings } = manifest_plan::complete(start, manifest, declared);
    unknown.extend(unknowns::of_images(&uncompared));
    unknown.extend(unknown_paths(manifest, &planned));

    let (unused_directories, unread) = compare_data_directories(state, manifest);
    if let Some(first) = unread.first() {
        let more = if unread.len() > 1 { format!(" and {} more", unread.len() - 1) } else { String::new() };
        let cause = "a runner is not on this host, or lists none";
        unknown.push(format!("whether {first}{more} would keep using the same data directories: {cause}"));
    }

    let settings = state.settings_diff(manifest).iter().map(ToString::to_string).collect();
    let is_unchanged = |id: &InstanceId| planned.binary_search_by(|change| change.instance.cmp(id)).is_err();
    let unchanged = u32::try_from(manifest.instances().filter(is_unchanged).count()).unwrap_or(u32::MAX);
    Ok(proto::PlanReply {
        planned: planned.into_iter().map(|change| resolve(state, change)).collect(),
        unchanged,
        settings,
        unknown,
        unused_directories,
        warnings,
    })
}

/// Returns a line for each VM that the plan changes, and whose view may lack paths that it uses.
fn unknown_paths(manifest: &Manifest, planned: &[PlannedChange]) -> Vec<String> {
    let changed: BTreeSet<_> = planned.iter().map(|change| &change.instance.vm).collect();
    let declared = manifest.vms.iter().filter(|(vm, _)| changed.contains(vm));
    declared.filter_map(|(vm, spec)| host_paths::describe_unknown(vm, spec)).collect()
}

/// Returns the data directories that `manifest` leaves unused, and the instances for which that is unknown.
fn compare_data_directories(state: &State, manifest: &Manifest) -> (Vec<proto::UnusedDirectory>, Vec<InstanceId>) {
    let mut unused = Vec::new();
    let mut unread = Vec::new();
    for id in manifest.instances() {
        let next = &manifest.vms[&id.vm].runners[usize::from(id.replica)];
        let Some(current) = trials::current_runner(state, &id).filter(|current| current != next) else { continue };
        let current = Runner::of(&current);
        let next = Runner::of(next);

        for UnusedDirectory { unit, path, successors, .. } in data_directories::unused(&current, &next) {
            unused.push(proto::UnusedDirectory { instance: id.to_string(), path, unit, successors });
        }
        if data_directories::is_unknown(&current, &next) {
            unread.push(id);
        }
    }
    (unused, unread)
}

fn resolve(state: &State, PlannedChange { instance, action, why, live, volumes }: PlannedChange) -> proto::Planned {
    // A guest from a disk image keeps its runner if it sees no change.
    let keeps_runner = action == PlannedAction::Update && state.placement(&instance).is_some();
    let verdict = live.map(|(current, next)| verdict(&Runner::of(&current), &Runner::of(&next)));
    let (action, why) = match verdict {
        Some((action, reason)) => (action, format!("{why}; {reason}")),
        None => (action, why),
    };
    let mut phrases = vec![why];
    if let Some([current, next]) = volumes.map(|both| both.each_ref().map(declaration)) {
        phrases.extend(changes::describe(&current, &next));
        if !keeps_runner {
            phrases.extend(changes::describe_snapshot(&current, &next));
        }
    }
    let why = phrases.join("; ");
    proto::Planned { instance: instance.to_string(), action: action.as_str().to_owned(), why }
}

fn declaration(declared: &VolumeDeclaration) -> changes::Declaration {
    changes::Declaration { runner: Runner::of(&declared.runner), disk_mib: declared.disk_mib }
}

fn verdict(current: &Runner, next: &Runner) -> (PlannedAction, String) {
    if let Some(missing) = [current.path(), next.path()].into_iter().find(|runner| !runner.exists()) {
        let reason = format!("may be a live update: copy {} to this host to find out", missing.display());
        return (PlannedAction::Restart, reason);
    }
    match live_update::compare(current, next) {
        Ok(_) if live_update::allows_host_login(current) => (PlannedAction::Update, "live update".to_owned()),
        Ok(_) => (PlannedAction::Restart, "its host cannot log in to the guest".to_owned()),
        Err(why) => (PlannedAction::Restart, why.to_string()),
    }
}
