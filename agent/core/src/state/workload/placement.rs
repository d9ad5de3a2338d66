//! The placement of one instance.

use serde::{Deserialize, Serialize};

use crate::command::InstancePhase;
use crate::format;
use crate::manifest::{Constraints, VmSpec};
use crate::types::{InstanceId, Level, NodeEpoch, NodeId, Resources, Timestamp};
use crate::unit::VmUnit;

/// The node on which an instance should run or still runs, and its unit there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
}

impl Placement {
    /// Returns whether the placement matches `spec`. Addresses are ignored; they last as long as the placement.
    pub fn matches_spec(&self, id: &InstanceId, spec: &VmSpec) -> bool {
        let unit = spec.unit(id, self.unit.generation, self.unit.failover, self.sizing_level);
        unit.is_none_or(|unit| VmUnit { addresses: self.unit.addresses.clone(), ..unit } == self.unit)
            && spec.request(self.sizing_level) == self.request
            && spec.constraints() == self.constraints
    }

    /// Returns whether the instance has exited and its restart policy does not restart it.
    pub fn is_finished(&self) -> bool {
        matches!(&self.phase, InstancePhase::Ended(exit) if !self.unit.restart.restarts_after(exit))
    }
}
