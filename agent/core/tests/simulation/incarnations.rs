//! The process that speaks for each server. The members' transport tells two apart that run from one disk, and so does
//! this.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::types::RaftId;

use super::world::Time;

/// The treatment of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Taken,
    /// The sender may be a process that is gone.
    Dropped,
    /// The sender lives beside its successor, and is told so.
    Refused,
}

/// The speakers, as one process has heard them since it started.
#[derive(Default)]
pub struct Speakers(BTreeMap<RaftId, Speaker>);

struct Speaker {
    boot: u64,
    since: Time,
    superseded: BTreeSet<u64>,
}

impl Speakers {
    /// Judges a message. If it was sent after another process came, its sender still lives.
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
