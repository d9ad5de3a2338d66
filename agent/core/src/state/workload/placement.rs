//! The place of one instance.

use serde::{Deserialize, Serialize};

use crate::command::InstancePhase;
use crate::format;
use crate::manifest::{Constraints, VmSpec};
use crate::types::{InstanceId, Level, NodeEpoch, NodeId, Resources, Timestamp};
use crate::unit::VmUnit;

/// The node on which an instance is to run, or still runs, and its unit there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    pub node: NodeId,
    pub unit: VmUnit,
    /// The node's epoch when the instance was placed.
    pub epoch: NodeEpoch,
    pub request: Resources,
    /// The resources that it takes of the node: more than `request` until the node has confirmed that it runs this
    /// generation.
    pub reserved: Resources,
    pub constraints: Constraints,
    /// It is to stop; once that is confirmed the placement ends.
    pub stopping: bool,
    pub placed_at: Timestamp,
    pub phase: InstancePhase,
    pub phase_since: Timestamp,
    pub restarts: u32,
    pub message: String,
    /// The level by whose rule `request` follows from the declaration. The rule of a later one neither moves nor stops
    /// the instance.
    #[serde(default, with = "format::since_2")]
    pub sized: Level,
    /// The runs that have ended one after the other, each soon after its start.
    #[serde(default, with = "format::since_4")]
    pub ends: u32,
    /// Its guest is to take its new system while it runs, where only that has changed.
    #[serde(default, with = "format::since_5")]
    pub in_place: bool,
}

impl Placement {
    /// Whether the placement is what `spec` asks for now. Its addresses stay as long as it does.
    pub fn is_as_declared(&self, id: &InstanceId, spec: &VmSpec) -> bool {
        let unit = spec.unit(id, self.unit.generation, self.unit.failover, self.sized);
        unit.is_none_or(|unit| VmUnit { addresses: self.unit.addresses.clone(), ..unit } == self.unit)
            && spec.request(self.sized) == self.request
            && spec.constraints() == self.constraints
    }

    /// Whether the instance has ended, and its policy doesn't start it again.
    pub fn is_over(&self) -> bool {
        matches!(&self.phase, InstancePhase::Ended(exit) if !self.unit.restart.restarts_after(exit))
    }
}
