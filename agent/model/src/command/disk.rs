//! What a host reports about a disk that does not complete its writes.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Generation, InstanceId, Level, NodeEpoch};

/// The feature level from which hosts send a [`DiskReport`].
pub const DISK_REPORTS_SINCE: Level = Level(12);
/// A disk hangs once a write has taken this long.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a host tests an idle disk with one small write.
pub const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(45);

/// The condition of the disks with a host's Raft log and with its VMs' directories.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DiskReport {
    Working,
    /// A write has been pending for seconds. The host gets no new instances or tasks.
    Stalled,
    /// A write has been pending for so long that the instances which wait for it should start elsewhere.
    Hanging {
        /// The instances whose hypervisors the host has launched. They stay.
        launched: BTreeSet<InstanceId>,
    },
}

/// A stopping placement that its host can end without a disk, if it has not launched the hypervisor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecalledStart {
    pub instance: InstanceId,
    pub generation: Generation,
    /// The node epoch in which the stop must be confirmed. `None` for manual failover.
    pub epoch: Option<NodeEpoch>,
}
