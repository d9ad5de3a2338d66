//! Detection of a lost log: a server whose disk was replaced, or put back to an earlier time, has forgotten what it
//! promised.
//!
//! A leader's heartbeat carries a commit index, which is never higher than this server has acknowledged in the leader's
//! term. If the log here ends below that index, or if the disk didn't know the term at the start and the server has
//! acknowledged less since, the log is lost. The server stops before it applies anything that others have replaced, and
//! `agent/machine` forbids every later start from that data. A host that is made anew takes its place. A crash takes
//! nothing that was acknowledged, so it stops no server by mistake.
//!
//! Only leaders remember. A follower acknowledges anew to the next leader, and may promise twice what it forgets before
//! a leader speaks to it. So one such disk counts as one lost server. A disk from a time when its server was the only
//! voter asks nobody, and goes on as the cluster of that time.

use raft::eraftpb::{HardState, Message, MessageType};

use super::Position;
use crate::ANEW;

/// This server's log lacks entries that it has acknowledged. It has forgotten votes, too, and must not give any.
///
/// A leader's heartbeat tells a server of commits only as far as the server has acknowledged the log in the leader's
/// term. The server acknowledges once log and term are on disk, and within a term nothing that was acknowledged is
/// replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this server has acknowledged its log up to {acknowledged} to server {leader}, and the log here ends at {last}: \
     its disk was replaced, or put back to an earlier time, and the promises to the other servers are lost; {anew}", anew = ANEW
)]
pub struct LostLog {
    pub leader: u64,
    pub acknowledged: u64,
    pub last: u64,
}

/// The part of the log that this server can have acknowledged. For the term that its disk knew at the start, that is
/// the whole log; for a later term, the entries that it has acknowledged since.
pub(super) struct Acknowledged {
    known_term: u64,
    since: Position,
}

impl Acknowledged {
    pub fn recovered(hard_state: &HardState) -> Self {
        Self { known_term: hard_state.term, since: Position::default() }
    }

    /// Notes the acknowledgements in messages that are about to leave.
    pub fn note(&mut self, messages: &[Message]) {
        let is_one = |message: &&Message| message.msg_type() == MessageType::MsgAppendResponse && !message.reject;
        for Message { term, index, .. } in messages.iter().filter(is_one) {
            let before = if *term == self.since.term { self.since.index } else { 0 };
            self.since = Position { term: *term, index: before.max(*index) };
        }
    }

    /// # Errors
    /// When the leader has an acknowledgement of more than this server has; its log ends at `last`.
    pub fn check(&self, message: &Message, last: u64) -> Result<(), LostLog> {
        let acknowledged = match message.term {
            term if term <= self.known_term => last,
            // Only a leader that lies replaces what was acknowledged in its term.
            term if term == self.since.term => self.since.index.min(last),
            _ => 0,
        };
        if message.msg_type() == MessageType::MsgHeartbeat && message.commit > acknowledged {
            return Err(LostLog { leader: message.from, acknowledged: message.commit, last });
        }
        Ok(())
    }
}
