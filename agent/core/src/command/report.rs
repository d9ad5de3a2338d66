//! The units of a node, as the node reports on them.

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{Exit, Generation, InstanceId, TaskId, Timestamp};

/// A directory of a node that has volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Directory {
    /// The name of the instance; a longer one where the volumes were set aside.
    pub name: String,
    /// The generation with which the volumes began; 0 for those that are older than such records.
    pub since: Generation,
    /// The node's clock when the volumes were found without a record, so that of two the later ones are known.
    pub written: Timestamp,
    /// A person has given the volumes up: the node sets them aside. The cluster knows this, and not the node.
    pub given_up: bool,
    /// The node's clock at the last backup; 0 before the first one.
    #[serde(default, with = "format::since_5")]
    pub backed_up: Timestamp,
    /// The time by which there has to be another one; 0 if none was promised.
    #[serde(default, with = "format::since_5")]
    pub backup_due: Timestamp,
}

/// The state of an instance, as reported by the node on which it was placed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VmReport {
    pub instance: InstanceId,
    pub generation: Generation,
    pub phase: InstancePhase,
    pub restarts: u32,
    /// One line about what went wrong; empty when nothing did.
    pub message: String,
    /// The runs that have ended one after the other, each soon after its start.
    #[serde(default, with = "format::since_4")]
    pub ends: u32,
    /// How the last run ended, if one did.
    #[serde(default, with = "format::since_7")]
    pub last_exit: Option<Exit>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstancePhase {
    Starting,
    Running,
    /// It ended, and its restart policy doesn't start it again.
    Ended(Exit),
    /// It was stopped as asked: nothing of it runs any more, so it may be placed elsewhere.
    Stopped,
    /// It runs, and its guest has ceased to answer.
    Unready,
    /// A person has halted it where it runs.
    Paused,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskReport {
    pub task: TaskId,
    pub phase: TaskPhase,
    /// One line about what went wrong; empty when nothing did.
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskPhase {
    Running,
    Ended(Exit),
}
