//! The results of `apply`.

use serde::{Deserialize, Serialize};

use super::RecalledStart;
use crate::format::{self, MinLevel};
use crate::refusal::{Refusal, RefusalReason};
use crate::types::{Hash, Level, NodeId, RaftId, TaskId, Timestamp};

/// The result of applying a command. Append new variants at the end: the position is part of the encoding.
///
/// A refusal has two forms. Use [`Reply::refusal`] instead of matching either.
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
    /// Nothing was changed, and only text gives the reason. `apply` stores this form below feature level 7.
    Refused(String),
    /// The request arrived too late: the state no longer records whether it was already applied.
    Expired,
    Token {
        expires: Timestamp,
    },
    /// Nothing was changed. `apply` stores this form from feature level 7 on.
    Refusal(#[serde(serialize_with = "format::serialize_with_min_level")] Box<Refusal>),
    /// The positions of the listed parts of a manifest that must be uploaded.
    MissingParts(Vec<usize>),
    /// The starts that a host with a hanging disk should give up. From feature level 12 on.
    Recalled(Vec<RecalledStart>),
}

impl Reply {
    /// Returns the reason if the command was refused.
    pub fn refusal(&self) -> Option<RefusalReason<'_>> {
        match self {
            Self::Refused(text) => Some(RefusalReason::Text(text)),
            Self::Refusal(refusal) => Some(RefusalReason::Typed(refusal)),
            _ => None,
        }
    }

    /// Returns whether an offer must be repeated once its manifest has been uploaded.
    pub const fn awaits_manifest_content(&self) -> bool {
        matches!(self, Self::Manifest { result: ManifestReply::Unknown | ManifestReply::Busy, .. })
    }

    /// Returns this reply in a form that an agent which supports only `level` can decode.
    #[must_use]
    pub fn readable_at(self, level: Level) -> Self {
        match self {
            Self::Refusal(refusal) if level < refusal.since() => Self::Refused(refusal.one_line()),
            reply => reply,
        }
    }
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
    /// The manifest was offered by its hash, and the state lacks its content. The caller must upload it.
    Unknown,
    /// Another upload is in progress. The caller must offer the hash again later.
    Busy,
}
