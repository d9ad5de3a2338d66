//! Tracks each server's current incarnation. Like the real transport, it distinguishes two processes that run from
//! copies of one disk.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::types::RaftId;

use super::world::Time;

/// How the receiver handles a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Taken,
    /// The sender may be a process that has exited.
    Dropped,
    /// The sender is still running alongside its successor, and is notified.
    Refused,
}

/// The incarnations that one process has seen since it started.
#[derive(Default)]
pub struct Speakers(BTreeMap<RaftId, Speaker>);

struct Speaker {
    boot: u64,
    since: Time,
    superseded: BTreeSet<u64>,
}

impl Speakers {
    /// Classifies a message. If it was sent after a newer incarnation appeared, its sender is still running.
    pub fn judge(&mut self, id: RaftId, boot: u64, sent: Time, now: Time) -> Verdict {
        let fresh = || Speaker { boot, since: now, superseded: BTreeSet::new() };
        let speaker = self.0.entry(id).or_insert_with(fresh);
        if speaker.boot == boot {
            Verdict::Taken
        } else if sent <= speaker.since {
            Verdict::Dropped
        } else if speaker.superseded.contains(&boot) {
            Verdict::Refused
        } else {
            speaker.superseded.insert(speaker.boot);
            (speaker.boot, speaker.since) = (boot, now);
            Verdict::Taken
        }
    }
}
