//! Validates each message before raft's `step`. Raft trusts its peers, so an invalid message can make it panic or
//! corrupt its state.
//!
//! The transport has already authenticated the sender by certificate. Two checks remain. The format check uses only the
//! message: does raft ever send such a message? The consistency check compares it with this server's term, leader and
//! log. A message that raft ignores because of its term need not be consistent.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, INVALID_INDEX, Raft, StateRole, Storage};

use super::lost_log::LostLog;
use super::membership::{self, UnreadableEntry};

/// Maximum accepted term or index. A higher value can only be an attempt to cause an overflow.
pub(super) const MAX_NUMBER: u64 = u64::MAX / 2;
/// Maximum increase of the term in one message: one election per millisecond for a year.
const MAX_TERM_INCREASE: u64 = 1 << 35;
/// Maximum number of entries in a message: more than the largest message can hold with entries of minimal size.
const MAX_ENTRIES: usize = 131_072;
/// Maximum number of servers in a snapshot's membership.
const MAX_SERVERS: usize = 4096;
/// Maximum context length. Raft's own contexts and read contexts are at most a few tens of bytes.
const MAX_CONTEXT_BYTES: usize = 1024;

/// Why a message from another server was dropped.
#[derive(Debug, thiserror::Error)]
pub enum RefusedMessage {
    #[error("dropped a message of type {kind} from server {from}: servers do not exchange this message type")]
    Kind { from: u64, kind: i32 },
    #[error("dropped a {kind:?} from server {from}: {reason}")]
    Malformed { from: u64, kind: MessageType, reason: &'static str },
    #[error("dropped a {kind:?} from server {from}: {reason}")]
    Inconsistent { from: u64, kind: MessageType, reason: &'static str },
    #[error(transparent)]
    LostLog(#[from] LostLog),
    #[error("dropped a message from server {from}: it contains an entry that this agent cannot read")]
    Entry {
        from: u64,
        #[source]
        source: UnreadableEntry,
    },
    #[error("dropped a message from server {from}")]
    Step {
        from: u64,
        #[source]
        source: raft::Error,
    },
}

impl RefusedMessage {
    /// Returns whether the message may be a stale one from a correct server, sent before this server restarted, lost
    /// leadership, received more entries or followed another leader. The sender retries or has given up.
    pub fn may_be_stale(&self) -> bool {
        use MessageType as T;
        match self {
            Self::Step { .. } => true,
            Self::Inconsistent { kind, .. } => matches!(
                kind,
                T::MsgAppendResponse
                    | T::MsgReadIndex
                    | T::MsgReadIndexResp
                    | T::MsgRequestPreVoteResponse
                    | T::MsgRequestVoteResponse
                    | T::MsgTimeoutNow
            ),
            Self::Kind { .. } | Self::Malformed { .. } | Self::LostLog(_) | Self::Entry { .. } => false,
        }
    }
}

/// The result of a check. The error is the reason for refusing the message.
type CheckResult = Result<(), &'static str>;

/// Checks that raft can safely process the message.
pub(super) fn check_message<S: Storage>(message: &Message, raft: &Raft<S>) -> Result<(), RefusedMessage> {
    let from = message.from;
    let kind = kind(message)?;
    check_format(kind, message).map_err(|reason| RefusedMessage::Malformed { from, kind, reason })?;
    let fetched = check(kind != MessageType::MsgSnapshot, "the snapshot was not fetched");
    let fits = fetched.and_then(|()| check_consistency(kind, message, raft));
    fits.map_err(|reason| RefusedMessage::Inconsistent { from, kind, reason })?;
    for entry in &message.entries {
        membership::decode_change(entry).map_err(|source| RefusedMessage::Entry { from, source })?;
    }
    Ok(())
}

/// Checks that raft can safely process a snapshot announcement.
pub(super) fn validate_snapshot<S: Storage>(message: &Message, raft: &Raft<S>) -> Result<(), RefusedMessage> {
    let from = message.from;
    let kind = kind(message)?;
    let announces = check(kind == MessageType::MsgSnapshot, "the message is not a snapshot announcement");
    let shaped = announces.and_then(|()| check_format(kind, message));
    shaped.map_err(|reason| RefusedMessage::Malformed { from, kind, reason })?;
    check_consistency(kind, message, raft).map_err(|reason| RefusedMessage::Inconsistent { from, kind, reason })
}

fn check(condition: bool, reason: &'static str) -> CheckResult {
    condition.ok_or(reason)
}

/// Returns the message's type, if it is a type that servers send to each other.
fn kind(message: &Message) -> Result<MessageType, RefusedMessage> {
    use MessageType as T;
    // `get_msg_type` would panic on an unknown value.
    match MessageType::from_i32(message.msg_type) {
        None
        | Some(
            T::MsgHup
            | T::MsgBeat
            | T::MsgPropose
            | T::MsgUnreachable
            | T::MsgSnapStatus
            | T::MsgCheckQuorum
            | T::MsgTransferLeader,
        ) => Err(RefusedMessage::Kind { from: message.from, kind: message.msg_type }),
        Some(kind) => Ok(kind),
    }
}

/// Checks that raft can produce such a message, regardless of the receiver.
fn check_format(kind: MessageType, message: &Message) -> CheckResult {
    let Message { term, log_term, index, commit, commit_term, reject_hint, .. } = *message;
    let numbers = [term, log_term, index, commit, commit_term, reject_hint];
    check(numbers.iter().all(|number| *number <= MAX_NUMBER), "a term or an index is out of range")?;
    check(message.context.len() <= MAX_CONTEXT_BYTES, "the context is too long")?;
    check(message.request_snapshot == INVALID_INDEX, "snapshot requests over Raft are not supported")?;
    let announces = message.snapshot.is_some() == (kind == MessageType::MsgSnapshot);
    check(announces, "the snapshot field does not match the message type")?;
    // Raft treats a message without a term as local. Only a forwarded read is sent without a term.
    check(term > 0 || kind == MessageType::MsgReadIndex, "the term is missing")?;
    check(term == 0 || kind != MessageType::MsgReadIndex, "a read request must not have a term")?;
    match kind {
        MessageType::MsgAppend => check_append_format(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => check_read_format(message),
        MessageType::MsgSnapshot => check(message.entries.is_empty(), "this message type must not contain entries")
            .and(check_snapshot_format(message)),
        _ => check(message.entries.is_empty(), "this message type must not contain entries"),
    }
}

/// Checks that an append's entries are contiguous from its index, and that their terms neither decrease nor exceed the
/// message's term.
fn check_append_format(message: &Message) -> CheckResult {
    check(message.entries.len() <= MAX_ENTRIES, "the message has too many entries")?;
    check(message.log_term <= message.term, "the log term is greater than the message term")?;
    // Raft reports term 0 before the first entry of the log, but also past its end.
    check(
        (message.index == 0) == (message.log_term == 0),
        "the index and the log term must be both zero or both non-zero",
    )?;
    let mut term = message.log_term.max(1);
    for (index, entry) in (message.index + 1..).zip(&message.entries) {
        check(entry.index == index, "the entries are not contiguous")?;
        check(entry.term >= term && entry.term <= message.term, "the entry terms are out of order")?;
        term = entry.term;
    }
    Ok(())
}

/// Checks that a read carries exactly one entry, whose data is the read's context.
fn check_read_format(message: &Message) -> CheckResult {
    let [read] = message.entries.as_slice() else { return Err("the message must contain exactly one read") };
    check(!read.data.is_empty(), "the read has no context")?;
    check(read.data.len() <= MAX_CONTEXT_BYTES, "the read context is too long")
}

/// Checks a snapshot announcement, which holds the position and membership. The rows are transferred separately.
fn check_snapshot_format(message: &Message) -> CheckResult {
    let snapshot = message.snapshot.as_ref().ok_or("the snapshot is missing")?;
    let metadata = snapshot.metadata.as_ref().ok_or("the snapshot has no metadata")?;
    check(snapshot.data.is_empty(), "a snapshot announcement must not contain rows")?;
    let indexes = 1..=MAX_NUMBER;
    let terms = 1..=message.term;
    let stands = indexes.contains(&metadata.index) && terms.contains(&metadata.term);
    check(stands, "the snapshot term or index is out of range")?;
    let servers = metadata.conf_state.as_ref().ok_or("the snapshot has no membership")?;
    check(!servers.voters.is_empty(), "the snapshot has no voters")?;
    let joint = !servers.voters_outgoing.is_empty() || !servers.learners_next.is_empty() || servers.auto_leave;
    check(!joint, "the snapshot has a joint membership")?;
    check(servers.voters.len() + servers.learners.len() <= MAX_SERVERS, "the snapshot lists too many servers")?;
    let mut ids: Vec<u64> = servers.voters.iter().chain(&servers.learners).copied().collect();
    ids.sort_unstable();
    check(ids[0] != INVALID_ID, "the snapshot lists the invalid server ID 0")?;
    check(ids.windows(2).all(|pair| pair[0] != pair[1]), "the snapshot lists a server twice")
}

/// Checks that a correct sender could have sent the message to this server in its current state.
fn check_consistency<S: Storage>(kind: MessageType, message: &Message, raft: &Raft<S>) -> CheckResult {
    use MessageType as T;
    check(message.to == raft.id, "the message is addressed to another server")?;
    check(message.from != INVALID_ID && message.from != raft.id, "the sender ID is zero or the ID of this server")?;
    check(message.term <= raft.term.saturating_add(MAX_TERM_INCREASE), "the term is too far ahead")?;

    let is_old = message.term < raft.term;
    match kind {
        // Raft does not check these against its log, and this server no longer takes part in earlier terms.
        T::MsgSnapshot => {
            check(!is_old, "the term is stale")?;
            // Raft would not report which of the two snapshots it accepted.
            check(raft.raft_log.unstable_snapshot().is_none(), "another snapshot is waiting to be installed")?;
        }
        T::MsgReadIndex => {
            // Raft would forward the read with the original sender's id, which the leader refuses from this server.
            return check(raft.state == StateRole::Leader, "this server is not the leader");
        }
        // Raft ignores the content of any other message from an earlier term, so it need not be consistent.
        _ if is_old => return Ok(()),
        _ => {}
    }

    let follows = |leader: u64| message.term == raft.term && raft.leader_id == leader;
    match kind {
        T::MsgAppend | T::MsgHeartbeat | T::MsgSnapshot => {
            let may_lead = message.term > raft.term || follows(INVALID_ID) || follows(message.from);
            check(may_lead, "another server is the leader of this term")?;
            check_against_log(kind, message, raft)
        }
        T::MsgReadIndexResp => check(follows(message.from), "the sender is not the leader"),
        T::MsgTimeoutNow => {
            check(follows(message.from), "the sender is not the leader")?;
            // A correct leader sends this only to a server that has acknowledged its whole log.
            check(is_persisted(raft), "this server cannot become leader before its log is persisted")
        }
        T::MsgRequestVoteResponse | T::MsgRequestPreVoteResponse => {
            // Raft requests votes once its log is on disk, and panics if it wins earlier.
            let is_candidate = matches!(raft.state, StateRole::PreCandidate | StateRole::Candidate);
            check(!is_candidate || is_persisted(raft), "this server has not requested votes yet")
        }
        T::MsgAppendResponse => {
            let is_known = message.index <= raft.raft_log.last_index() || message.reject;
            check(is_known || message.term != raft.term, "the message acknowledges entries that were never sent")
        }
        _ => Ok(()),
    }
}

/// Checks that a leader's message agrees with the local log. Raft panics otherwise.
fn check_against_log<S: Storage>(kind: MessageType, message: &Message, raft: &Raft<S>) -> CheckResult {
    let log = &raft.raft_log;
    // Entries before the first cached entry are committed, and only the store knows their terms.
    let known = log.first_index().saturating_sub(1)..=log.committed;
    let agrees = |index: u64, term: u64| !known.contains(&index) || log.term(index).map_or(true, |own| own == term);
    match kind {
        MessageType::MsgAppend => {
            let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
            let mut positions = entries.chain([(message.index, message.log_term)]);
            check(positions.all(|(index, term)| agrees(index, term)), "the message conflicts with committed entries")
        }
        MessageType::MsgHeartbeat => Ok(()),
        _ => {
            let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
            let metadata = metadata.expect("the message format was validated");
            let servers = metadata.conf_state.as_ref().expect("the message format was validated");
            let includes_self = servers.voters.contains(&raft.id) || servers.learners.contains(&raft.id);
            check(includes_self, "the snapshot does not list this server")?;
            check(agrees(metadata.index, metadata.term), "the message conflicts with committed entries")
        }
    }
}

/// Returns whether the whole log is on disk.
pub(super) fn is_persisted<S: Storage>(raft: &Raft<S>) -> bool {
    raft.raft_log.persisted >= raft.raft_log.last_index()
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod traffic_tests;
