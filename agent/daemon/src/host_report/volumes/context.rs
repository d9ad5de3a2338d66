//! The facts from which this host's volume problems are computed.

use std::collections::BTreeMap;

use blixard_core::state::State;
use blixard_host::runner::Runner;
use blixard_host::volumes::VolumeDir;
use blixard_model::command::InstancePhase;
use blixard_model::replication::Fate;
use blixard_model::types::{Generation, InstanceId, NodeId, StorePath};

/// A copy of the relevant cluster state, so that files are read without blocking the state.
pub struct Context {
    pub host: String,
    pub volumes: VolumeDir,
    /// The instances whose volume directories this host has reported.
    pub instances: Vec<InstanceId>,
    /// Those of `instances` that have started here with their current declaration.
    pub started: Vec<StartedInstance>,
    /// The instances whose only volumes are here, with their generation. The relay watches those that have a standby.
    pub unreplicated: Vec<(InstanceId, Generation)>,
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

impl StartedInstance {
    /// Returns the instance if it is placed on `node`, and has started there at least once.
    fn of(state: &State, node: NodeId, id: &InstanceId) -> Option<Self> {
        let placement = state.placement(id).filter(|placement| placement.node == node)?;

        // Images are created and grown during the first start, so they differ from their declaration until then. A
        // restart counts too, because a guest may never boot without its data. A refused start reports its own cause.
        let has_restarted = placement.phase == InstancePhase::Starting && placement.restarts > 0;
        if !placement.health().has_started() && !has_restarted {
            return None;
        }
        Some(Self { id: id.clone(), runner: Runner::of(&placement.unit.runner), disk_mib: placement.request.disk_mib })
    }
}

impl Context {
    pub fn gather(state: &State, node: NodeId, volumes: &VolumeDir) -> Self {
        let current =
            state.directories_on(node).iter().filter(|directory| !directory.abandoned && directory.fate == Fate::Kept);
        let instances: Vec<InstanceId> = current.filter_map(|directory| directory.name.parse().ok()).collect();
        let started = instances.iter().filter_map(|id| StartedInstance::of(state, node, id)).collect();

        // A directory that has lost all its images is not reported, so `instances` lacks it.
        let mut unreplicated = Vec::new();
        for (id, instance) in state.instances() {
            if instance.volumes_on() == Some(node) && instance.standby().is_none() && instance.incoming_copy().is_none()
            {
                unreplicated.extend(state.volumes_of(id).map(|volumes| (id.clone(), volumes.since)));
            }
        }

        let mut updated = Vec::new();
        let mut running = BTreeMap::new();
        for id in state.placed_on(node) {
            if state.running_placement(id).is_some_and(|placement| !placement.replaced_runners.is_empty()) {
                updated.push(id.clone());
            }
            if let Some(placement) = state.placement(id)
                && !matches!(placement.phase, InstancePhase::Ended(_) | InstancePhase::Stopped)
            {
                running.insert(id.clone(), placement.unit.runner.clone());
            }
        }

        Self { host: state.name_of(node), volumes: volumes.clone(), instances, started, unreplicated, updated, running }
    }
}
