//! The decisions of the scheduler about placement rules and policies.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::{Generation, InstanceId, Level, NodeId, VmName};

/// The feature level that introduced placement rules.
pub const RULES_SINCE: Level = Level(7);

/// A decision about one instance. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SchedulingDecision {
    /// Moves this generation to a node, with any volumes.
    Relocate { generation: Generation, to: NodeId, reason: RelocationReason, is_live: bool },
    /// Stops this generation to make room for an instance with a higher priority.
    Preempt { generation: Generation, by: InstanceId },
    /// Lets this generation start. `unready` is a VM of its `after` list that was not ready in time.
    AllowStart { generation: Generation, unready: Option<VmName> },
    /// Records that the instance is not placed because the loss of this node would then leave other instances down.
    Defer(NodeId),
}

/// Why the scheduler moves a running instance. Append new variants at the end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum RelocationReason {
    /// Its host violates a required rule.
    Rule,
    Spread,
    Preference,
    /// Its host's CPUs are busy.
    Load,
    /// Much more is reserved on its host than on another.
    Balance,
}

impl fmt::Display for RelocationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rule => "satisfies a required placement rule",
            Self::Spread => "spreads the replicas",
            Self::Preference => "satisfies a placement preference",
            Self::Load => "relieves a host with busy CPUs",
            Self::Balance => "balances the reserved resources",
        })
    }
}
