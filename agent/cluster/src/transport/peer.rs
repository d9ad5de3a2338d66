//! The RPCs between members: the Raft stream, snapshot transfer and command forwarding.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::driver::LogPosition;
use blixard_model::command::CommandResponse;
use blixard_model::format;
use blixard_model::types::{ClusterId, Level, NodeId, RaftId};
use blixard_proto::peer as proto;
use blixard_proto::peer::follow_reply::Told;
use blixard_proto::peer::forward_reply::Result as Reply;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::peer_server::Peer;
use blixard_proto::peer::{
    BeatReply, BeatRequest, FollowReply, FollowRequest, ForwardReply, ForwardRequest, HeartbeatsReply,
    HeartbeatsRequest, LeaseRequest, NotLeader, RaftEnd, RaftFrame, SnapshotChunk, SnapshotRequest, Unknown,
};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::heartbeat::{LeaseReplies, renew_leases};
use super::incarnations::{IncarnationVerdict, StreamHello};
use super::link::describe;
use super::listener::RemotePeer;
use super::{
    ForwardError, MAX_COMMAND_BYTES, MAX_FRAME_BYTES, Member, PeerEvent, Refused, Shared, agent_info, connect,
    directory, frame, snapshot,
};

/// Upper bound on the timeout that the sender of a forwarded command may request.
const MAX_FORWARD_TIMEOUT: Duration = Duration::from_secs(120);
/// Size in bytes above which a frame is assumed to contain a large manifest.
const LARGE_FRAME_BYTES: usize = 256 << 10;

/// The `Peer` gRPC service.
pub struct PeerService {
    pub(super) shared: Arc<Shared>,
}

impl PeerService {
    /// Returns the calling member, this node and their cluster.
    pub(super) fn authenticate<T>(&self, request: &Request<T>) -> Result<(NodeId, NodeId, ClusterId), Status> {
        let caller = request.extensions().get::<RemotePeer>().expect("the listener adds the caller to each request");
        let identity = self.shared.identity.borrow().clone();
        match (caller.peer, identity) {
            (Some(peer), Some(identity)) => Ok((peer, identity.node, identity.cluster)),
            _ => Err(no_certificate()),
        }
    }

    /// Processes a member's introduction and returns the Raft id that it claims. The introduction is trusted if the
    /// member joined or was promoted after this node's directory was last updated. Otherwise the directory prevails.
    async fn handle_introduction(&self, peer: NodeId, introduction: &proto::Member) -> Option<RaftId> {
        let (_, member) = Member::decode(introduction).ok().filter(|(node, _)| *node == peer)?;
        let (is_newer, known) = {
            let directory = self.shared.directory.borrow();
            (directory.is_newer(peer, &member), directory.get(peer).map(|known| known.address.clone()))
        };
        if known.is_some_and(|known| known != member.address)
            && self.shared.address_candidates.record(peer, &member.address)
        {
            tracing::info!(%peer, address = %member.address, "member address differs from the cluster state");
        }
        if is_newer {
            self.shared.inbound.introduce(peer, member.clone()).await;
        }
        member.raft
    }

    /// Rejects a Raft stream because this node is not a server. A demoted sender is still notified of its demotion,
    /// because after a long outage every server that it knows may have become a worker.
    async fn reject_raft_stream(
        &self,
        peer: NodeId,
        own: NodeId,
        mut frames: Streaming<RaftFrame>,
    ) -> Result<Response<RaftEnd>, Status> {
        let introduction = frames.message().await?.and_then(|frame| frame.introduction);
        let claimed =
            introduction.filter(|member| member.node == peer.0).and_then(|member| directory::raft(member.raft));
        if claimed.is_some_and(|raft| self.shared.directory.borrow().is_retired(raft)) {
            return Ok(Response::new(RaftEnd { dismissed: true, ..RaftEnd::default() }));
        }
        Err(Status::unavailable(format!("host {own} is not a server")))
    }

