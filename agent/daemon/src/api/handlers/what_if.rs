//! What-if analyses and proposals for rebalancing. Both run the scheduler on a copy of the state, and change nothing.

use std::collections::{BTreeMap, BTreeSet};

use blixard_cluster::server::{RaftStatus, now};
use blixard_core::predict::forecast::{Drain, Forecast, ForecastError, drain_plan};
use blixard_core::schedule::{Relocation, rebalance};
use blixard_core::state::State;
use blixard_host::runner::Runner;
use blixard_model::command::{ImageDigests, NodeInfo};
use blixard_model::limits;
use blixard_model::manifest::Manifest;
use blixard_model::types::{NodeId, NodeName, NodeRole};
use blixard_proto::api as proto;
use blixard_proto::api::what_if_request::Change;
use tonic::Status;

use super::manifests::parse_manifest;
use crate::api::view::unknowns::{self, Unknowns};
use crate::api::view::{floating_moves, forecast, survival};
use crate::api::{ApiService, check_size, node_named, parse};

impl ApiService {
    pub(crate) async fn analyse(&self, request: proto::WhatIfRequest) -> Result<proto::WhatIfReply, Status> {
        let change = request.change.ok_or_else(|| Status::unimplemented("this agent does not know the change"))?;
        self.with_copy(move |state, raft_status| analyse(state, raft_status, change)).await
    }

    pub(crate) async fn propose_moves(
        &self,
        request: proto::PlanRebalanceRequest,
    ) -> Result<proto::PlanRebalanceReply, Status> {
        check_size(limits::REPORTED, "cpu_millis", request.cpu_millis.len())?;
        check_size(limits::REBALANCE_MOVES, "max_moves", request.max_moves as usize)?;
        let usage = request.cpu_millis.iter().map(|(id, millis)| Ok((parse(id)?, u64::from(*millis))));
        let usage = usage.collect::<Result<BTreeMap<_, _>, Status>>()?;
        self.with_copy(move |state, _| {
            let shown = |Relocation { instance, from, to, reason, is_live, enables }| proto::ProposedMove {
                instance: instance.to_string(),
                from: state.name_of(from),
                to: state.name_of(to),
                live: is_live,
                why: enables.map_or_else(|| reason.to_string(), |pending| format!("lets {pending} start")),
            };
            let moves = rebalance(state, usage, request.max_moves as usize, now().into());
            Ok(proto::PlanRebalanceReply { moves: moves.into_iter().map(shown).collect() })
        })
        .await
    }
}

/// Returns a forecast that starts from `state`.
pub(crate) fn forecast_of(state: &State, raft_status: &RaftStatus) -> Forecast {
    Forecast::new(state.clone(), raft_status.applied, now())
}

/// Reads the new runners of the guests from disk images. Returns their digests, and the instances whose runners are absent.
pub(super) fn read_images(state: &State, manifest: &Manifest) -> (ImageDigests, BTreeSet<String>) {
    let mut digests = ImageDigests::new();
    let mut absent = BTreeSet::new();
    for id in manifest.instances() {
        let path = &manifest.vms[&id.vm].runners[usize::from(id.replica)];
        if state.image_guest(&id).is_some_and(|(placement, _)| !placement.has_runner(path)) {
            let runner = Runner::of(path);
            digests.extend(runner.image_digest().map(|digest| (path.clone(), digest)));
            absent.extend((!runner.is_runnable()).then(|| id.to_string()));
        }
    }
    (digests, absent)
}

