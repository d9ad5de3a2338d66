//! Which VMs get automatic snapshots, and how many of them are kept.

use serde::{Deserialize, Serialize};

use super::VmSpec;
use crate::types::{Hypervisor, Level};

/// The feature level from which hosts take restore points, and a VM can return to any recorded release.
pub const RESTORE_POINTS_SINCE: Level = Level(12);

/// The `restorePoints` field of a VM: the numbers of scheduled points to keep. With none, updates get no point either.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestorePoints {
    pub hourly: u8,
    pub daily: u8,
}

impl Default for RestorePoints {
    fn default() -> Self {
        Self { hourly: 24, daily: 7 }
    }
}

/// Whether and why a VM gets restore points.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestorePointPolicy {
    NoVolumes,
    Disabled,
    /// Nobody has asked for points, and each would pause the guest.
    NotQemu,
    /// The default numbers, as far as taking the points costs the guest little.
    Default,
    Declared(RestorePoints),
}

impl RestorePointPolicy {
    /// Returns the numbers of points to keep, if the VM gets any.
    pub fn kept(self) -> Option<RestorePoints> {
        match self {
            Self::NoVolumes | Self::Disabled | Self::NotQemu => None,
            Self::Default => Some(RestorePoints::default()),
            Self::Declared(kept) => Some(kept),
        }
    }
}

impl VmSpec {
    pub fn restore_point_policy(&self) -> RestorePointPolicy {
        match self.restore_points {
            _ if self.disk_mib == 0 => RestorePointPolicy::NoVolumes,
            Some(RestorePoints { hourly: 0, daily: 0 }) => RestorePointPolicy::Disabled,
            Some(kept) => RestorePointPolicy::Declared(kept),
            None if self.hypervisor == Hypervisor::Qemu => RestorePointPolicy::Default,
            None => RestorePointPolicy::NotQemu,
        }
    }
}