    /// Passes the messages of a Raft stream to the event loop until the stream ends. Returns the final response.
    async fn receive_frames(
        &self,
        peer: NodeId,
        cluster: ClusterId,
        mut frames: Streaming<RaftFrame>,
    ) -> Result<RaftEnd, Status> {
        let removal = self.shared.wait_for_removal(peer);
        tokio::pin!(removal);
        let mut claimed = None;
        let mut hello = None;

        loop {
            let next = tokio::select! {
                biased;
                () = &mut removal => return Ok(RaftEnd { removed: true, ..RaftEnd::default() }),
                () = self.wait_for_demotion(peer, claimed) => {
                    return Ok(RaftEnd { dismissed: true, ..RaftEnd::default() });
                }
                Some(end) = self.wait_for_successor(peer, hello) => return Ok(end),
                next = frames.message() => next,
            };
            let frame = match next {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(RaftEnd::default()),
                Err(status) => {
                    if status.code() == Code::OutOfRange {
                        self.log_refusal(peer, status.message());
                    }
                    return Err(status);
                }
            };

            if let Some(introduction) = &frame.introduction {
                claimed = self.handle_introduction(peer, introduction).await;
            }
            let directory = self.shared.directory.borrow().clone();
            if claimed.is_some_and(|raft| directory.is_demoted(peer, raft)) {
                return Ok(RaftEnd { dismissed: true, ..RaftEnd::default() });
            }

            // A frame with a large manifest takes about 10 ms each to read, to decode and to step through Raft. The
            // event loop shares this thread, so yield in between to let it process its ticks.
            let is_large = frame.messages.iter().map(Vec::len).sum::<usize>() > LARGE_FRAME_BYTES;
            if is_large {
                tokio::task::yield_now().await;
            }
            let messages = match frame::open(&frame, cluster, peer, &directory) {
                Ok(messages) => messages,
                Err(Refused::Removed { .. }) => return Ok(RaftEnd { removed: true, ..RaftEnd::default() }),
                Err(error) => {
                    self.log_refusal(peer, &error.to_string());
                    return Err(status_of(&error));
                }
            };

            if frame.introduction.is_some() {
                let received = StreamHello { incarnation: frame.incarnation, token: frame.token };
                if let Some(end) = self.check_incarnation(peer, received) {
                    return Ok(end);
                }
                hello = Some(received);
            }

            if is_large {
                tokio::task::yield_now().await;
            }
            self.shared.inbound.step(messages);
        }
    }

    /// Logs why a Raft stream is refused.
    fn log_refusal(&self, peer: NodeId, reason: &str) {
        self.shared.log_throttle.warn(format_args!("stream from host {peer}: {reason}"));
    }

    /// Checks the incarnation in `hello`. Returns the final response if the stream must end.
    fn check_incarnation(&self, peer: NodeId, hello: StreamHello) -> Option<RaftEnd> {
        let directory = self.shared.directory.borrow().clone();
        let verdict = self.shared.incarnations.check(peer, hello, |node| directory.get(node).is_some());
        if verdict == IncarnationVerdict::Superseded {
            let reason = "two running processes use this host identity: one has a copy of the other's disk";
            self.log_refusal(peer, reason);
        }
        end_of(verdict)
    }

    /// Waits until another process replaces the sender of `hello`, and returns the final response for its stream.
    async fn wait_for_successor(&self, peer: NodeId, hello: Option<StreamHello>) -> Option<RaftEnd> {
        match hello {
            Some(hello) => end_of(self.shared.incarnations.wait_for_successor(peer, hello.incarnation).await),
            None => std::future::pending().await,
        }
    }

