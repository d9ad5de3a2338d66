//! Detects two processes that act as the same member, which means that one runs from a copy of the other's disk.
//!
//! ```text
//!  process A ── hello A ──▶ A is current, new token
//!  process B ── hello B ──▶ B is challenged ── hello B, token ──▶ B is current, A is superseded, new token
//!  process A ── hello A ──▶ A is challenged ── hello A, token ──▶ A is refused
//! ```
//! A process that echoes the token was alive after the token was generated; a delayed message from a dead process
//! cannot contain it. B was therefore alive after A connected, and A after B connected: they ran concurrently. A
//! restart generates a new incarnation and never reuses an earlier one. The refused agent exits, and starts from that
//! data again only after the operator has chosen a copy.
//!
//! There are two limitations. First, the later process is trusted, and starts the node's instances although they
//! already run on the original. Until one process is refused, both may send votes and acknowledgements to different
//! members, so they count as one failed server. Second, a copy of a worker is not detected, because workers have no
//! Raft stream.

use std::collections::{BTreeMap, VecDeque};

use blixard_model::types::NodeId;
use tokio::sync::watch;

use crate::pki;

/// Maximum number of superseded incarnations remembered per node. A forgotten incarnation is treated as a restart and
/// supersedes the current one.
const MAX_SUPERSEDED: usize = 32;

/// Returns a random non-zero number. 0 means none.
pub fn random_nonzero() -> u64 {
    u64::from_be_bytes(pki::random()).max(1)
}

/// The values that a process sends at the start of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamHello {
    pub incarnation: u64,
    /// The token from the last challenge, or 0.
    pub token: u64,
}

/// The response to a [`StreamHello`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IncarnationVerdict {
    /// The process is the node's current incarnation.
    Current,
    /// Another incarnation is current. The process must reconnect with this token.
    Challenge(u64),
    /// A later incarnation has replaced this one, and both are running.
    Superseded,
}

/// The current incarnation of each member, as observed since this process started.
#[derive(Default)]
pub struct Incarnations(watch::Sender<BTreeMap<NodeId, NodeIncarnations>>);

struct NodeIncarnations {
    current: u64,
    /// The token generated when the current incarnation connected.
    token: u64,
    superseded: VecDeque<u64>,
}

impl Incarnations {
    /// Checks the process that opens a stream for `node`. A new node also evicts the entries of former members.
    pub fn check(&self, node: NodeId, hello: StreamHello, is_member: impl Fn(NodeId) -> bool) -> IncarnationVerdict {
        let mut verdict = IncarnationVerdict::Current;
        self.0.send_if_modified(|nodes| {
            let Some(known) = nodes.get_mut(&node) else {
                nodes.retain(|node, _| is_member(*node));
                nodes.insert(
                    node,
                    NodeIncarnations {
                        current: hello.incarnation,
                        token: random_nonzero(),
                        superseded: VecDeque::new(),
                    },
                );
                return false;
            };
            verdict = known.check(hello);
            let supersedes = verdict == IncarnationVerdict::Current && known.current != hello.incarnation;
            if supersedes {
                known.supersede_with(hello.incarnation);
            }
            supersedes
        });
        verdict
    }

    /// Waits until `incarnation` is no longer current for `node`, and returns the challenge for it.
    pub async fn wait_for_successor(&self, node: NodeId, incarnation: u64) -> IncarnationVerdict {
        let mut nodes = self.0.subscribe();
        let successor =
            nodes.wait_for(|nodes| nodes.get(&node).is_some_and(|known| known.current != incarnation)).await;
        IncarnationVerdict::Challenge(successor.expect("self owns the sender")[&node].token)
    }
}

impl NodeIncarnations {
    fn check(&self, hello: StreamHello) -> IncarnationVerdict {
        if hello.incarnation == self.current {
            IncarnationVerdict::Current
        } else if hello.token != self.token {
            IncarnationVerdict::Challenge(self.token)
        } else if self.superseded.contains(&hello.incarnation) {
            IncarnationVerdict::Superseded
        } else {
            IncarnationVerdict::Current
        }
    }

    fn supersede_with(&mut self, incarnation: u64) {
        self.superseded.truncate(MAX_SUPERSEDED - 1);
        self.superseded.push_front(self.current);
        self.current = incarnation;
        self.token = random_nonzero();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    /// Simulates a process that connects and responds to a challenge.
    fn connect(incarnations: &Incarnations, incarnation: u64) -> IncarnationVerdict {
        let judge = |token| incarnations.check(NODE, StreamHello { incarnation, token }, |_| true);
        match judge(0) {
            IncarnationVerdict::Challenge(token) => judge(token),
            verdict => verdict,
        }
    }

    #[test]
    fn a_restart_is_accepted_and_a_superseded_process_is_refused() {
        let incarnations = Incarnations::default();
        for incarnation in [1, 1, 2, 2, 3] {
            assert_eq!(connect(&incarnations, incarnation), IncarnationVerdict::Current, "{incarnation}");
        }
        for incarnation in [1, 2] {
            assert_eq!(connect(&incarnations, incarnation), IncarnationVerdict::Superseded, "{incarnation}");
        }
        assert_eq!(connect(&incarnations, 3), IncarnationVerdict::Current, "the incarnation is unchanged");
    }

    #[test]
    fn a_delayed_hello_from_a_dead_process_changes_nothing() {
        let incarnations = Incarnations::default();
        let late = |incarnation, token| incarnations.check(NODE, StreamHello { incarnation, token }, |_| true);
        assert_eq!(connect(&incarnations, 1), IncarnationVerdict::Current);
        let IncarnationVerdict::Challenge(token) = late(2, 0) else { panic!("expected a liveness challenge") };
        assert_eq!(connect(&incarnations, 2), IncarnationVerdict::Current);
        // Covers both a previously known process and an unknown one.
        for (incarnation, token) in [(1, 0), (1, token), (9, 0), (9, token)] {
            assert!(matches!(late(incarnation, token), IncarnationVerdict::Challenge(_)), "{incarnation} {token}");
        }
        assert_eq!(connect(&incarnations, 2), IncarnationVerdict::Current);
    }

    #[tokio::test]
    async fn an_open_stream_ends_when_its_process_is_superseded() {
        let incarnations = Incarnations::default();
        connect(&incarnations, 1);
        let (ended, ()) = tokio::join!(incarnations.wait_for_successor(NODE, 1), async {
            connect(&incarnations, 2);
        });
        let IncarnationVerdict::Challenge(token) = ended else { panic!("{ended:?}") };
        let again = incarnations.check(NODE, StreamHello { incarnation: 1, token }, |_| true);
        assert_eq!(again, IncarnationVerdict::Superseded, "the process answered the challenge, so it is alive");
    }

    #[test]
    fn memory_is_bounded_by_members_and_restarts_per_member() {
        let incarnations = Incarnations::default();
        for incarnation in 1..=1000 {
            connect(&incarnations, incarnation);
        }
        assert_eq!(incarnations.0.borrow()[&NODE].superseded.len(), MAX_SUPERSEDED);
        incarnations.check(NodeId(2), StreamHello { incarnation: 1, token: 0 }, |node| node != NODE);
        assert_eq!(incarnations.0.borrow().keys().collect::<Vec<_>>(), [&NodeId(2)]);
    }
}
