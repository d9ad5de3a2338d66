//! The order in which unplaced instances are placed.

use std::cmp::Reverse;

use blixard_model::manifest::{Strategy, VmSpec};
use blixard_model::types::{Level, Priority, Resources};

use crate::state::Instance;

/// The position of an instance in the queue. Earlier fields outweigh later ones, and the name breaks ties.
///
/// Within a priority, the instances with the fewest possible hosts come first, and then the largest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct QueueOrder {
    priority: Reverse<Priority>,
    /// Whether neither a pin nor volumes tie the instance to a host.
    is_free: bool,
    /// The number of labels, needs and anti-affinities.
    constraints: Reverse<usize>,
    memory_mib: Reverse<u64>,
    cpus: Reverse<u32>,
}

impl QueueOrder {
    pub fn of(instance: &Instance, spec: &VmSpec, strategy: Strategy) -> Self {
        // An instance that a user moved or restarted is scheduled first, so it keeps the capacity it just released.
        let priority = if instance.target_node().is_some() { Priority::MAX } else { spec.priority };
        let anti_affinities = spec.placement.as_ref().map_or(0, |rules| rules.anti_affinity.len());
        // Packing only large VMs onto a host exhausts its CPUs or its memory, and strands the other.
        let request = if strategy == Strategy::Pack { Resources::default() } else { spec.request(Level::NEWEST) };
        Self {
            priority: Reverse(priority),
            is_free: spec.host.is_none() && instance.volumes_on().is_none(),
            constraints: Reverse(spec.requires.len() + spec.needs.len() + anti_affinities),
            memory_mib: Reverse(request.memory_mib),
            cpus: Reverse(request.cpus),
        }
    }

    pub const fn priority(self) -> Priority {
        self.priority.0
    }
}
