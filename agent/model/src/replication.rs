//! The protocol that copies an instance's volumes from their *primary* host to a *standby* host.
//!
//! The same protocol keeps a replica and performs a move. Its invariants are:
//!
//! 1. While the cluster records a copy as in sync, the copy has every write that the guest was told is on disk.
//! 2. An instance starts on its standby only from a sealed copy, which is on disk and accepts no more writes.
//! 3. The previous primary's volumes are removed only after the new primary has installed the copy.
//!
//! ```text
//!                       primary: InSync             the instance has stopped,           Place or
//!        ┌──▶ OutOfSync ───────────────▶ InSync ──── standby: Sealed ────────▶ Sealed ── Promote ──▶ the roles swap
//!        │        │  ╰─ AcceptCopy ─▶ Restoring ──── standby: Sealed ────────────╯│
//!        ╰────────┴─────────────── either host: Invalidate (a new attempt) ───────╯
//! ```
//!
//! Every report names an [`Attempt`], and `apply` ignores those of any other. An attempt becomes in sync at most once, so
//! a delayed report cannot revive a copy. The rules of the two hosts are in [`Guard`] and [`CopyRecord`]; those of the
//! cluster are in `state::storage::standby`.
//!
//! From [`CONTINUITY_SINCE`] on, maintenance leaves no gap in the protection:
//!
//! 4. An attempt may begin in sync, if it [continues](Standby::continues) one that was. That reopens a sealed copy for a
//!    restart, or swaps the roles at a planned handover. The primary's guarantee carries over, and a standby that cannot
//!    vouch for its files ends the attempt.
//! 5. During a guarantee, a guest executes only if its writes are mirrored and its volumes equal the copy.
//! 6. A standby that is replaced while it is in sync stays so, as the *previous standby*, until its successor is in sync.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{Attempt, Level, NodeId, Resources, Timestamp};

mod guard;
mod order;
mod record;

pub use guard::Guard;
pub use order::{PrimaryOrder, ReplicationOrder, ReplicationOrders, StandbyOrder};
pub use record::{CopyContent, CopyRecord, Denial, StandbyStep};

/// The feature level from which volumes can be copied.
pub const SINCE: Level = Level(7);
/// The feature level from which a copy stays in sync through restarts, planned handovers and its replacement.
pub const CONTINUITY_SINCE: Level = Level(8);

/// The host that has, or is receiving, a second copy of an instance's volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Standby {
    pub node: NodeId,
    pub mode: CopyMode,
    /// The resources reserved on the node, so that the instance can start there.
    pub reserved: Resources,
    pub attempt: Attempt,
    pub copy: CopyState,
    /// The standby's clock when its last complete copy was current. Meaningful while the copy is out of sync.
    pub complete_at: Option<Timestamp>,
    /// Why the instance should move to the standby, if it should.
    pub handover: Option<VolumeHandover>,
    /// Since when the primary has been unable to bring the copy in sync, because of the standby or the network.
    pub faulty_since: Option<Timestamp>,
    /// The attempt from which this one has begun in sync, without a resync.
    #[serde(default, with = "format::since_8")]
    pub continues: Option<Attempt>,
}

impl Standby {
    /// Returns whether the instance must not start on its primary. While most of a copy may remain, it still does.
    pub fn is_switching(&self) -> bool {
        self.handover.is_some() && self.copy != CopyState::OutOfSync
    }

    /// Returns this current copy in the attempt `next`, in which it takes writes again.
    #[must_use]
    pub fn reopened(self, next: Attempt) -> Self {
        Self { attempt: next, copy: CopyState::InSync, continues: Some(self.attempt), ..self }
    }

    /// Returns whether a failure ends the move. A drain would only start it again, so it waits while the instance runs.
    pub fn may_fail(&self, is_placed: bool) -> bool {
        match self.handover {
            Some(VolumeHandover::Move { .. }) => true,
            Some(VolumeHandover::Drain) => !is_placed,
            Some(VolumeHandover::OlderCopy) | None => false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyMode {
    /// The copy exists only for a move.
    Move,
    /// The standby acknowledges a write once its kernel has it.
    Replica,
    /// The standby acknowledges a write once its disk has it.
    SyncedReplica,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyState {
    OutOfSync,
    /// Out of sync after one complete pass. The hypervisor cannot mirror writes, so the rest requires a stop.
    Precopied,
    InSync,
    /// In sync, on disk and closed.
    Sealed,
    /// An operator has accepted the last complete copy, which the standby is restoring.
    Restoring,
}

impl CopyState {
    /// Returns whether the copy awaits a resync.
    pub const fn is_behind(self) -> bool {
        matches!(self, Self::OutOfSync | Self::Precopied)
    }

    /// Returns whether the instance could start from the copy without losing a write.
    pub const fn is_current(self) -> bool {
        matches!(self, Self::InSync | Self::Sealed)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeHandover {
    /// A user requested the move. With `force`, the stop ignores the disruption budget.
    Move { force: bool, bandwidth_mib: Option<NonZeroU32> },
    /// The primary is being drained.
    Drain,
    /// An operator has accepted an older copy. The primary's volumes are set aside.
    OlderCopy,
}

/// A host's report on one attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyReport {
    /// From the primary: the copies are equal, and it acknowledges no write alone until the attempt ends.
    InSync,
    /// From the primary: see [`CopyState::Precopied`].
    Precopied,
    /// From either host: ends the attempt.
    Invalidate,
    /// From the primary: the move cannot succeed, for this reason.
    Failed(String),
    /// From the standby: see [`CopyState::Sealed`].
    Sealed,
    /// From the standby: see [`CopyRecord::held_at`].
    Holds(Option<Timestamp>),
    /// From the new primary: the sealed copy has become its volumes.
    Installed,
    /// From the primary: see [`Standby::faulty_since`].
    Faulty(bool),
    /// From the primary: the instance has started again, so its sealed copy must continue in a new attempt.
    Reopen,
}

/// The leader's decision about an instance's standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StandbyDecision {
    /// Makes this node the standby, in place of any other. Without replication, this starts the move for a drain.
    Assign(NodeId),
    /// Adapts the standby's mode and reservation to the declaration.
    Update,
    /// Ends a move or a replacement, and drops the standby unless the VM is replicated and has no previous one.
    Release,
    /// Makes the standby of an unplaced instance its primary, if this attempt is sealed.
    Promote(Attempt),
}

/// What becomes of a volume directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Fate {
    #[default]
    Kept,
    /// The instance has moved to a copy. The directory may become the next standby's copy.
    Superseded,
    /// Superseded, and the instance has all the copies that it should have elsewhere.
    Removable,
}
