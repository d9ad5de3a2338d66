//! The facts from which this host's volume problems are computed.

use std::collections::BTreeMap;

use blixard_core::state::State;
use blixard_host::runner::Runner;
use blixard_host::volumes::VolumeDir;
use blixard_model::command::InstancePhase;
use blixard_model::replication::Fate;
use blixard_model::types::{InstanceId, NodeId, StorePath};

/// A copy of the relevant cluster state, so that files are read without blocking the state.
pub struct Context {
    pub host: String,
    pub volumes: VolumeDir,
    /// The instances whose volume directories this host has reported.
    pub instances: Vec<InstanceId>,
    /// Those of `instances` that have started here with their current declaration.
    pub started: Vec<StartedInstance>,
    /// The instances here whose guests may have been updated live.
    pub updated: Vec<InstanceId>,
    /// The runner of each instance that is placed here, and has neither ended nor stopped.
    pub running: BTreeMap<InstanceId, StorePath>,
}

pub struct StartedInstance {
    pub id: InstanceId,
    pub runner: Runner,
    pub disk_mib: u64,
}

impl Context {
    pub fn gather(state: &State, node: NodeId, volumes: &VolumeDir) -> Self {
        let current =
            state.directories_on(node).iter().filter(|directory| !directory.abandoned && directory.fate == Fate::Kept);
        let instances: Vec<InstanceId> = current.filter_map(|directory| directory.name.parse().ok()).collect();
        let started = instances.iter().filter_map(|id| {
            let placement = state.instances().get(id)?.placement.as_ref().filter(|placement| placement.node == node)?;
            // Images are created and grown during the first start. A guest may never boot without its data. A refused
            // start reports its own cause.
            let has_restarted = placement.phase == InstancePhase::Starting && placement.restarts > 0;
            let has_started = placement.health().has_started() || has_restarted;
            let runner = Runner::of(&placement.unit.runner);
            has_started.then(|| StartedInstance { id: id.clone(), runner, disk_mib: placement.request.disk_mib })
        });
        let started = started.collect();
        let is_updated =
            |id: &&InstanceId| state.running_placement(id).is_some_and(|placed| !placed.replaced_runners.is_empty());
        let updated = state.placed_on(node).filter(is_updated).cloned().collect();
        let runner_of = |id: &InstanceId| {
            let placement = state.instances().get(id)?.placement.as_ref()?;
            let has_ended = matches!(placement.phase, InstancePhase::Ended(_) | InstancePhase::Stopped);
            (!has_ended).then(|| (id.clone(), placement.unit.runner.clone()))
        };
        let running = state.placed_on(node).filter_map(runner_of).collect();
        Self { host: state.name_of(node), volumes: volumes.clone(), instances, started, updated, running }
    }
}
