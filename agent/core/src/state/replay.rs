//! What `apply` needs only for the feature levels of earlier releases. A feature changes nothing in this folder.
//!
//! A server replays its log after a crash, and a new server may apply the log from the first entry, long after the
//! cluster's level has risen. Each entry must then yield the rows that it yielded in its release.
//!
//! **Never reword a sentence here.** Released servers store exactly these bytes, and a server that stores others diverges
//! and stops. `core/tests/texts` pins every sentence.

use blixard_model::command::Reply;
use blixard_model::format::MinLevel as _;
use blixard_model::refusal::Refusal;

use super::State;

pub(super) mod levels;
mod manifests;
mod refusals;
mod tasks;

pub(super) use tasks::STOP_TIMEOUT_MS;

/// A value that `apply` stores as a sentence at feature levels 1 to 6.
pub(super) trait LegacyText {
    fn legacy_text(&self) -> String;
}

impl State {
    /// Returns the reply that `apply` stores for `refusal` at the cluster's level.
    pub(super) fn stored_refusal(&self, refusal: Refusal) -> Reply {
        if self.level() < Some(refusal.since()) {
            Reply::Refused(refusal.legacy_text())
        } else {
            refusal.into_stored_reply()
        }
    }
}
