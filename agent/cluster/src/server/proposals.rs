//! Routes proposals to the leader. The handle retries each proposal until it has an outcome or times out.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_core::state::SESSION_WINDOW;
use blixard_model::command::{
    self, AuditAction, Command, CommandResponse, LogEntry, Reply, RequestIdentity, TraceParent,
};
use blixard_model::format;
use blixard_model::limits::{self, Excess};
use blixard_model::types::{ClientId, RaftId, Timestamp};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::{AttemptError, Handle, Input, NO_ENTRY_INDEX, OutdatedLevel, Proposal, Waiter, now};
use crate::transport::ForwardError;

/// Timeout for a proposal or a linearizable read.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a proposal that activates a stored manifest waits for a leader that may still be applying it.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a proposal or a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(
        "no leader accepted the request within {seconds} s, so nothing was changed: a majority of the servers must \
         be running and able to reach each other{}",
        hint_suffix(way_out.as_deref())
    )]
    NoLeader { seconds: u64, way_out: Option<String> },
    #[error(
        "no response arrived within {seconds} s or before this agent stopped, so the outcome is unknown\nhint: \
         check whether the change was applied before you try again"
    )]
    OutcomeUnknown { seconds: u64 },
    #[error(
        "no quorum confirmed the read within {seconds} s: a majority of the servers must be running and able to \
         reach each other{}",
        hint_suffix(way_out.as_deref())
    )]
    NotConfirmed { seconds: u64, way_out: Option<String> },
    #[error(
        "cannot read the current state: the disk of this host has not completed a write for {seconds} s\nhint: run the \
         command on another server, and look for disk errors in `journalctl -k` here"
    )]
    DiskStalled { seconds: u64 },
    #[error("the command is too large: {bytes} bytes, but a log entry is limited to {max}", max = command::MAX_BYTES)]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Limit(Excess),
    #[error("nothing was changed")]
    OutdatedLevel(#[source] OutdatedLevel),
    #[error("this agent is overloaded; hint: try again")]
    Busy,
    #[error("this agent is stopping; hint: try again on another host")]
    Stopped,
    #[error(
        "this host is not a server and has data only about its own VMs and tasks; hint: send the request to a server"
    )]
    NoServer,
}

fn hint_suffix(way_out: Option<&str>) -> String {
    way_out.map_or_else(String::new, |way_out| format!("; {way_out}"))
}

