//! The process that speaks for each member. If two do, one of them runs from a copy of the other's disk.
//!
//! ```text
//!  process A ── hello A ──▶ A speaks for the node, and a token is drawn
//!  process B ── hello B ──▶ B is asked for the token ── hello B, token ──▶ B speaks, A is superseded, another is drawn
//!  process A ── hello A ──▶ A is asked for the token ── hello A, token ──▶ A is refused
//! ```
//! A process that sends the token has lived after that was drawn; a late message of a dead process can't have it. So B
//! lived after A had come, and A after B had: they ran at the same time. A restart draws another incarnation, and never
//! goes back to an earlier one. The agent of the refused process ends, and starts again from that data only when a
//! person has chosen.
//!
//! Two limits: the later process is believed, and starts what is placed on its node beside what runs there. Until one
//! is refused, both may promise things to different members, so they count as one lost server. A copy of a worker isn't
//! noticed, as a worker has no such stream.

use std::collections::{BTreeMap, VecDeque};

use blixard_core::types::NodeId;
use tokio::sync::watch;

use crate::pki;

/// Most superseded incarnations of one node that are remembered. A forgotten one is taken for a restart, and supersedes
/// the other in turn.
const MAX_SUPERSEDED: usize = 32;

/// A number that nobody else draws; 0 is none.
pub fn draw() -> u64 {
    u64::from_be_bytes(pki::random()).max(1)
}

/// The numbers with which a process begins a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello {
    pub incarnation: u64,
    /// The token that it was last asked to bring, or 0.
    pub token: u64,
}

/// The answer to such a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The process speaks for its node.
    Speaks,
    /// Another process speaks for the node. This one has to come again with this token.
    Prove(u64),
    /// Another process has begun to speak for the node since this one did, and both run.
    Superseded,
}

/// The process that speaks for each member, as this one has heard since it started.
#[derive(Default)]
pub struct Incarnations(watch::Sender<BTreeMap<NodeId, Known>>);

struct Known {
    speaks: u64,
    /// The token that was drawn when that process came.
    token: u64,
    superseded: VecDeque<u64>,
}

impl Incarnations {
    /// Judges the process that begins a stream for `node`. Nodes that aren't members by then are forgotten.
    pub fn judge(&self, node: NodeId, hello: Hello, is_member: impl Fn(NodeId) -> bool) -> Verdict {
        let mut verdict = Verdict::Speaks;
        self.0.send_if_modified(|nodes| {
            let Some(known) = nodes.get_mut(&node) else {
                nodes.retain(|node, _| is_member(*node));
                nodes.insert(node, Known { speaks: hello.incarnation, token: draw(), superseded: VecDeque::new() });
                return false;
            };
            verdict = known.judge(hello);
            let succeeds = verdict == Verdict::Speaks && known.speaks != hello.incarnation;
            if succeeds {
                known.succeed(hello.incarnation);
            }
            succeeds
        });
        verdict
    }

    /// Returns once another process speaks for this node, with the answer to this one.
    pub async fn succession(&self, node: NodeId, incarnation: u64) -> Verdict {
        let mut nodes = self.0.subscribe();
        let successor = nodes.wait_for(|nodes| nodes.get(&node).is_some_and(|known| known.speaks != incarnation)).await;
        Verdict::Prove(successor.expect("its sender is this")[&node].token)
    }
}

impl Known {
    fn judge(&self, hello: Hello) -> Verdict {
        if hello.incarnation == self.speaks {
            Verdict::Speaks
        } else if hello.token != self.token {
            Verdict::Prove(self.token)
        } else if self.superseded.contains(&hello.incarnation) {
            Verdict::Superseded
        } else {
            Verdict::Speaks
        }
    }

    fn succeed(&mut self, incarnation: u64) {
        self.superseded.truncate(MAX_SUPERSEDED - 1);
        self.superseded.push_front(self.speaks);
        (self.speaks, self.token) = (incarnation, draw());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    /// Begins streams until no other token is asked for.
    fn come(incarnations: &Incarnations, incarnation: u64) -> Verdict {
        let judge = |token| incarnations.judge(NODE, Hello { incarnation, token }, |_| true);
        match judge(0) {
            Verdict::Prove(token) => judge(token),
            verdict => verdict,
        }
    }

    #[test]
    fn who_restarts_speaks_and_who_goes_on_beside_its_successor_is_refused() {
        let incarnations = Incarnations::default();
        for incarnation in [1, 1, 2, 2, 3] {
            assert_eq!(come(&incarnations, incarnation), Verdict::Speaks, "{incarnation}");
        }
        for incarnation in [1, 2] {
            assert_eq!(come(&incarnations, incarnation), Verdict::Superseded, "{incarnation}");
        }
        assert_eq!(come(&incarnations, 3), Verdict::Speaks, "it is as it was");
    }

    #[test]
    fn what_comes_late_of_a_process_that_is_gone_changes_nothing() {
        let incarnations = Incarnations::default();
        let late = |incarnation, token| incarnations.judge(NODE, Hello { incarnation, token }, |_| true);
        assert_eq!(come(&incarnations, 1), Verdict::Speaks);
        let Verdict::Prove(token) = late(2, 0) else { panic!("it is to prove that it lives") };
        assert_eq!(come(&incarnations, 2), Verdict::Speaks);
        // Both a process that was known before, and one that was never heard.
        for (incarnation, token) in [(1, 0), (1, token), (9, 0), (9, token)] {
            assert!(matches!(late(incarnation, token), Verdict::Prove(_)), "{incarnation} {token}");
        }
        assert_eq!(come(&incarnations, 2), Verdict::Speaks);
    }

    #[tokio::test]
    async fn an_open_stream_ends_when_another_process_speaks() {
        let incarnations = Incarnations::default();
        come(&incarnations, 1);
        let (ended, ()) = tokio::join!(incarnations.succession(NODE, 1), async {
            come(&incarnations, 2);
        });
        let Verdict::Prove(token) = ended else { panic!("{ended:?}") };
        let again = incarnations.judge(NODE, Hello { incarnation: 1, token }, |_| true);
        assert_eq!(again, Verdict::Superseded, "it heard what was asked of it, so it lives");
    }

    #[test]
    fn no_more_is_remembered_than_there_are_members_and_a_few_restarts_of_each() {
        let incarnations = Incarnations::default();
        for incarnation in 1..=1000 {
            come(&incarnations, incarnation);
        }
        assert_eq!(incarnations.0.borrow()[&NODE].superseded.len(), MAX_SUPERSEDED);
        incarnations.judge(NodeId(2), Hello { incarnation: 1, token: 0 }, |node| node != NODE);
        assert_eq!(incarnations.0.borrow().keys().collect::<Vec<_>>(), [&NodeId(2)]);
    }
}
