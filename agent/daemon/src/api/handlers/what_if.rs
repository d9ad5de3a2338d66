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
use blixard_model::types::{NodeName, NodeRole, Resources};
use blixard_proto::api as proto;
use blixard_proto::api::what_if_request::Change;
use tonic::Status;

use super::manifests::parse_manifest;
use crate::api::view::unknowns::{self, Unknowns};
use crate::api::view::{floating_moves, forecast, survival};
use crate::api::{Service, check_size, node_named, parse};

impl Service {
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
                let mut plan = forecast::without_quorum(state, |node| lost.contains(&node));
                floating_moves::add_to_plan(&mut plan, state, state, |address| {
                    let holder = state.holders()[&address];
                    (holder.lease.is_none() && !lost.contains(&holder.node)).then_some(holder.node)
                });
                return Ok(proto::WhatIfReply { plan: Some(plan), survival: None });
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
    // No host has reported on new runners, so they are among the assumptions of the manifest.
    let mut survival = survival::check(after, &voters, future.now().into(), Unknowns::as_of(state));
    let mut starts = Unknowns::as_of(state);
    for change in future.changes_since(state) {
        change.to.into_iter().for_each(|node| starts.add_start(after, &change.instance, node));
    }
    let assumed = unknowns::of_manifest(state, after, &unchecked_needs);
    survival.unknown.extend(assumed.iter().cloned());
    let unknown = [starts.lines(), assumed, Vec::from_iter(uncompared)].concat();
    if is_frozen {
        plan = forecast::while_frozen(state, plan);
    }
    floating_moves::add_to_plan(&mut plan, state, after, |address| {
        let holders = if is_frozen { state.holders() } else { after.holders() };
        holders.get(&address).map(|holder| holder.node).filter(|node| after.is_alive(*node))
    });
    plan.notes.extend(unknown.iter().map(|what| proto::unknown_line(what)));
    Ok(proto::WhatIfReply { plan: Some(plan), survival: Some(survival) })
}

/// Returns a host like an existing one, by default that with the most memory, with the request's changes.
fn new_host(state: &State, host: proto::NewHost) -> Result<NodeInfo, Status> {
    let like = if host.like.is_empty() { None } else { Some(node_named(state, &parse(&host.like)?)?) };
    let models = state.nodes().iter().filter(|(node, _)| like.is_none_or(|like| like == **node));
    let model =
        models.rev().filter_map(|(_, member)| member.info.as_ref()).max_by_key(|info| info.resources.memory_mib);
    let mut info =
        model.cloned().ok_or_else(|| Status::failed_precondition("the host to copy has not registered yet"))?;
    info.runners = None;
    let known = info.resources;
    // The host keeps the ratio of its overcommit.
    let vcpus = |cpus: u32| info.max_vcpus.map_or(cpus, |real| cpus.saturating_mul(known.cpus) / real.max(1));
    info.resources = Resources {
        cpus: host.cpus.map_or(known.cpus, vcpus),
        memory_mib: host.memory_mib.unwrap_or(known.memory_mib),
        disk_mib: host.disk_mib.unwrap_or(known.disk_mib),
    };
    info.max_vcpus = info.max_vcpus.map(|real| host.cpus.unwrap_or(real));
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
