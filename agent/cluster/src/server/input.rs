//! The inputs of the event loop, and the tasks that wait for their results.

use std::sync::Arc;
use std::time::Instant;

use blixard_core::command::{Answer, Command};
use blixard_core::driver::Message;
use blixard_core::types::{NodeId, RaftId};
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;

use super::reads::Heartbeats;
use super::{background_apply, disk, snapshot};
use crate::store::Reader;
use crate::transport::Member;

/// Requests and news for the loop.
pub(crate) enum Input {
    Step(Vec<Message>),
    Unreachable(RaftId),
    /// A member has opened its stream to this one: it is there, perhaps again.
    Called,
    /// A member that this node hasn't heard of yet.
    Introduced(Box<Introduced>),
    /// A member says that this node was removed.
    Removed {
        by: NodeId,
    },
    /// A member says that this node is no server any more.
    Dismissed,
    /// A member says that another process speaks for this node.
    Superseded {
        by: NodeId,
    },
    Propose(Box<Proposal>),
    Barrier(Waiting<()>),
    /// Nodes are there, and want their leases renewed.
    Heartbeats(Heartbeats),
    /// Give a checkpoint that has everything applied so far.
    Checkpoint(oneshot::Sender<Arc<Reader>>),
    /// Says that the loop takes what comes in.
    Respond(oneshot::Sender<()>),
    /// The log is back from its thread.
    Written(Box<disk::Written>),
    /// The store is back from its thread.
    Kept(Box<disk::Kept>),
    /// An entry was applied aside.
    Applied(Box<background_apply::Applied>),
    /// A snapshot that the leader announced, or why it isn't here.
    Fetched(Box<(Message, Result<snapshot::Fetched, snapshot::FetchError>)>),
    /// A follower asks for the rows of a snapshot that was announced to it.
    Serve(snapshot::Serve),
    /// A person wants another server to lead: the given one, or the one that lacks least. The answer is the next
    /// leader, or why there is none.
    Transfer {
        to: Option<NodeId>,
        answer: oneshot::Sender<Result<RaftId, String>>,
    },
    /// Hand leadership over, make everything durable, end.
    Stop,
}

pub(crate) struct Introduced {
    pub node: NodeId,
    pub member: Member,
    /// Answered once the directory has the member.
    pub done: oneshot::Sender<()>,
}

pub(crate) struct Proposal {
    /// The leader may object to it. Whoever waits has it as well, so that the loop needn't free a large one.
    pub command: Arc<Command>,
    /// The log entry that is to carry it.
    pub entry: Vec<u8>,
    pub waiting: Waiting<Answer>,
}

/// A caller that waits for an answer until its deadline.
pub(crate) struct Waiting<T> {
    pub deadline: Instant,
    pub answer: oneshot::Sender<Result<T, Attempt>>,
}

/// The reason why one attempt came to nothing. The handle makes the final error of it, or tries again.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Nothing was done here.
    NotLeader(Option<RaftId>),
    /// It never took effect and never will.
    Lost,
    /// It may have taken effect, or may yet.
    Unknown,
}

impl<T> Waiting<T> {
    /// Answers the caller, which may have gone; then nobody needs the answer.
    pub fn answer(self, answer: T) {
        let _ = self.answer.send(Ok(answer));
    }

    pub fn fail(self, attempt: Attempt) {
        let _ = self.answer.send(Err(attempt));
    }
}

/// Refuses all that is still in the inbox, and everything after it.
///
/// A question that is being sent meanwhile is waited for: it would stay in the inbox as long as anybody has a sender, as
/// the one who waits for its answer does.
pub(crate) async fn turn_away(inbox: &mut Receiver<Input>) {
    inbox.close();
    while let Some(input) = inbox.recv().await {
        if let Input::Propose(proposal) = input {
            proposal.waiting.fail(Attempt::NotLeader(None));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn a_question_that_is_on_its_way_when_the_loop_ends_has_an_end_too() {
        let (sender, mut inbox) = channel(2);
        let on_its_way = sender.try_reserve().unwrap();
        let (answer, answered) = oneshot::channel();
        tokio::join!(turn_away(&mut inbox), async { on_its_way.send(Input::Respond(answer)) });
        let waited = tokio::time::timeout(std::time::Duration::from_secs(10), answered).await;
        assert!(waited.expect("nobody waits for a loop that has ended").is_err());
        assert!(sender.is_closed());
    }
}
