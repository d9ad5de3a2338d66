//! The placement of one instance.

use blixard_model::command::{CheckFinding, InstancePhase};
use blixard_model::format;
use blixard_model::manifest::{Constraints, VmSpec};
use blixard_model::migration::Mobility;
use blixard_model::types::{InstanceId, Level, Need, NodeEpoch, NodeId, Resources, StorePath, Timestamp};
use blixard_model::unit::VmUnit;
use serde::{Deserialize, Serialize};

/// Maximum number of replaced runners that a placement records.
const MAX_REPLACED_RUNNERS: usize = 16;

/// The node on which an instance should run or still runs, and its unit there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts of a stored format")]
pub struct Placement {
    pub node: NodeId,
    pub unit: VmUnit,
    /// The node's epoch when the instance was placed.
    pub epoch: NodeEpoch,
    pub request: Resources,
    /// The resources reserved on the node. May exceed `request` until the node confirms that it runs this generation.
    pub reserved: Resources,
    pub constraints: Constraints,
    /// Whether the instance should stop. The placement ends once the node confirms the stop.
    pub stopping: bool,
    pub placed_at: Timestamp,
    pub phase: InstancePhase,
    pub phase_since: Timestamp,
    pub restarts: u32,
    pub message: String,
    /// The feature level whose sizing rule produced `request`. A later rule neither moves nor stops the instance.
    #[serde(default, with = "format::since_2")]
    pub sizing_level: Level,
    /// The number of consecutive runs that exited soon after starting.
    #[serde(default, with = "format::since_4")]
    pub consecutive_exits: u32,
    /// Whether to update the running guest in place if only its system has changed.
    #[serde(default, with = "format::since_5")]
    pub in_place: bool,
    /// The earlier runners that the node may still be running, oldest first.
    #[serde(default, with = "format::since_7")]
    pub replaced_runners: Box<[StorePath]>,
    /// Whether the guest keeps running while the node applies this generation.
    #[serde(default, with = "format::since_7")]
    pub keeps_running: bool,
    /// Whether the instance joined another replica on a host that had just booted; see `schedule::policy::spread`.
    #[serde(default, with = "format::since_7")]
    pub is_provisional: bool,
    /// Whether the spec had replicated volumes, on which the failover mode depends.
    #[serde(default, with = "format::since_7")]
    pub is_replicated: bool,
    /// Whether the runner can migrate, once the node has reported that.
    #[serde(default, with = "format::since_7")]
    pub mobility: Option<Mobility>,
    /// Whether the node must not start the instance yet, because of its `after` list; see `schedule::placement::start_order`.
    #[serde(default, with = "format::since_7")]
    pub is_held: bool,
    /// The declared runner, if the guest cannot tell it from its own; see `state::workload::equivalent_runners`.
    #[serde(default, with = "format::since_9")]
    pub equivalent_runner: Option<StorePath>,
    /// What the node has reported about a guest that fails the default check.
    #[serde(default, with = "format::since_12")]
    pub finding: Option<Box<CheckFinding>>,
    /// Whether the spec uses directories, disks or devices of the host. Unknown if it was placed below feature level 12.
    #[serde(default, with = "format::since_12")]
    pub uses_host: Option<bool>,
    /// Whether the instance is down because the node does not start this runner; see `state::workload::held_updates`.
    #[serde(default, with = "format::since_12")]
    pub is_refused: bool,
    /// The runner for which the instance is stopping, if its update needs a new placement. The node may refuse that stop.
    #[serde(default, with = "format::since_12")]
    pub awaited_runner: Option<StorePath>,
    /// Like `keeps_running`, for a guest that was unready. It has started, but gets no connections.
    #[serde(default, with = "format::since_12")]
    pub was_unready: bool,
}

impl Placement {
    /// Returns the runner that the instance's data meets next, as far as this placement knows.
    pub fn runner_to_admit(&self) -> Option<&StorePath> {
        if self.stopping { self.awaited_runner.as_ref() } else { Some(&self.unit.runner) }
    }

