//! Inputs of the event loop, and the callers that wait for their results.

use std::sync::Arc;
use std::time::Instant;

use blixard_core::driver::Message;
use blixard_model::command::{Command, CommandResponse};
use blixard_model::types::{NodeId, RaftId};
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;

use super::reads::HeartbeatBatch;
use super::{background_apply, disk, snapshot};
use crate::store::CheckpointReader;
use crate::transport::{Member, PeerEvent};

/// A request or notification for the event loop.
pub(crate) enum Input {
    Step(Vec<Message>),
    Peer(PeerEvent),
    /// A member that is not in this node's state yet.
    Introduced(Box<Introduced>),
    /// A configured server's directory shows that this node is no longer a server.
    Demoted,
    Propose(Box<Proposal>),
    Barrier(Waiter<()>),
    /// Heartbeats and lease renewals from other nodes.
    Heartbeats(HeartbeatBatch),
    /// Requests a checkpoint of everything applied so far.
    Checkpoint(oneshot::Sender<Arc<CheckpointReader>>),
    /// Liveness probe of the event loop.
    Ping(oneshot::Sender<()>),
    /// The WAL thread finished a write.
    WalWritten(Box<disk::WalWritten>),
    /// The store thread finished a checkpoint.
    CheckpointWritten(Box<disk::CheckpointWritten>),
    /// A background apply finished.
    BackgroundApplied(Box<background_apply::BackgroundApplied>),
    /// Requests a copy of the state.
    CopyState(oneshot::Sender<Arc<background_apply::StateCopy>>),
    StateCopied,
    /// The fetch of a snapshot announced by the leader finished or failed.
    SnapshotFetched(Box<(Message, Result<snapshot::Fetched, snapshot::SnapshotFetchError>)>),
    /// A follower requests the rows of a snapshot that was announced to it.
    ServeSnapshot(snapshot::SnapshotRequest),
    /// A user requests a leadership transfer, to the given server or to the most up-to-date one. The response is the
    /// transfer target or an error message.
    Transfer {
        to: Option<NodeId>,
        answer: oneshot::Sender<Result<RaftId, String>>,
    },
    /// Transfers leadership, makes everything durable and exits.
    Stop,
}

pub(crate) struct Introduced {
    pub node: NodeId,
    pub member: Member,
    /// Signalled once the member is in the directory.
    pub done: oneshot::Sender<()>,
}

pub(crate) struct Proposal {
    /// The leader may reject the command. The caller keeps a reference, so that the loop never frees a large command.
    pub command: Arc<Command>,
    /// Encoded log entry that contains the command.
    pub entry: Vec<u8>,
    pub waiting: Waiter<CommandResponse>,
}

/// A caller that waits for a response until its deadline.
pub(crate) struct Waiter<T> {
    pub deadline: Instant,
    pub answer: oneshot::Sender<Result<T, AttemptError>>,
}

/// Why a single attempt failed. The handle either retries or converts this to the final error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AttemptError {
    /// This node did nothing.
    NotLeader(Option<RaftId>),
    /// The request did not take effect and never will.
    Lost,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

impl<T> Waiter<T> {
    /// Sends the response. Does nothing if the caller has dropped the receiver.
    pub fn answer(self, answer: T) {
        let _ = self.answer.send(Ok(answer));
    }

    pub fn fail(self, attempt: AttemptError) {
        let _ = self.answer.send(Err(attempt));
    }
}

/// Closes the inbox and rejects everything still in it.
///
/// Also waits for sends that are in progress. Their requests would otherwise stay in the inbox for as long as a sender
/// exists, and the waiting caller holds one.
pub(crate) async fn close_and_reject(inbox: &mut Receiver<Input>) {
    inbox.close();
    while let Some(input) = inbox.recv().await {
        if let Input::Propose(proposal) = input {
            proposal.waiting.fail(AttemptError::NotLeader(None));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn a_request_in_flight_when_the_loop_exits_fails_instead_of_hanging() {
        let (sender, mut inbox) = channel(2);
        let permit = sender.try_reserve().unwrap();
        let (answer, answered) = oneshot::channel();
        tokio::join!(close_and_reject(&mut inbox), async { permit.send(Input::Ping(answer)) });
        let waited = tokio::time::timeout(std::time::Duration::from_secs(10), answered).await;
        assert!(waited.expect("sending to an exited event loop does not block").is_err());
        assert!(sender.is_closed());
    }
}
