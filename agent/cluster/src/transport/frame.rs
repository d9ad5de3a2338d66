//! Validation of Raft frames: a frame must belong to this cluster, and its messages must come from the node named in
//! the peer's certificate.
//!
//! Only the transport knows the certificate and the directory. The driver, which knows the log and the term, decides
//! whether Raft can accept a message.

use blixard_core::driver::{Message, wire};
use blixard_model::types::{ClusterId, NodeId};
use blixard_proto::peer::RaftFrame;

use super::{MAX_MESSAGE_BYTES, MemberDirectory};

/// Maximum number of messages accepted per frame. A link sends at most [`super::link::BATCH_MESSAGES`].
const MAX_MESSAGES_PER_FRAME: usize = 4096;

/// The reason why a frame or call from a peer was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("the frame belongs to cluster {found:?}, but this is cluster {own}")]
    Cluster { found: String, own: ClusterId },
    #[error("the frame names host {found} as its sender, but the certificate belongs to host {peer}")]
    Sender { found: u64, peer: NodeId },
    #[error("host {peer} is not in this host's member directory yet")]
    UnknownNode { peer: NodeId },
    #[error("host {peer} was removed from this cluster")]
    Removed { peer: NodeId },
    #[error("host {peer} is not a server of this cluster")]
    NotServer { peer: NodeId },
    #[error("the frame has {count} messages, but the limit is {MAX_MESSAGES_PER_FRAME}")]
    TooMany { count: usize },
    #[error("a Raft message has {size} bytes, but the limit is {MAX_MESSAGE_BYTES}")]
    TooLarge { size: usize },
    #[error("cannot decode a Raft message")]
    Undecodable,
    #[error("a Raft message names {found} as its sender, but host {peer} has Raft ID {expected}")]
    From { found: u64, peer: NodeId, expected: u64 },
}

/// Validates and decodes the messages of a frame. `peer` is the sender according to its certificate.
///
/// # Errors
/// The first problem found. None of the frame's messages may be used in that case.
pub fn open(
    frame: &RaftFrame,
    cluster: ClusterId,
    peer: NodeId,
    directory: &MemberDirectory,
) -> Result<Vec<Message>, Refused> {
    if frame.cluster != cluster.to_string() {
        return Err(Refused::Cluster { found: frame.cluster.chars().take(64).collect(), own: cluster });
    }
    if frame.sender != peer.0 {
        return Err(Refused::Sender { found: frame.sender, peer });
    }
    let expected = directory.member(peer)?.raft.ok_or(Refused::NotServer { peer })?.0;
    if frame.messages.len() > MAX_MESSAGES_PER_FRAME {
        return Err(Refused::TooMany { count: frame.messages.len() });
    }
    let mut messages = Vec::with_capacity(frame.messages.len());
    for bytes in &frame.messages {
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(Refused::TooLarge { size: bytes.len() });
        }
        let message = wire::decode_message(bytes).map_err(|_| Refused::Undecodable)?;
        if message.from != expected {
            return Err(Refused::From { found: message.from, peer, expected });
        }
        messages.push(message);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use blixard_model::types::RaftId;
    use proptest::prelude::*;

    use super::*;
    use crate::transport::Member;

    const PEER: NodeId = NodeId(2);

    fn cluster() -> ClusterId {
        ClusterId::from_bytes([1; 16])
    }

    fn directory() -> MemberDirectory {
        let member = |n: u64| Member {
            name: format!("node{n}").parse().unwrap(),
            address: format!("127.0.0.1:{n}").parse().unwrap(),
            raft: Some(RaftId(10 + n)),
        };
        MemberDirectory::of((1..=3).map(|n| (NodeId(n), member(n))))
    }

    fn message() -> Message {
        Message { from: 12, to: 11, term: 5, ..Message::default() }
    }

    fn frame(messages: Vec<Vec<u8>>) -> RaftFrame {
        RaftFrame { cluster: cluster().to_string(), sender: PEER.0, messages, ..RaftFrame::default() }
    }

    fn opened(frame: &RaftFrame) -> Result<Vec<Message>, Refused> {
        open(frame, cluster(), PEER, &directory())
    }

    #[test]
    fn a_frame_from_another_cluster_or_sender_is_refused_entirely() {
        let good = wire::encode_message(&message());
        assert_eq!(opened(&frame(vec![good.clone(), good.clone()])).unwrap(), vec![message(), message()]);
        let other = RaftFrame { cluster: "x".repeat(1000), ..frame(vec![good.clone()]) };
        assert!(matches!(opened(&other), Err(Refused::Cluster { found, .. }) if found.len() == 64));
        let other = RaftFrame { sender: 3, ..frame(vec![good.clone()]) };
        assert_eq!(opened(&other), Err(Refused::Sender { found: 3, peer: PEER }));
        assert_eq!(opened(&frame(vec![good.clone(), vec![0xff; 9]])), Err(Refused::Undecodable));
        assert!(matches!(opened(&frame(vec![vec![]; MAX_MESSAGES_PER_FRAME + 1])), Err(Refused::TooMany { .. })));
        assert!(matches!(opened(&frame(vec![vec![0; MAX_MESSAGE_BYTES + 1]])), Err(Refused::TooLarge { .. })));
    }

    #[test]
    fn a_message_is_from_the_node_in_the_certificate() {
        let good = wire::encode_message(&message());
        for found in [0, 11, 13] {
            let bad = wire::encode_message(&Message { from: found, ..message() });
            let expected = Err(Refused::From { found, peer: PEER, expected: 12 });
            assert_eq!(opened(&frame(vec![good.clone(), bad])), expected);
        }
    }

    #[test]
    fn an_unknown_sender_is_refused_even_with_an_empty_frame() {
        for messages in [vec![], vec![wire::encode_message(&message())]] {
            let unknown = RaftFrame { sender: 9, ..frame(messages) };
            let refused = open(&unknown, cluster(), NodeId(9), &directory());
            assert_eq!(refused, Err(Refused::UnknownNode { peer: NodeId(9) }));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_decoded_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for message in opened(&frame(vec![bytes])).into_iter().flatten() {
                prop_assert_eq!(message.from, 12);
            }
        }
    }
}
