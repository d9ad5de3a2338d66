//! What `explain` adds to the view of an instance: each host's verdict, and what a failover or a migration would do.

use std::collections::BTreeMap;

use blixard_core::schedule::{Capacity, UnfitReason};
use blixard_core::state::{CachedState, Instance, Placement, State};
use blixard_model::types::{InstanceId, NodeId, Timestamp, VmName};
use blixard_proto::api as proto;

use super::instances::{InstanceViewer, kept_spec};
use super::observations::Observations;
use super::rules::Spares;
use super::{failover, floating, health, lost_host, migrations, releases, standbys};

/// Whether an update of each VM can be rehearsed, as a sentence.
pub type Rehearsals = BTreeMap<VmName, String>;

/// Returns the instances that `name` selects. It can be both: `web-0` is the first instance of `web`, and may be a VM too.
pub fn named<'a>(state: &'a State, name: &str) -> Vec<(&'a InstanceId, &'a Instance)> {
    let as_instance = name.parse::<InstanceId>().ok().and_then(|id| state.instances().get_key_value(&id));
    let as_vm = name.parse::<VmName>().ok();
    as_instance.into_iter().chain(as_vm.iter().flat_map(|vm| state.instances_of(vm))).collect()
}

/// Appends the next batch of the instances that `name` selects. Returns whether more may follow.
pub fn explain(
    state: &State,
    seen: &Observations,
    rehearsals: &Rehearsals,
    name: &str,
    known: &mut Vec<proto::Explained>,
) -> bool {
    const BATCH_SIZE: usize = 16;
    let state = &CachedState::new(state);
    let capacity = &Capacity::new(state);
    let mut viewer = InstanceViewer::new(state, capacity, seen);
    let mut spares = Spares::default();

    // A spare is hidden, unless it is requested by its own name.
    let mut selected = named(state, name);
    selected.retain(|(id, _)| id.vm.as_str() != name || !spares.contains(state, capacity, id));

    let before = known.len();
    for (position, (id, inner)) in selected.iter().enumerate().skip(before).take(BATCH_SIZE) {
        // The runners of a VM's replicas differ only in their names, so its first instance speaks for all.
        let is_first = position == 0 || selected[position - 1].0.vm != id.vm;
        let rehearsal = rehearsals.get(&id.vm).filter(|_| is_first).cloned().unwrap_or_default();
        let shown = viewer.view(id, inner).instance;
        known.push(proto::Explained { rehearsal, ..explain_instance(state, capacity, seen, id, inner, shown) });
    }
    known.len() == before + BATCH_SIZE
}

fn explain_instance(
    state: &CachedState<'_>,
    capacity: &Capacity,
    seen: &Observations,
    id: &InstanceId,
    inner: &Instance,
    shown: proto::Instance,
) -> proto::Explained {
    let placement = inner.placement.as_deref();
    let mut unfit = unfit_reasons(state, capacity, id, placement);
    for (node, reasons) in &mut unfit {
        reasons.splice(..0, unrecorded_loss(state, seen, *node));
    }
    let verdicts = unfit.iter().map(|(node, reasons)| verdict(state, *node, reasons.first())).collect();
    let move_targets = standbys::targets(state, capacity, id)
        .into_iter()
        .map(|(node, obstacle)| verdict(state, node, unrecorded_loss(state, seen, node).or(obstacle).as_ref()))
        .collect();

    let declared = state.declaring_vm(id);
    let kept = kept_spec(state, id);
    let spec = kept.as_ref().or(declared.as_deref().map(|vm| &vm.spec));
    proto::Explained {
        instance: Some(shown),
        verdicts,
        failover: failover::explained(state, id, placement, spec),
        move_targets,
        floating: floating::explained(state, &id.vm),
        migration: if seen.unrecorded(state, id).is_some() { String::new() } else { migrations::explained(state, id) },
        readiness: health::explained(inner, spec.and_then(|spec| spec.ready.as_ref())),
        releases: releases::of_instance(state, id),
        restore_points: declared.as_deref().map_or_default(|vm| releases::restore_points(state, &vm.spec)),
        rehearsal: String::new(),
        exposures: seen.guest(state, id).map_or_default(|guest| guest.exposures.clone()),
        rules: state.rules(&id.vm).map_or_default(ToString::to_string),
        ineligible: unfit.iter().flat_map(|(node, reasons)| ineligible(state, id, *node, reasons)).collect(),
    }
}

/// Returns the reason against a host whose loss no leader could record.
fn unrecorded_loss(state: &State, seen: &Observations, node: NodeId) -> Option<UnfitReason> {
    seen.is_unrecorded_loss(state, node).then_some(UnfitReason::NotAlive { since: Timestamp(0) })
}

/// Returns each node with all reasons why it cannot run an instance.
fn unfit_reasons(
    state: &CachedState<'_>,
    capacity: &Capacity,
    id: &InstanceId,
    placement: Option<&Placement>,
) -> Vec<(NodeId, Vec<UnfitReason>)> {
    let Some(spec) = state.desired_spec(id) else { return Vec::new() };
    let mut unfit = capacity.explain_fully(state, id, &spec);
    let Some(placement) = placement else { return unfit };

    // The instance already consumes capacity on its current node, so that node is listed only if it lacks a need.
    unfit.retain_mut(|(node, reasons)| {
        if *node != placement.node {
            return true;
        }
        reasons.retain(|reason| matches!(reason, UnfitReason::Lacks(_)));
        !reasons.is_empty()
    });
    unfit
}

fn verdict(state: &State, node: NodeId, obstacle: Option<&UnfitReason>) -> proto::Verdict {
    proto::Verdict { node: state.name_of(node), obstacle: obstacle.map_or_default(ToString::to_string) }
}

fn ineligible(state: &State, id: &InstanceId, node: NodeId, reasons: &[UnfitReason]) -> Vec<proto::Ineligibility> {
    let node = state.name_of(node);
    let shown = |reason: &UnfitReason| proto::Ineligibility {
        node: node.clone(),
        reason: reason.to_string(),
        remedy: lost_host::remedy(state, reason, id, &node),
    };
    reasons.iter().map(shown).collect()
}