/// Predicts what `change` does to the instances, and whether the cluster then survives the loss of a host.
fn analyse(state: &State, raft_status: &RaftStatus, change: Change) -> Result<proto::WhatIfReply, Status> {
    let mut future = forecast_of(state, raft_status);
    let mut voters = raft_status.voters(state);
    let mut is_frozen = false;
    let mut unchecked_needs = BTreeSet::new();
    let mut uncompared = None;
    let mut warnings = Vec::new();

    match change {
        Change::Lose(proto::HostNames { names }) => {
            check_size(limits::DECLARED_HOSTS, "lose", names.len())?;
            let lost = names.iter().map(|name| node_named(state, &parse(name)?)).collect::<Result<BTreeSet<_>, _>>()?;
            if voters.breaks_quorum(state, |node| lost.contains(&node)) {
                return Ok(proto::WhatIfReply { plan: Some(plan_without_quorum(state, &lost)), survival: None });
            }
            is_frozen = future.lose(&lost);
        }
        Change::Drain(name) => {
            let node = node_named(state, &parse(&name)?)?;
            future = drain_plan(&future, &Drain::of(node)).map_err(failure)?.future;
            if !state.is_alive(node) {
                future.lose(&[node].into());
                warnings.push(format!("{name} is unreachable, so it cannot be drained until it returns"));
            }
        }
        Change::Add(host) => {
            let name: NodeName = parse(&host.name)?;
            future.add(&name, NodeRole::Auto, new_host(state, host)?).map_err(failure)?;
            voters.nodes = future.state().servers().map(|(node, _)| *node).collect();
        }
        Change::Apply(manifest) => {
            let manifest = parse_manifest(&manifest.json)?;
            let (images, absent) = read_images(state, &manifest);
            uncompared = unknowns::of_images(&absent);
            future = future.with_images(images);
            unchecked_needs = future.apply(manifest).map_err(failure)?;
        }
    }
    future.settle().map_err(failure)?;
    let after = future.state();

    let mut plan = forecast::plan(state, &future);
    plan.warnings.extend(warnings);
    if is_frozen {
        plan = forecast::while_frozen(state, plan);
    }
    // No floating address moves while failover is frozen.
    let holders = if is_frozen { state.holders() } else { after.holders() };
    floating_moves::add_to_plan(&mut plan, state, after, |address| {
        holders.get(&address).map(|holder| holder.node).filter(|node| after.is_alive(*node))
    });

    // No host has reported on new runners, so the check uses the current reports, and lists these runners among the
    // assumptions of the manifest.
    let mut survival = survival::check(after, &voters, future.now().into(), Unknowns::as_of(state));
    let assumed = unknowns::of_manifest(state, after, &unchecked_needs);
    survival.unknown.extend(assumed.iter().cloned());

    let unknown = [unconfirmed_starts(state, &future), assumed, Vec::from_iter(uncompared)].concat();
    plan.notes.extend(unknown.iter().map(|what| proto::unknown_line(what)));
    Ok(proto::WhatIfReply { plan: Some(plan), survival: Some(survival) })
}

/// Returns what happens if the loss of the `lost` nodes ends the quorum.
fn plan_without_quorum(state: &State, lost: &BTreeSet<NodeId>) -> proto::OperationPlan {
    let mut plan = forecast::without_quorum(state, |node| lost.contains(&node));
    // Without a quorum no address moves and no lease is renewed, so an address stays up only on a surviving holder
    // that needs no lease.
    floating_moves::add_to_plan(&mut plan, state, state, |address| {
        let holder = state.holders()[&address];
        let is_down = holder.lease.is_some() || lost.contains(&holder.node);
        if is_down { None } else { Some(holder.node) }
    });
    plan
}

/// Describes the starts in `future` whose hosts are not known to have the runner.
fn unconfirmed_starts(state: &State, future: &Forecast) -> Vec<String> {
    let mut unknowns = Unknowns::as_of(state);
    for change in future.changes_since(state) {
        if let Some(node) = change.to {
            unknowns.add_start(future.state(), &change.instance, node);
        }
    }
    unknowns.lines()
}

/// Returns a host like an existing one, by default that with the most memory, with the request's changes.
fn new_host(state: &State, host: proto::NewHost) -> Result<NodeInfo, Status> {
    let model = if host.like.is_empty() {
        // `max_by_key` keeps the last maximum, so the reversal prefers the lowest node id.
        let registered = state.nodes().values().rev().filter_map(|member| member.info.as_ref());
        registered.max_by_key(|info| info.resources.memory_mib)
    } else {
        let node = node_named(state, &parse(&host.like)?)?;
        state.nodes().get(&node).and_then(|member| member.info.as_ref())
    };
    let mut info =
        model.cloned().ok_or_else(|| Status::failed_precondition("the host to copy has not registered yet"))?;
    info.runners = None;

    match (host.cpus, info.max_vcpus) {
        (None, _) => {}
        (Some(cpus), None) => info.resources.cpus = cpus,
        // The model overcommits its CPUs, and the new host keeps that ratio.
        (Some(cpus), Some(real_cpus)) => {
            info.resources.cpus = cpus.saturating_mul(info.resources.cpus) / real_cpus.max(1);
            info.max_vcpus = Some(cpus);
        }
    }
    info.resources.memory_mib = host.memory_mib.unwrap_or(info.resources.memory_mib);
    info.resources.disk_mib = host.disk_mib.unwrap_or(info.resources.disk_mib);

    check_size(limits::LABELS, "labels", host.labels.len())?;
    for (key, value) in host.labels {
        info.labels.insert(key, value);
    }
    limits::check_labels("labels", &info.labels).map_err(|excess| Status::invalid_argument(excess.to_string()))?;
    Ok(info)
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
pub(crate) fn failure(error: ForecastError) -> Status {
    match error {
        ForecastError::Refused(_) => Status::failed_precondition(error.to_string()),
        ForecastError::TooLong => Status::resource_exhausted(error.to_string()),
    }
}
