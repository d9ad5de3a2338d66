//! What test copies boot, and on which hosts.

use std::collections::BTreeSet;

use blixard_core::schedule::could_ever_run;
use blixard_core::state::State;
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{InstanceId, NodeId, StorePath};
use blixard_model::unit::VmUnit;
use blixard_proto::api as proto;

use crate::volume_jobs::memory::spare_mib;

/// How long a copy must stay ready, unless its VM's probation is shorter. Somebody is waiting for the result.
const MAX_SETTLE_SECONDS: u64 = 30;

struct System {
    unit: VmUnit,
    memory_mib: u64,
    settle_seconds: u64,
}

impl System {
    fn declared(state: &State, id: &InstanceId, spec: &VmSpec) -> Option<Self> {
        Some(Self {
            unit: state.unit_if_placed(id, spec)?,
            memory_mib: state.request(spec).memory_mib,
            settle_seconds: settle_seconds(spec),
        })
    }

    /// Returns the system that an instance runs, or would run if it were started.
    fn current(state: &State, id: &InstanceId) -> Option<Self> {
        let spec = current_spec(state, id)?;
        let Some(placement) = state.placement(id) else { return Self::declared(state, id, &spec) };
        let unit = placement.unit.clone();
        Some(Self { unit, memory_mib: placement.request.memory_mib, settle_seconds: settle_seconds(&spec) })
    }

    fn encode(&self) -> proto::TrialSystem {
        proto::TrialSystem {
            runner: self.unit.runner.to_string(),
            unit: serde_json::to_vec(&self.unit).expect("a unit has only string keys"),
            memory_mib: self.memory_mib,
            settle_seconds: self.settle_seconds,
        }
    }
}

fn current_spec(state: &State, id: &InstanceId) -> Option<VmSpec> {
    state.desired_spec(id).or_else(|| Some(state.declaring_vm(id)?.spec)).map(|spec| VmSpec::clone(&spec))
}

fn settle_seconds(spec: &VmSpec) -> u64 {
    (spec.probation_ms() / 1000).min(MAX_SETTLE_SECONDS)
}

/// Returns the plan for a copy of an instance's current system, unless the instance is not declared.
pub fn of_instance(state: &State, id: &InstanceId) -> Option<proto::TrialPlan> {
    let current = System::current(state, id)?;
    Some(plan(state, id, &current_spec(state, id)?, Some(&current), &current))
}

/// Returns the plans that rehearse `manifest`. A new instance has neither data nor a system to compare with, and gets none.
pub fn of_manifest(state: &State, manifest: &Manifest) -> Vec<proto::TrialPlan> {
    let mut plans = Vec::new();
    let mut without_volumes = BTreeSet::new();
    for id in manifest.instances() {
        let Some(current) = System::current(state, &id) else { continue };
        let spec = &manifest.vms[&id.vm];
        let next = System::declared(state, &id, spec);
        let is_same = |next: &System| next.unit.runner == current.unit.runner && next.unit.ready == current.unit.ready;
        if next.as_ref().is_some_and(is_same) {
            continue;
        }
        if state.volumes_on(&id).is_some() || without_volumes.insert(id.vm.clone()) {
            plans.push(plan(state, &id, spec, next.as_ref(), &current));
        }
    }
    plans
}

/// `system` is that of `spec`, or `None` if the instance would get no address.
fn plan(state: &State, id: &InstanceId, spec: &VmSpec, system: Option<&System>, current: &System) -> proto::TrialPlan {
    let hosts = Hosts::choose(state, id, spec, &[system.unwrap_or(current), current]);
    let name = |node: Option<NodeId>| node.map_or_default(|node| state.name_of(node));
    let spec = proto::TrialSpec {
        system: system.map(System::encode),
        control: Some(current.encode()),
        has_volumes: state.volumes_on(id).is_some(),
        ..<_>::default()
    };
    proto::TrialPlan {
        instance: id.to_string(),
        host: name(hosts.chosen),
        spare_host: name(hosts.spare),
        spec: Some(spec),
    }
}

/// Where the copy of an instance can run.
struct Hosts {
    /// The host for a copy with the present data.
    chosen: Option<NodeId>,
    /// The host with the most room, if that of the instance has too little.
    spare: Option<NodeId>,
}

impl Hosts {
    fn choose(state: &State, id: &InstanceId, spec: &VmSpec, systems: &[&System]) -> Self {
        let needed_mib = systems.iter().map(|system| system.memory_mib).max().unwrap_or_default();
        let own = state.volumes_on(id).or_else(|| Some(state.placement(id)?.node));
        // Only the instance's host gives a copy its saved files. Without one, the client chooses its own host.
        if own.is_none_or(|own| spare_mib(state, own) >= needed_mib || state.saved_files().contains_key(id)) {
            return Self { chosen: own, spare: None };
        }

        let candidates = state.nodes().keys().copied().filter(|node| {
            state.is_alive(*node)
                && !state.is_evacuating(*node)
                && spare_mib(state, *node) >= needed_mib
                && could_ever_run(state, *node, spec)
        });
        let has_runners = |node| systems.iter().all(|system| !state.hosts_without(&system.unit.runner).contains(&node));
        let spare = candidates.max_by_key(|node| (has_runners(*node), spare_mib(state, *node)));

        Self { chosen: if state.volumes_on(id).is_some() { own } else { spare.or(own) }, spare }
    }
}

/// What the state knows about whether an instance can be rehearsed.
pub struct Prerequisites {
    pub runner: StorePath,
    pub has_volumes: bool,
    pub lacking: Vec<String>,
}

pub fn prerequisites(state: &State, id: &InstanceId) -> Option<Prerequisites> {
    let current = System::current(state, id)?;
    let mut lacking = Vec::new();
    if current.unit.ready.is_none() {
        lacking.push("it has no readiness check".to_owned());
    }

    let needed_mib = current.memory_mib;
    if let Some(host) = Hosts::choose(state, id, &current_spec(state, id)?, &[&current]).chosen
        && spare_mib(state, host) < needed_mib
    {
        lacking.push(format!("its copy needs {needed_mib} MiB of memory, more than {} has free", state.name_of(host)));
    }
    Some(Prerequisites { runner: current.unit.runner, has_volumes: state.volumes_on(id).is_some(), lacking })
}

/// Returns the runner that an instance has, or would have if it were started.
pub fn current_runner(state: &State, id: &InstanceId) -> Option<StorePath> {
    match state.placement(id) {
        Some(placement) => Some(placement.unit.runner.clone()),
        None => current_spec(state, id)?.runners.get(usize::from(id.replica)).cloned(),
    }
}
