//! The record of a suspension, and whether a host suspends its instances at all.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{BootTime, InstanceId, NodeEpoch};

/// What a host does with its automatic instances when its lease expires. Append new variants at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum SuspensionPolicy {
    /// It kills them, as configured.
    #[default]
    Disabled,
    /// It kills them, because its kernel cannot freeze a process that uses KVM.
    OldKernel,
    /// It kills them, because its relay would take a suspended hypervisor for one that has exited.
    OldRelay,
    UpTo {
        seconds: u32,
    },
}

impl SuspensionPolicy {
    #[must_use]
    pub const fn limit_seconds(self) -> u32 {
        if let Self::UpTo { seconds } = self { seconds } else { 0 }
    }
}

/// Identifies a suspension among those of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SuspensionId {
    pub epoch: NodeEpoch,
    /// When the lease expired, on the host's clock.
    pub since: BootTime,
}

/// One suspension of a host's automatic instances, as its fence has observed it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Suspension {
    pub id: SuspensionId,
    pub instances: SuspendedInstances,
    /// When it ended or, while it lasts, when it times out.
    pub until: BootTime,
    /// `None` while it lasts.
    pub outcome: Option<SuspensionOutcome>,
}

impl Suspension {
    #[must_use]
    pub const fn duration(&self) -> Duration {
        self.id.since.until(self.until)
    }
}

/// The instances that were running when a suspension began.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SuspendedInstances {
    pub frozen: BTreeSet<InstanceId>,
    /// The instances that were killed, because they did not freeze in time.
    pub killed: BTreeSet<InstanceId>,
}

impl SuspendedInstances {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frozen.is_empty() && self.killed.is_empty()
    }
}

/// How a suspension ended. Append new variants at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SuspensionOutcome {
    Resumed,
    TimedOut,
    EpochEnded,
    UnsyncedWrites,
    FenceStopped,
}

impl fmt::Display for SuspensionOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Resumed => "resumed",
            Self::TimedOut => "killed, because the suspension reached its limit",
            Self::EpochEnded => "killed, because the cluster had fenced the host",
            Self::UnsyncedWrites => "killed, because a VM on the host uses shared storage",
            Self::FenceStopped => "killed, because the fence was stopped",
        })
    }
}