impl Handle {
    /// Proposes `command` on the leader and returns the result of applying it.
    ///
    /// The command is applied at most once, however often it is retried.
    ///
    /// # Errors
    /// Fails within [`PROPOSAL_TIMEOUT`], unless a leader is applying a manifest or has just raised an outdated level.
    /// Only `OutcomeUnknown` leaves open whether the command took effect.
    pub async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        self.propose_for(command, None, None).await
    }

    /// Like [`Self::propose`], on behalf of a user. The action is recorded in the events if the command is applied.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_for(
        &self,
        command: Command,
        action: Option<AuditAction>,
        trace: Option<TraceParent>,
    ) -> Result<CommandResponse, ProposeError> {
        self.wait_until_writable().await?;

        let started = Instant::now();
        let mut deadline = started + PROPOSAL_TIMEOUT;

        let mut guard = self.client.begin_request(self.applied.load(Ordering::Relaxed));
        guard.request.action = action.map(Box::new);
        guard.request.trace = trace;
        let encoded = encode(&command, guard.request.clone());
        if encoded.len() > command::MAX_BYTES {
            return Err(ProposeError::TooLarge { bytes: encoded.len() });
        }

        let mut leaders = self.leaders.clone();
        let mut may_be_done = false;
        loop {
            let leader = *leaders.borrow_and_update();
            let seconds = (deadline - started).as_secs();
            let attempt = match self.propose_here(command.clone(), Some(guard.request.clone()), deadline).await {
                Ok(Err(AttemptError::NotLeader(Some(leader)))) => self.forward(leader, &encoded, deadline).await,
                Ok(attempt) => attempt,
                // This attempt had no effect, but an earlier one may have.
                Err(_) if may_be_done => return Err(ProposeError::OutcomeUnknown { seconds }),
                Err(error) => return Err(error),
            };

            match attempt {
                Ok(CommandResponse { index: NO_ENTRY_INDEX, .. }) if may_be_done => {
                    return Err(ProposeError::OutcomeUnknown { seconds });
                }
                Ok(CommandResponse { reply: Reply::Expired, .. }) => {
                    return Err(ProposeError::OutcomeUnknown { seconds });
                }
                Ok(answer) => return Ok(answer),
                Err(AttemptError::Unknown) => may_be_done = true,
                Err(AttemptError::NotLeader(_) | AttemptError::Lost) => {}
            }

            if Instant::now() >= deadline {
                let may_be_applying = may_be_done && command.activates_stored_manifest() && leaders.borrow().is_some();
                if may_be_applying && deadline < started + ACTIVATION_TIMEOUT {
                    // The retry gets the response of the first attempt.
                    deadline += PROPOSAL_TIMEOUT;
                    continue;
                }
                if may_be_done {
                    return Err(ProposeError::OutcomeUnknown { seconds });
                }
                return Err(ProposeError::NoLeader { seconds, way_out: self.recovery_hint() });
            }

            // Wait for a new leader, or give the same one time to learn that it was elected.
            let pause = deadline.min(Instant::now() + Duration::from_millis(50));
            let leader_change = leaders.wait_for(|known| known.is_some() && *known != leader);
            let _ = tokio::time::timeout_at(pause, leader_change).await;
        }
    }

    /// Makes a single attempt on this node, which fails unless the node is the leader.
    ///
    /// # Errors
    /// No leader accepted the command in time, or its outcome is unknown.
    pub async fn propose_on_leader(
        &self,
        command: Command,
        request: Option<RequestIdentity>,
        deadline: Instant,
    ) -> Result<CommandResponse, ForwardError> {
        match self.propose_here(command, request, deadline).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(AttemptError::Unknown)) => Err(ForwardError::OutcomeUnknown { to: self.node() }),
            // If this node has stopped, another server will become the leader.
            Ok(Err(AttemptError::NotLeader(_) | AttemptError::Lost)) | Err(ProposeError::Stopped) => {
                Err(ForwardError::NotLeader { to: self.node(), leader: None })
            }
            Err(error) => Err(ForwardError::Refused { to: self.node(), reason: error.to_string() }),
        }
    }

    async fn propose_here(
        &self,
        command: Command,
        request: Option<RequestIdentity>,
        deadline: Instant,
    ) -> Result<Result<CommandResponse, AttemptError>, ProposeError> {
        let (answer, answered) = oneshot::channel();
        let waiting = Waiter { deadline: deadline.into_std(), answer };
        // Only the leader makes decisions: `apply` rejects a decision that has no term.
        let entry = LogEntry { at: now(), decided_in: None, request, command };

        // Checked here, because the event loop must never see an oversized command.
        let is_registered = |node, labels: &_| {
            let read = self.read(|state, _| Some(state.nodes().get(&node)?.info.as_ref()?.labels == *labels));
            matches!(read, Ok(Some(true)))
        };
        if let Err(excess) = limits::check_proposal(&entry, is_registered) {
            // Only the leader's state is recent enough for a refusal.
            let leader = *self.leaders.borrow();
            return if self.is_leader() {
                Err(ProposeError::Limit(excess))
            } else {
                Ok(Err(AttemptError::NotLeader(leader)))
            };
        }

        let encoded = entry.encode();
        let command = Arc::new(entry.command);
        self.send(Input::Propose(Box::new(Proposal { command: command.clone(), entry: encoded, waiting })))?;

        // The loop responds by the deadline. If it has exited, the outcome is unknown.
        let answer = answered.await.unwrap_or(Err(AttemptError::Unknown));
        drop(command);
        Ok(answer)
    }

    async fn forward(
        &self,
        leader: RaftId,
        encoded: &[u8],
        deadline: Instant,
    ) -> Result<CommandResponse, AttemptError> {
        let directory = self.directory.borrow().clone();
        let to = directory.node_of(leader);
        let Some(to) = to else { return Err(AttemptError::NotLeader(None)) };
        match self.transport.forward(to, encoded.to_vec(), deadline).await {
            Ok(answer) => format::decode_row(&answer).map_err(|_| AttemptError::Unknown),
            Err(ForwardError::OutcomeUnknown { .. }) => Err(AttemptError::Unknown),
            Err(ForwardError::NotLeader { .. } | ForwardError::Unreachable { .. }) => {
                Err(AttemptError::NotLeader(None))
            }
            Err(ForwardError::Refused { reason, .. }) => {
                let reason = self.explain_too_new(encoded, to).unwrap_or(reason);
                Ok(CommandResponse { index: NO_ENTRY_INDEX, reply: Reply::Refused(reason) })
            }
        }
    }

    /// Waits until no proposal is in flight, for at most [`PROPOSAL_TIMEOUT`].
    pub async fn wait_for_proposals(&self) {
        let settled = async {
            loop {
                let answered = self.client.answered.notified();
                if self.client.open.lock().expect("the lock is not poisoned").waiting.is_empty() {
                    return;
                }
                answered.await;
            }
        };
        // Each proposal has its own deadline.
        let _ = tokio::time::timeout(PROPOSAL_TIMEOUT, settled).await;
    }
}

/// Encodes a command for forwarding. The leader sets the timestamp.
fn encode(command: &Command, request: RequestIdentity) -> Vec<u8> {
    LogEntry { at: Timestamp(0), decided_in: None, request: Some(request), command: command.clone() }.encode()
}

/// Assigns sequence numbers to this agent's requests.
pub(super) struct RequestSequencer {
    id: ClientId,
    open: Mutex<InFlightRequests>,
    /// Notified when a request completes.
    answered: Notify,
}

#[derive(Default)]
struct InFlightRequests {
    last: u64,
    /// Sequence numbers of the requests in flight.
    waiting: BTreeSet<u64>,
}

/// Marks a request as in flight until dropped.
struct RequestGuard<'a> {
    client: &'a RequestSequencer,
    request: RequestIdentity,
}

impl RequestSequencer {
    pub fn new(id: ClientId) -> Self {
        Self { id, open: Mutex::default(), answered: Notify::new() }
    }

    fn begin_request(&self, applied: u64) -> RequestGuard<'_> {
        let mut open = self.open.lock().expect("the lock is not poisoned");
        open.last += 1;
        let sequence = open.last;
        open.waiting.insert(sequence);
        let answered = *open.waiting.first().expect("a request was just inserted");
        RequestGuard {
            client: self,
            request: RequestIdentity::new(self.id, sequence, answered, applied.saturating_add(SESSION_WINDOW)),
        }
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let mut open = self.client.open.lock().expect("the lock is not poisoned");
        open.waiting.remove(&self.request.sequence);
        self.client.answered.notify_waiters();
    }
}
