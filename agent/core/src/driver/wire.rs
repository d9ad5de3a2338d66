//! Encodes and decodes raft's messages, entries and hard state. The `raft` crate uses an older prost than the agent, so
//! the encoding is done in this crate.

use raft::eraftpb::{Entry, HardState, Message};
use raft_prost::Message as _;

/// Bytes that cannot be decoded as the expected type.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    #[error("cannot decode {what}: it is corrupt or was written by a newer agent")]
    Decode {
        what: &'static str,
        #[source]
        source: raft_prost::DecodeError,
    },
    #[error("cannot decode a record of an unknown kind: it was written by a newer agent; run that version")]
    UnknownKind,
}

pub fn encode_message(message: &Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// Returns the length of the output of [`encode_message`].
pub fn encoded_message_len(message: &Message) -> usize {
    message.encoded_len()
}

/// # Errors
/// Fails if `bytes` is not a valid message.
pub fn decode_message(bytes: &[u8]) -> Result<Message, WireError> {
    Message::decode(bytes).map_err(|source| WireError::Decode { what: "a raft message", source })
}

/// Appends the encoded entry to `to`.
pub fn encode_entry(entry: &Entry, to: &mut Vec<u8>) {
    entry.encode(to).expect("encoding into a vector cannot fail");
}

/// # Errors
/// Fails if `bytes` is not a valid entry.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, WireError> {
    Entry::decode(bytes).map_err(|source| WireError::Decode { what: "a log entry", source })
}

/// Appends the encoded hard state to `to`.
pub fn encode_hard_state(hard_state: &HardState, to: &mut Vec<u8>) {
    hard_state.encode(to).expect("encoding into a vector cannot fail");
}

/// # Errors
/// Fails if `bytes` is not a valid hard state.
pub fn decode_hard_state(bytes: &[u8]) -> Result<HardState, WireError> {
    HardState::decode(bytes).map_err(|source| WireError::Decode { what: "a hard state", source })
}
