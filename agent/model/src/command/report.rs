//! A node's reports on its units and volumes.

use serde::{Deserialize, Serialize};

use crate::format;
use crate::migration::Mobility;
use crate::replication::Fate;
use crate::types::{Exit, Generation, InstanceId, Level, TaskId, Timestamp};

/// The feature level from which the default check has a [`CheckFinding`], and can be advisory.
pub const CHECK_FINDINGS_SINCE: Level = Level(12);

/// A directory on a node that contains volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeDirectory {
    /// The instance's name, or a longer name if the volumes were set aside.
    pub name: String,
    /// The generation that created the volumes; 0 for volumes that predate this record.
    pub since: Generation,
    /// The node's clock when it found the volumes without a record. Shows which of two copies is newer.
    pub written: Timestamp,
    /// An operator has abandoned the volumes, so the node sets them aside. Set by the cluster, not by the node.
    pub abandoned: bool,
    /// The node's clock at the last backup; 0 before the first one.
    #[serde(default, with = "format::since_5")]
    pub backed_up: Timestamp,
    /// The deadline for the next backup; 0 if there is none.
    #[serde(default, with = "format::since_5")]
    pub backup_due: Timestamp,
    /// The size to which the images can fill up, or the allocated size if they were set aside.
    #[serde(default, with = "format::since_7")]
    pub size_mib: u64,
    /// Set by the cluster, not by the node.
    #[serde(default, with = "format::since_7")]
    pub fate: Fate,
}

impl VolumeDirectory {
    /// Returns the instance whose volumes these were, if they have been set aside.
    pub fn set_aside_from(&self) -> Option<InstanceId> {
        self.name.split_once('.')?.0.parse().ok()
    }
}

/// The state of an instance, as reported by the node on which it was placed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VmReport {
    pub instance: InstanceId,
    pub generation: Generation,
    pub phase: InstancePhase,
    pub restarts: u32,
    /// A one-line error message; empty if there is no error.
    pub message: String,
    /// The number of consecutive runs that exited soon after starting.
    #[serde(default, with = "format::since_4")]
    pub ends: u32,
    /// How the last run exited, if one has.
    #[serde(default, with = "format::since_7")]
    pub last_exit: Option<Exit>,
    /// Whether the runner can migrate, if it runs QEMU.
    #[serde(default, with = "format::since_7")]
    pub mobility: Option<Mobility>,
    /// Boxed, because every placement has this field too, and few have a finding.
    #[serde(default, with = "format::since_12")]
    pub finding: Option<Box<CheckFinding>>,
}

/// What the phase of an instance does not say about a guest that fails the default check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CheckFinding {
    /// The guest counts as running, because the check is advisory. The text says why the check fails.
    Ignored(String),
    /// The guest is not ready, but it has booted, and its service answers.
    StillServes,
}

impl CheckFinding {
    /// Returns why an advisory check fails.
    pub fn ignored_failure(&self) -> Option<&str> {
        match self {
            Self::Ignored(why) => Some(why),
            Self::StillServes => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstancePhase {
    Starting,
    Running,
    /// The instance exited, and its restart policy does not restart it.
    Ended(Exit),
    /// The instance was stopped on request. None of its processes remain, so it may be placed elsewhere.
    Stopped,
    /// The instance runs, but its guest no longer passes its check.
    Unready,
    /// The guest is paused: by a user, unless the message gives another reason.
    Paused,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskReport {
    pub task: TaskId,
    pub phase: TaskPhase,
    /// A one-line error message; empty if there is no error.
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskPhase {
    Running,
    Ended(Exit),
}
