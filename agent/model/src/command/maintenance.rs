//! The arguments of drains and of a cluster shutdown.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::types::{InstanceId, VmName};

/// The VMs that a drain may leave down.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Downtime {
    #[default]
    None,
    Vms(BTreeSet<VmName>),
    /// The host is shutting down, so its instances stop in any case.
    All,
}

impl Downtime {
    pub fn includes(&self, vm: &VmName) -> bool {
        match self {
            Self::None => false,
            Self::Vms(vms) => vms.contains(vm),
            Self::All => true,
        }
    }
}

/// The leader's decision about a shutdown. Append new variants at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ShutdownStep {
    Stop(Vec<InstanceId>),
    PowerOff,
    /// Lets the instances start.
    Finish,
}
