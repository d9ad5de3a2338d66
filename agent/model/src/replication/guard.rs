//! The primary's rule for when its volumes may differ from the standby's copy.

use serde::{Deserialize, Serialize};

use super::{CopyReport, CopyState, PrimaryOrder};
use crate::types::Attempt;

/// The primary's guarantee that an attempt is in sync.
///
/// A report may be committed at any time after it was sent. So a guarantee binds the primary from before its report until
/// it has seen the attempt end. The primary stores the guard until its host reboots, before it acts on any change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Guard {
    /// No guarantee: the primary may acknowledge writes alone, and run a guest without a mirror.
    Free,
    /// The host has no record, so it may have guaranteed this attempt before it booted.
    Inherited(Attempt),
    /// The copies were equal. The primary has yet to check that no hypervisor has started or exited since.
    Prepared(Attempt),
    Held(Attempt),
    /// The primary needs to diverge, and waits for the attempt to end.
    Broken(Attempt),
}

impl Guard {
    /// Returns the guard of a process that starts with the `stored` guard, and has this order.
    pub fn recover(stored: Option<Self>, order: &PrimaryOrder) -> Self {
        let mut guard = match stored {
            None => Self::Inherited(order.attempt),
            Some(Self::Prepared(guaranteed)) => Self::Broken(guaranteed),
            Some(guard) => guard,
        };
        guard.observe(order);
        guard
    }

    fn guaranteed(self) -> Option<Attempt> {
        match self {
            Self::Free => None,
            Self::Inherited(attempt) | Self::Prepared(attempt) | Self::Held(attempt) | Self::Broken(attempt) => {
                Some(attempt)
            }
        }
    }

    /// Records the committed attempt. The caller's view must never go back, also across reboots.
    pub fn observe(&mut self, order: &PrimaryOrder) {
        *self = match *self {
            _ if self.guaranteed() == Some(order.attempt) => return,
            _ if self.guaranteed() != order.continues => Self::Free,
            Self::Free => Self::Free,
            Self::Inherited(_) => Self::Inherited(order.attempt),
            Self::Held(_) => Self::Held(order.attempt),
            Self::Prepared(_) | Self::Broken(_) => Self::Broken(order.attempt),
        };
    }

    /// Returns whether the volumes may change without the copy.
    pub fn may_diverge(self) -> bool {
        self == Self::Free
    }

    /// Returns whether a guest that has started paused may execute. It `is_mirrored` if its volumes are known to equal
    /// the copy, and all its writes will pass the relay.
    pub fn may_resume(self, is_mirrored: bool) -> bool {
        self == Self::Free || (is_mirrored && matches!(self, Self::Held(_)))
    }

    /// Begins a guarantee, once the standby has confirmed a complete copy on a connection that carries every write.
    pub fn prepare(&mut self, attempt: Attempt) {
        if *self == Self::Free {
            *self = Self::Prepared(attempt);
        }
    }

    /// Completes a guarantee, after it was stored and the primary has found the same hypervisor, or still none.
    pub fn hold(&mut self) {
        if let Self::Prepared(attempt) = *self {
            *self = Self::Held(attempt);
        }
    }

    /// Requests the end of the guaranteed attempt.
    pub fn invalidate(&mut self) {
        *self = self.guaranteed().map_or(Self::Free, Self::Broken);
    }

    /// Returns what to report while the cluster records the copy as `copy`.
    pub fn report(self, copy: CopyState) -> Option<(Attempt, CopyReport)> {
        let is_behind = copy.is_behind();
        match self {
            Self::Held(attempt) if is_behind => Some((attempt, CopyReport::InSync)),
            Self::Inherited(attempt) if is_behind => Some((attempt, CopyReport::Invalidate)),
            Self::Broken(attempt) => Some((attempt, CopyReport::Invalidate)),
            _ => None,
        }
    }
}
