//! Tracks each server's current incarnation. Like the real transport, it distinguishes two processes that run from
//! copies of one disk.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::RaftId;

use super::world::Time;

/// How the receiver handles a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Accepted,
    /// The sender may be a process that has exited.
    Dropped,
    /// The sender is still running alongside its successor, and is notified.
    Refused,
}

/// The incarnations that one process has seen since it started.
#[derive(Default)]
pub struct Incarnations(BTreeMap<RaftId, Incarnation>);

struct Incarnation {
    boot: u64,
    since: Time,
    superseded: BTreeSet<u64>,
}

impl Incarnations {
    /// Classifies a message. If it was sent after a newer incarnation appeared, its sender is still running.
    pub fn classify(&mut self, id: RaftId, boot: u64, sent: Time, now: Time) -> Verdict {
        let fresh = || Incarnation { boot, since: now, superseded: BTreeSet::new() };
        let incarnation = self.0.entry(id).or_insert_with(fresh);
        if incarnation.boot == boot {
            Verdict::Accepted
        } else if sent <= incarnation.since {
            Verdict::Dropped
        } else if incarnation.superseded.contains(&boot) {
            Verdict::Refused
        } else {
            incarnation.superseded.insert(incarnation.boot);
            incarnation.boot = boot;
            incarnation.since = now;
            Verdict::Accepted
        }
    }
}
