//! The standby's rules for its copy: who may write it, when it is sealed, and what a power loss leaves of it.

use serde::{Deserialize, Serialize};

use super::{CopyReport, CopyState, StandbyOrder};
use crate::types::{Attempt, Hash, NodeId, Timestamp};

/// What a standby knows about its copy. It syncs every change to disk before it acts on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopyRecord {
    /// The attempt that wrote or sealed the copy last.
    pub attempt: Attempt,
    pub content: CopyContent,
    /// The boot in which the kernel may hold acknowledged writes that the disk lacks.
    pub unsynced_in: Option<Hash>,
    /// When the last complete copy was current. While the content is partial, an undo log can restore that copy.
    pub complete_at: Option<Timestamp>,
    /// Replaces `complete_at` once that copy may have lost some of its last writes. Only an operator can choose it.
    #[serde(default)]
    pub unclean_at: Option<Timestamp>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum CopyContent {
    /// A mixture of old and new blocks.
    #[default]
    Partial,
    Complete,
    Sealed,
}

/// Why a standby refuses a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    /// This is temporary if one of the hosts has yet to see the latest entry.
    #[error("the standby expects another primary or attempt")]
    Unexpected,
    #[error("the standby has sealed its copy")]
    Sealed,
    #[error("the standby may have lost writes")]
    Lost,
}

/// A standby's next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StandbyStep {
    /// End the connection, restore the last complete copy if the content is partial, sync, and call
    /// [`CopyRecord::seal`].
    Seal,
    /// End the connection, and call [`CopyRecord::reopen`].
    Reopen,
    Report(CopyReport),
}

impl CopyRecord {
    /// Returns whether unsynced writes may have been lost with a boot before `boot`.
    pub fn has_lost_writes(&self, boot: Hash) -> bool {
        self.unsynced_in.is_some_and(|written_in| written_in != boot)
    }

    /// Records that an unknown subset of the unsynced writes is missing. The last write on disk is of `written_at`.
    pub fn lose_writes(&mut self, written_at: Timestamp) {
        if self.content != CopyContent::Partial
            && let Some(complete_at) = self.complete_at.take()
        {
            // The date must change, because an operator may just have accepted the complete copy by its date.
            self.unclean_at = Some(written_at.max(Timestamp(complete_at.0.saturating_add(1))));
        }
        self.content = CopyContent::Partial;
        self.unsynced_in = None;
    }

    /// Returns the date of the copy that an operator can accept, and that a resync preserves until it ends.
    pub fn held_at(&self) -> Option<Timestamp> {
        self.complete_at.or(self.unclean_at)
    }

    /// Checks a connection from the node `from`. A primary `resumes` while it holds a guarantee, and otherwise resyncs.
    ///
    /// # Errors
    /// See [`Denial`].
    pub fn admit(&self, order: &StandbyOrder, from: NodeId, attempt: Attempt, resumes: bool) -> Result<(), Denial> {
        if (from, attempt) != (order.primary, order.attempt) {
            return Err(Denial::Unexpected);
        }
        let is_own = self.attempt == attempt;
        match order.copy {
            CopyState::Sealed | CopyState::Restoring => Err(Denial::Sealed),
            _ if is_own && self.content == CopyContent::Sealed => Err(Denial::Sealed),
            _ if resumes && !(is_own && self.content == CopyContent::Complete) => Err(Denial::Lost),
            // A request that was delayed in the network must not reopen a copy that has become current.
            CopyState::InSync if !resumes => Err(Denial::Unexpected),
            _ => Ok(()),
        }
    }

    /// Begins a resync. Whatever complete copy there was has been synced.
    pub fn begin(&mut self, attempt: Attempt, boot: Hash) {
        self.attempt = attempt;
        self.content = CopyContent::Partial;
        self.unsynced_in = Some(boot);
    }

    /// Ends a resync after a sync, or resumes. `unsynced_in` is this boot, unless every write will be synced.
    pub fn complete(&mut self, unsynced_in: Option<Hash>, now: Timestamp) {
        self.content = CopyContent::Complete;
        self.unsynced_in = unsynced_in;
        self.complete_at = Some(now);
        self.unclean_at = None;
    }

    /// Records that the connection, last used at `at`, has ended and the files are synced.
    pub fn close(&mut self, at: Timestamp) {
        self.unsynced_in = None;
        if self.content == CopyContent::Complete {
            self.complete_at = Some(at);
        }
    }

    pub fn seal(&mut self, attempt: Attempt) {
        self.attempt = attempt;
        self.content = CopyContent::Sealed;
        self.unsynced_in = None;
    }

    /// Makes a complete or sealed copy that of the `attempt` that continues it.
    pub fn reopen(&mut self, attempt: Attempt) {
        self.attempt = attempt;
        self.content = CopyContent::Complete;
    }

    /// Returns whether the copy of `attempt` may be sealed for a live migration, whose source is on hold.
    pub fn may_seal(&self, order: &StandbyOrder, attempt: Attempt) -> bool {
        (self.attempt, order.attempt, self.content) == (attempt, attempt, CopyContent::Complete)
    }

    /// Returns whether this is the sealed copy of `attempt`.
    pub fn is_sealed(&self, attempt: Attempt) -> bool {
        (self.attempt, self.content) == (attempt, CopyContent::Sealed)
    }

    /// Returns the next step under `order`, if there is one.
    pub fn step(&self, order: &StandbyOrder) -> Option<StandbyStep> {
        let report = |report| Some(StandbyStep::Report(report));
        let is_complete = (self.attempt, self.content) == (order.attempt, CopyContent::Complete);
        match order.copy {
            CopyState::OutOfSync | CopyState::Precopied if self.held_at() == order.complete_at => None,
            CopyState::OutOfSync | CopyState::Precopied => report(CopyReport::Holds(self.held_at())),
            CopyState::Sealed if self.is_sealed(order.attempt) => None,
            _ if self.is_sealed(order.attempt) => report(CopyReport::Sealed),
            CopyState::InSync if is_complete => order.is_stopped.then_some(StandbyStep::Seal),
            CopyState::InSync if order.continues == Some(self.attempt) && self.content != CopyContent::Partial => {
                Some(StandbyStep::Reopen)
            }
            CopyState::Restoring if self.held_at() == order.complete_at => Some(StandbyStep::Seal),
            _ => report(CopyReport::Invalidate),
        }
    }
}