    async fn wait_for_demotion(&self, peer: NodeId, claimed: Option<RaftId>) {
        match claimed {
            Some(raft) => self.shared.wait_for_demotion(peer, raft).await,
            None => std::future::pending().await,
        }
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn raft(&self, request: Request<Streaming<RaftFrame>>) -> Result<Response<RaftEnd>, Status> {
        let (peer, own, cluster) = self.authenticate(&request)?;
        if self.shared.raft().is_none() {
            return self.reject_raft_stream(peer, own, request.into_inner()).await;
        }

        self.shared.links.peer_connected(peer);
        self.shared.inbound.notify(PeerEvent::Connected);
        self.receive_frames(peer, cluster, request.into_inner()).await.map(Response::new)
    }

    type FollowStream = BoxStream<'static, Result<FollowReply, Status>>;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (peer, ..) = self.authenticate(&request)?;
        let reply = |told| Ok(FollowReply { told: Some(told) });
        if self.shared.directory.borrow().is_removed(peer) {
            return Ok(Response::new(tokio_stream::once(reply(Told::Removed(true))).boxed()));
        }
        let assignments = self.shared.inbound.follow(peer).await;
        let assignments = assignments.map_err(|refusal| Status::unavailable(refusal.0))?;
        Ok(Response::new(assignments.map(move |assignment| reply(Told::Assignment(assignment))).boxed()))
    }

    async fn beat(&self, request: Request<BeatRequest>) -> Result<Response<BeatReply>, Status> {
        let (peer, ..) = self.authenticate(&request)?;
        if self.shared.directory.borrow().is_removed(peer) {
            return Err(status_of(&Refused::Removed { peer }));
        }
        let agent = agent_info::decode(request.into_inner().agent);
        Ok(Response::new(self.shared.inbound.beat(peer, agent).into()))
    }

    type LeaseStream = LeaseReplies;

    async fn lease(&self, request: Request<Streaming<LeaseRequest>>) -> Result<Response<Self::LeaseStream>, Status> {
        let (peer, ..) = self.authenticate(&request)?;
        Ok(Response::new(renew_leases(self.shared.clone(), peer, request.into_inner())))
    }