    /// See [`VmSpec::has_data`].
    pub fn has_data(&self) -> bool {
        // Only a pinned VM can use its host.
        let uses_host = self.uses_host.unwrap_or(self.constraints.host.is_some());
        self.request.disk_mib > 0 || Need::mount_point(&self.constraints.needs).is_some() || uses_host
    }

    /// Returns whether the placement matches `spec`. Addresses are ignored; they last as long as the placement.
    pub fn matches_spec(&self, id: &InstanceId, spec: &VmSpec) -> bool {
        let unit = spec.unit(id, self.unit.generation, self.unit.failover, self.sizing_level);
        unit.is_none_or(|unit| {
            VmUnit { addresses: self.unit.addresses.clone(), ..self.keeping_runner(unit) } == self.unit
        }) && spec.request(self.sizing_level) == self.request
            && spec.constraints() == self.constraints
            && spec.volumes.is_replicated() == self.is_replicated
    }

    /// Returns whether the guest runs from `runner`, or from an equivalent one.
    pub fn has_runner(&self, runner: &StorePath) -> bool {
        self.unit.runner == *runner || self.equivalent_runner.as_ref() == Some(runner)
    }

    pub fn has_runner_of(&self, spec: &VmSpec) -> bool {
        spec.runners.get(usize::from(self.unit.instance.replica)).is_some_and(|runner| self.has_runner(runner))
    }

    /// Returns `unit` with this placement's runner, if the two are equivalent.
    pub(super) fn keeping_runner(&self, unit: VmUnit) -> VmUnit {
        if self.equivalent_runner.as_ref() == Some(&unit.runner) {
            VmUnit { runner: self.unit.runner.clone(), ..unit }
        } else {
            unit
        }
    }

    /// Returns whether `unit` is that of this placement. Its disk limits may be newer.
    pub fn has_unit(&self, unit: &VmUnit) -> bool {
        VmUnit { disk_limits: self.unit.disk_limits, ..unit.clone() } == self.unit
    }

    /// Returns all runners that the node may be running for this placement.
    pub fn runners(&self) -> impl Iterator<Item = &StorePath> {
        self.replaced_runners.iter().chain([&self.unit.runner])
    }

    /// Records what the node may still be running of the placement that this one replaces.
    pub(super) fn inherit(&mut self, before: &Self) {
        let replaced = before.runners().filter(|runner| **runner != self.unit.runner);
        self.replaced_runners = replaced.take(MAX_REPLACED_RUNNERS).cloned().collect();
        let was_running = before.phase == InstancePhase::Running || before.keeps_running;
        self.keeps_running = was_running && before.unit.runner == self.unit.runner;
        self.is_provisional = before.is_provisional;
        self.is_held = before.is_held;
        if before.unit.runner == self.unit.runner {
            self.equivalent_runner.clone_from(&before.equivalent_runner);
        }
    }

    /// Returns whether the guest had started before this generation, and has kept running.
    pub fn continues_a_guest(&self) -> bool {
        self.keeps_running || self.was_unready
    }

    /// Records that the node has applied this generation. Returns whether the placement changed.
    pub(super) fn confirm(&mut self) -> bool {
        // After a live update, the hypervisor still runs from the runner that it was started with.
        let kept = self.replaced_runners.len().min(self.in_place.into());
        let is_changed = self.continues_a_guest() || kept < self.replaced_runners.len();
        self.keeps_running = false;
        self.was_unready = false;
        self.replaced_runners = self.replaced_runners[..kept].into();
        is_changed
    }

    /// Returns whether the instance has exited and its restart policy does not restart it.
    pub fn is_finished(&self) -> bool {
        matches!(&self.phase, InstancePhase::Ended(exit) if !self.unit.restart.restarts_after(exit))
    }
}
