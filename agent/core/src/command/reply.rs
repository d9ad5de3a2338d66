//! The results of `apply`.

use serde::{Deserialize, Serialize};

use crate::types::{Hash, NodeId, RaftId, TaskId, Timestamp};

/// The result of applying a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Admitted {
        node: NodeId,
        /// The Raft ID, if the node becomes a server immediately.
        raft: Option<RaftId>,
    },
    /// The result of submitting the manifest with this hash.
    Manifest {
        result: ManifestReply,
        hash: Hash,
    },
    Task(TaskId),
    /// Nothing was changed. The text gives the reason and a remedy.
    Refused(String),
    /// The request arrived too late: the state no longer records whether it was already applied.
    Expired,
    Token {
        expires: Timestamp,
    },
}

/// The reply to a command, with the index of its log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommandResponse {
    pub index: u64,
    pub reply: Reply,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ManifestReply {
    /// The manifest is already current.
    Equal,
    /// The manifest is current as of this entry.
    Applied,
    /// The manifest was current earlier and has been superseded. It is pending until an operator accepts it.
    Held,
}
