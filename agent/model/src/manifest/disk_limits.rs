//! Limits on the disk IO of a VM.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// Each limit applies to the reads and writes on all writable disks of one instance together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskLimits {
    /// In MiB per second.
    #[serde(rename = "bandwidthMiB")]
    pub bandwidth_mib: Option<NonZeroU32>,
    /// In operations per second.
    pub iops: Option<NonZeroU32>,
}

impl DiskLimits {
    pub fn is_unlimited(self) -> bool {
        self == Self::default()
    }
}