    async fn heartbeats(&self, request: Request<HeartbeatsRequest>) -> Result<Response<HeartbeatsReply>, Status> {
        self.handle_heartbeats(request).await
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotChunk, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let (peer, own, _) = self.authenticate(&request)?;
        let SnapshotRequest { index, term, after } = request.into_inner();
        let rows = self.shared.inbound.snapshot(peer, LogPosition { index, term }).await;
        let rows =
            rows.ok_or_else(|| Status::not_found(format!("host {own} does not offer this snapshot to host {peer}")))?;
        let (out, chunks) = mpsc::channel(snapshot::CHUNKS_AHEAD);
        let served = snapshot::serve(rows, after, out);
        served
            .map_err(|error| Status::resource_exhausted(format!("host {own} cannot read the snapshot now: {error}")))?;
        Ok(Response::new(ReceiverStream::new(chunks)))
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardReply>, Status> {
        let (peer, own, _) = self.authenticate(&request)?;
        self.shared.directory.borrow().member(peer).map_err(|refused| status_of(&refused))?;
        let ForwardRequest { command, timeout_ms, supported_level } = request.into_inner();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(MAX_FORWARD_TIMEOUT);
        let result = if command.len() > MAX_COMMAND_BYTES {
            Reply::Refused(too_large(command.len()))
        } else {
            let forwarded = self.shared.inbound.forward(peer, command, deadline);
            match tokio::time::timeout_at(deadline, forwarded).await {
                Ok(Ok(outcome)) => Reply::Outcome(readable_at(outcome, Level(supported_level))),
                Ok(Err(ForwardError::NotLeader { leader, .. })) => {
                    Reply::NotLeader(NotLeader { leader: leader.map_or(0, |leader| leader.0) })
                }
                Ok(Err(ForwardError::Refused { reason, to })) if to == own => Reply::Refused(reason),
                Ok(Err(error @ (ForwardError::Refused { .. } | ForwardError::Unreachable { .. }))) => {
                    Reply::Refused(error.to_string())
                }
                Ok(Err(ForwardError::OutcomeUnknown { .. })) | Err(_) => Reply::Unknown(Unknown {}),
            }
        };
        Ok(Response::new(ForwardReply { result: Some(result) }))
    }
}

/// Returns an encoded response in a form that an agent which supports only `level` can decode.
///
/// The cluster's level is no guarantee: the sender may have been downgraded since the level was raised.
fn readable_at(outcome: Vec<u8>, level: Level) -> Vec<u8> {
    if format::level_of_row(&outcome) <= level {
        return outcome;
    }
    let CommandResponse { index, reply } = format::decode_row(&outcome).expect("this agent encoded the response");
    format::encode_row(&CommandResponse { index, reply: reply.readable_at(level) })
}

fn end_of(verdict: IncarnationVerdict) -> Option<RaftEnd> {
    match verdict {
        IncarnationVerdict::Current => None,
        IncarnationVerdict::Challenge(token) => Some(RaftEnd { prove: token, ..RaftEnd::default() }),
        IncarnationVerdict::Superseded => Some(RaftEnd { superseded: true, ..RaftEnd::default() }),
    }
}

/// Returns the status for a caller without a member certificate.
pub fn no_certificate() -> Status {
    Status::unauthenticated("this request requires a client certificate from this host's cluster")
}

/// Maps a [`Refused`] to the gRPC status that the peer receives.
pub fn status_of(error: &Refused) -> Status {
    let code = match error {
        Refused::Cluster { .. }
        | Refused::Sender { .. }
        | Refused::From { .. }
        | Refused::UnknownNode { .. }
        | Refused::Removed { .. }
        | Refused::NotServer { .. } => Code::PermissionDenied,
        Refused::TooMany { .. } | Refused::TooLarge { .. } | Refused::Undecodable => Code::InvalidArgument,
    };
    Status::new(code, error.to_string())
}

fn too_large(bytes: usize) -> String {
    format!("the command is too large: {bytes} bytes, but the limit is {MAX_COMMAND_BYTES}")
}

/// Client side of the `Forward` RPC.
pub async fn call_forward(
    channel: Channel,
    to: NodeId,
    command: Vec<u8>,
    deadline: Instant,
) -> Result<Vec<u8>, ForwardError> {
    if command.len() > MAX_COMMAND_BYTES {
        return Err(ForwardError::Refused { to, reason: too_large(command.len()) });
    }
    let mut client = PeerClient::new(channel).max_decoding_message_size(MAX_FRAME_BYTES);
    let left = deadline.saturating_duration_since(Instant::now());
    let timeout_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    let call = client.forward(ForwardRequest { command, timeout_ms, supported_level: Level::NEWEST.0 });
    let unknown = ForwardError::OutcomeUnknown { to };
    let reply = match tokio::time::timeout_at(deadline, call).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Err(if was_sent(&status) { unknown } else { not_sent(to, &status) }),
        Err(_) => return Err(unknown),
    };
    match reply.result {
        Some(Reply::Outcome(outcome)) => Ok(outcome),
        Some(Reply::NotLeader(NotLeader { leader })) => {
            Err(ForwardError::NotLeader { to, leader: (leader != 0).then_some(NodeId(leader)) })
        }
        Some(Reply::Refused(reason)) => Err(ForwardError::Refused { to, reason }),
        Some(Reply::Unknown(Unknown {})) | None => Err(unknown),
    }
}

/// Returns whether the command may have reached the node that should propose it.
fn was_sent(status: &Status) -> bool {
    // The peer returns these codes before it looks at the command.
    let is_refused = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented);
    connect::had_connection(status) && !is_refused
}

fn not_sent(to: NodeId, status: &Status) -> ForwardError {
    ForwardError::Unreachable { to, reason: describe(status) }
}
