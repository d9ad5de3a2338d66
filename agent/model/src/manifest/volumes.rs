//! How a VM's volumes are replicated and moved.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{Violation, VmSpec};
use crate::replication::CopyMode;
use crate::types::Hypervisor;

const DEFAULT_STANDBY_TIMEOUT_SECONDS: u16 = 300;

/// The `volumes` field of a VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct VolumePolicy {
    /// The number of copies, including the primary's.
    pub replicas: u8,
    pub sync_every_write: bool,
    pub move_on_drain: bool,
    /// How long an unreachable standby is kept before it is replaced.
    pub standby_timeout_seconds: Option<NonZeroU16>,
}

impl Default for VolumePolicy {
    fn default() -> Self {
        Self { replicas: 1, sync_every_write: false, move_on_drain: false, standby_timeout_seconds: None }
    }
}

impl VolumePolicy {
    pub const fn is_replicated(self) -> bool {
        self.replicas > 1
    }

    /// Returns the mode of a standby's copy.
    pub const fn copy_mode(self) -> CopyMode {
        match (self.is_replicated(), self.sync_every_write) {
            (false, _) => CopyMode::Move,
            (true, false) => CopyMode::Replica,
            (true, true) => CopyMode::SyncedReplica,
        }
    }

    pub fn standby_timeout_ms(self) -> u64 {
        u64::from(self.standby_timeout_seconds.map_or(DEFAULT_STANDBY_TIMEOUT_SECONDS, NonZeroU16::get)) * 1000
    }

    /// Returns why `spec` cannot have this number of replicas.
    pub(super) fn violation(self, spec: &VmSpec) -> Option<Violation> {
        match self.replicas {
            2 if spec.hypervisor != Hypervisor::Qemu => Some(Violation::ReplicationNeedsQemu(spec.hypervisor)),
            2 if spec.disk_mib == 0 => Some(Violation::NothingToReplicate),
            2 if spec.host.is_some() => Some(Violation::PinnedReplication),
            1 | 2 => None,
            replicas => Some(Violation::VolumeReplicas(replicas)),
        }
    }
}
