//! Detects a lost log: a server whose disk was replaced or rolled back has lost votes and entries that it acknowledged.
//!
//! A leader's heartbeat carries a commit index that never exceeds what this server has acknowledged in the leader's
//! term. The log is lost if it ends below that index, or if the term was not on disk at startup and the server has
//! acknowledged less since. The server then stops before it applies entries that the others have overwritten, and the
//! daemon's `agent/machine` blocks every later start from that data. A reinitialised host replaces it. A crash loses
//! nothing that was acknowledged, so there are no false positives.
//!
//! Only leaders track acknowledgements. A follower acknowledges again to the next leader, and until a leader contacts
//! it, it may contradict the votes and acknowledgements that it lost. One such disk therefore counts as one failed
//! server. A disk from a time when its server was the only voter contacts no peer, and continues as that old cluster.

use raft::eraftpb::{HardState, Message, MessageType};

use super::LogPosition;
use crate::REPLACE_NODE_HINT;

/// This server's log lacks entries that it has acknowledged. It has lost its votes too, and must not vote.
///
/// The commit index in a heartbeat never exceeds what the receiver has acknowledged in the leader's term. A server
/// acknowledges only once the entries and the term are on disk, and acknowledged entries are never overwritten within a
/// term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this server acknowledged log entries up to {acknowledged} to server {leader}, but its log ends at {last}: its \
     disk was replaced or rolled back, and acknowledged entries are lost; {hint}",
    hint = REPLACE_NODE_HINT
)]
pub struct LostLog {
    pub leader: u64,
    pub acknowledged: u64,
    pub last: u64,
}

/// The part of the log that this server may have acknowledged: the whole log for the term that was on disk at startup,
/// and for a later term the entries acknowledged since.
pub(super) struct Acknowledged {
    known_term: u64,
    since: LogPosition,
}

impl Acknowledged {
    pub fn recovered(hard_state: &HardState) -> Self {
        Self { known_term: hard_state.term, since: LogPosition::default() }
    }

    /// Records the acknowledgements in outgoing messages.
    pub fn record(&mut self, messages: &[Message]) {
        let is_ack = |message: &&Message| message.msg_type() == MessageType::MsgAppendResponse && !message.reject;
        for Message { term, index, .. } in messages.iter().filter(is_ack) {
            let before = if *term == self.since.term { self.since.index } else { 0 };
            self.since = LogPosition { term: *term, index: before.max(*index) };
        }
    }

    /// # Errors
    /// Fails if the leader holds an acknowledgement for entries that this server lacks. The local log ends at `last`.
    pub fn check(&self, message: &Message, last: u64) -> Result<(), LostLog> {
        let acknowledged = match message.term {
            term if term <= self.known_term => last,
            // Only a faulty leader overwrites entries that were acknowledged in its own term.
            term if term == self.since.term => self.since.index.min(last),
            _ => 0,
        };
        if message.msg_type() == MessageType::MsgHeartbeat && message.commit > acknowledged {
            return Err(LostLog { leader: message.from, acknowledged: message.commit, last });
        }
        Ok(())
    }
}
