//! What test copies boot, and on which hosts.

use std::collections::BTreeSet;

use blixard_core::state::State;
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::InstanceId;
use blixard_model::unit::VmUnit;
use blixard_proto::api as proto;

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
        let spec = state.desired_spec(id).or_else(|| Some(state.declaring_vm(id)?.spec))?;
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

fn settle_seconds(spec: &VmSpec) -> u64 {
    (spec.probation_ms() / 1000).min(MAX_SETTLE_SECONDS)
}

/// Returns the plan for a copy of an instance's current system, unless the instance is not declared.
pub fn of_instance(state: &State, id: &InstanceId) -> Option<proto::TrialPlan> {
    let current = System::current(state, id)?;
    Some(plan(state, id, Some(&current), &current))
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
            plans.push(plan(state, &id, next.as_ref(), &current));
        }
    }
    plans
}

/// `system` is `None` if the instance would get no address.
fn plan(state: &State, id: &InstanceId, system: Option<&System>, current: &System) -> proto::TrialPlan {
    let volumes = state.volumes_on(id);
    let host = volumes.or_else(|| Some(state.placement(id)?.node));
    let spec = proto::TrialSpec {
        system: system.map(System::encode),
        control: Some(current.encode()),
        has_volumes: volumes.is_some(),
        ..<_>::default()
    };
    let host = host.map(|node| state.name_of(node)).unwrap_or_default();
    proto::TrialPlan { instance: id.to_string(), host, spec: Some(spec) }
}
