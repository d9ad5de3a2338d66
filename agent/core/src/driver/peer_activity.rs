//! The servers that answer a leader.
//!
//! Raft forgets them at each check of its quorum, and knows of none until the next answers. Whoever looks at that moment
//! would take a healthy group for a silent one, and at every look if it looks as regularly as raft checks.

use std::collections::BTreeMap;

use super::{Driver, Role};

/// The ticks that have passed, and the one at which each server was heard last while this one led.
#[derive(Default)]
pub(super) struct Heard {
    ticks: u64,
    last: BTreeMap<u64, u64>,
}

impl Heard {
    pub fn tick(&mut self) {
        self.ticks += 1;
    }
}

impl Driver {
    /// Notes that a message of this server was taken.
    pub(super) fn hear(&mut self, id: u64) {
        if self.soft().role == Role::Leader && self.raw.raft.prs().get(id).is_some_and(|peer| peer.recent_active) {
            self.heard.last.insert(id, self.heard.ticks);
        }
    }

    /// Whether a server was heard within the last election timeout.
    pub(super) fn hears(&self, id: u64) -> bool {
        let timeout = u64::from(self.settings.election_ticks);
        self.heard.last.get(&id).is_some_and(|heard| self.heard.ticks - heard <= timeout)
    }
}
