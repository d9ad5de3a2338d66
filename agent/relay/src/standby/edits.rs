//! Notices that someone else has written to a complete copy, so that it is neither promoted nor trusted.
//!
//! An edit shows only during a pause in the relay's own writes. Comparisons find the others.

use std::time::{Duration, Instant};

use blixard_model::replication::{CopyContent, CopyRecord};
use blixard_model::types::Timestamp;

use super::Copy;

/// The time that an edit gets to finish before its copy is set aside, unless the copy is needed earlier.
const SETTLE_TIME: Duration = Duration::from_secs(20);

pub struct Edits {
    /// The time of the last change that is the relay's own.
    own: Option<Timestamp>,
    /// When the images were found to have a later time.
    found: Option<Instant>,
    /// The copy's record at the last call of [`Self::accept`].
    record: Option<CopyRecord>,
}

impl Edits {
    pub fn new(copy: &Copy) -> Self {
        Self { own: copy.stored().modified_at, found: None, record: None }
    }

    /// Looks for a change since the last call of [`Self::accept`].
    pub fn look(&mut self, copy: &Copy) {
        let is_edited = self.own.is_some_and(|own| own < copy.modified_at()) && is_watched(copy);
        self.found = is_edited.then(|| self.found.unwrap_or_else(Instant::now));
    }

    /// Takes the changes so far for the relay's own, unless an edit has been found before.
    pub fn accept(&mut self, copy: &Copy) {
        self.record = Some(copy.record());
        if self.found.is_none() || !is_watched(copy) {
            self.own = is_watched(copy).then(|| copy.modified_at());
            self.found = None;
        }
    }

    /// Returns whether the copy's record has changed since the last call of [`Self::accept`].
    pub fn is_of_another_record(&self, copy: &Copy) -> bool {
        self.record != Some(copy.record())
    }

    /// Returns what the record of a copy without a session must remember.
    pub fn own(&self) -> Option<Timestamp> {
        self.own
    }

    pub fn is_found(&self) -> bool {
        self.found.is_some()
    }

    pub fn has_settled(&self) -> bool {
        self.found.is_some_and(|at| at.elapsed() >= SETTLE_TIME)
    }
}

fn is_watched(copy: &Copy) -> bool {
    copy.record().content != CopyContent::Partial && !copy.is_empty()
}
