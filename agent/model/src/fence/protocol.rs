//! The requests to the fence and its replies. A fence outlives upgrades of its clients, so existing variants never change
//! and new ones are appended.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::Suspension;
use crate::types::{BootTime, Generation, InstanceId, LeaseTerms, Level, NodeEpoch, Nonce};

/// A request to the fence. Only root can open the fence's socket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceRequest {
    Status,
    /// The cluster has raised the node's epoch for this nonce.
    Arm {
        nonce: Nonce,
        epoch: NodeEpoch,
        terms: LeaseTerms,
    },
    /// The leader has granted the renewal that was sent at `sent`.
    Renewed {
        epoch: NodeEpoch,
        sent: BootTime,
    },
    /// The instance is placed on this node.
    Allow {
        epoch: NodeEpoch,
        instance: InstanceId,
        generation: Generation,
    },
    /// Requests permission to start. The launcher sends this from inside the instance's unit, before it runs the VM.
    Start {
        instance: InstanceId,
        generation: Generation,
    },
    /// Permanently stops this generation. The reply says whether any process of the instance remains. Once none does,
    /// the stop may be reported to the cluster.
    Stop {
        instance: InstanceId,
        generation: Generation,
    },
    /// Stops all instances, closes the watchdog device and exits.
    End,
    /// Requests the newest feature level that this fence supports. A level 1 fence does not know this request.
    Level,
    /// Asks whether this fence resets the host if writes to shared storage outlast its lease. A fence below level 7
    /// does not know this request.
    CanReset,
    /// Sets how long instances may stay suspended in this epoch. Until then, or with zero, the lease's expiry kills them.
    /// A fence below level 8 knows neither this request nor the following.
    LimitSuspension {
        epoch: NodeEpoch,
        seconds: u32,
    },
    /// The leader has denied a renewal, so the suspended instances of this epoch can never resume.
    Denied {
        epoch: NodeEpoch,
    },
    /// Requests the current or last suspension.
    LastSuspension,
}

/// The fence's reply to a [`FenceRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceReply {
    Done,
    Status(FenceStatus),
    Refused(FenceRefusal),
    Level(Level),
    LastSuspension(Option<Suspension>),
}

/// Why a fence refuses a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum FenceRefusal {
    #[error("this host's fence is not armed: the host has no lease; run `blixard status` for the cause")]
    NotArmed,
    #[error("the nonce is stale: arm this host's fence with the nonce from its current status")]
    Nonce,
    #[error("this host's fence is armed with epoch {armed}, not {requested}")]
    Epoch {
        armed: NodeEpoch,
        // The running fence may be older than the agent, so the JSON name is fixed.
        #[serde(rename = "asked")]
        requested: NodeEpoch,
    },
    #[error("the renewal arrived too late: the lease has already expired")]
    Late,
    #[error("the renewal's timestamp is in the future: it was sent during another boot")]
    Future,
    #[error("the host's lease expires within a second: the instance starts when the lease is renewed")]
    Ending,
    #[error("generation {requested} is not placed on this host{}", now_allowed(*allowed))]
    NotAllowed {
        #[serde(rename = "asked")]
        requested: Generation,
        allowed: Option<Generation>,
    },
    #[error("generation {stopped} was stopped permanently: the instance may be running on another host")]
    IsStopped { stopped: Generation },
    #[error("an instance can be started only by its unit; run `systemctl start blixard-auto@NAME`")]
    Outside,
    #[error("processes of the instance are still running")]
    Runs,
    #[error(
        "this host's fence has reached its limit of tracked instances; drain the host and restart \
         blixard-fence.service"
    )]
    Full,
    #[error("this host's fence is older than the agent and does not support the request; drain and reboot the host")]
    Unknown,
    #[error(transparent)]
    Unable(#[from] Unable),
    #[error("this host's fence has no watchdog device that keeps running if the fence crashes")]
    NoWatchdog,
}

fn now_allowed(allowed: Option<Generation>) -> String {
    allowed.map_or_else(String::new, |generation| format!(" (the placed generation is {generation})"))
}

/// Why a fence cannot be armed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Unable {
    #[error(
        "this host is a virtual machine ({hypervisor}), and its clock may not advance while it is paused; set \
         fence.allow_virtual_hosts if it is never paused"
    )]
    Virtual { hypervisor: String },
    #[error("cannot use the watchdog device {device}: {reason}; set fence.watchdog to another device or to \"none\"")]
    Watchdog { device: String, reason: String },
    #[error("cannot kill processes by cgroup: {reason}; cgroup v2 and Linux 5.14 or newer are required")]
    ControlGroups { reason: String },
}

/// The state that a fence reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FenceStatus {
    pub stage: FenceStage,
    /// The only generation of each instance that may start.
    pub allowed: BTreeMap<InstanceId, Generation>,
}

/// The stage of the fence's state machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceStage {
    /// The fence is killing the processes in its slice.
    Clearing,
    /// Nothing runs, and the fence cannot be armed.
    Unable(Unable),
    /// Nothing runs, and nothing starts until the fence is armed for this nonce.
    Idle { nonce: Nonce },
    /// Instances may run until `deadline`, which the first renewal sets. If that does not arrive within one lease
    /// duration, the fence returns to `Clearing`.
    Armed { epoch: NodeEpoch, terms: LeaseTerms, deadline: Option<BootTime> },
    /// The lease has expired. The instances resume if it is renewed before `until`, and are killed otherwise.
    Suspended { epoch: NodeEpoch, terms: LeaseTerms, until: BootTime },
}

impl fmt::Display for FenceStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clearing => f.write_str("killing remaining processes"),
            Self::Unable(unable) => write!(f, "cannot be armed: {unable}"),
            Self::Idle { .. } => f.write_str("not armed"),
            Self::Armed { epoch, terms, .. } => write!(f, "armed with epoch {epoch} ({terms})"),
            Self::Suspended { epoch, .. } => {
                write!(f, "suspending all VMs until the lease of epoch {epoch} is renewed")
            }
        }
    }
}
