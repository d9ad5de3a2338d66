//! Heartbeats, by which a node shows that it is alive and renews its lease. A server forwards the heartbeats of many
//! nodes to the leader in batches.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_core::upgrade::{AgentInfo, PendingUpgrade};
use blixard_model::types::{NodeEpoch, NodeId};
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{
    self as proto, Granted, HeartbeatsReply, HeartbeatsRequest, LeaseReply, LeaseRequest, NotLeader, lease_reply,
};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::link::describe;
use super::peer::{PeerService, status_of};
use super::{Refused, Shared, Transport, agent_info};

/// A node's heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    pub node: NodeId,
    /// The node epoch for which to renew the lease, or `None` if no renewal is requested.
    pub epoch: Option<NodeEpoch>,
    pub agent: AgentInfo,
}

/// The reason why a lease was not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    #[error("no leader is known")]
    NoLeader,
    #[error("cannot reach host {to}: {reason}")]
    Unreachable { to: NodeId, reason: String },
    #[error("the leader denied the lease renewal: {0}")]
    Denied(String),
}

/// The leader's response to forwarded heartbeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchResponse {
    pub denials: Denials,
    pub pending_upgrade: Option<PendingUpgrade>,
    /// The lagging servers: those that do not respond to the leader, or whose disk has stalled.
    pub lagging: Vec<NodeId>,
}

/// For each heartbeat of a batch, in order, the reason why its lease was not renewed. `None` if the lease was renewed
/// or no renewal was requested.
pub type Denials = Vec<Option<String>>;

/// The stream on which this node's lease was last renewed, unless it has failed.
#[derive(Default)]
pub(super) struct CachedLeaseStream(Mutex<Option<LeaseRenewalStream>>);

impl CachedLeaseStream {
    fn last(&self) -> MutexGuard<'_, Option<LeaseRenewalStream>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

/// A lease renewal stream. At most one request is outstanding.
struct LeaseRenewalStream {
    by: NodeId,
    requests: mpsc::Sender<LeaseRequest>,
    replies: Streaming<LeaseReply>,
}

impl LeaseRenewalStream {
    async fn open(client: &mut PeerClient<Channel>, by: NodeId) -> Result<Self, Status> {
        let (requests, to_send) = mpsc::channel(1);
        let replies = client.lease(ReceiverStream::new(to_send)).await?.into_inner();
        Ok(Self { by, requests, replies })
    }

    async fn request(mut self, request: LeaseRequest) -> Result<(Self, LeaseReply), Status> {
        let ended = || Status::unavailable("the peer closed the stream");
        self.requests.send(request).await.map_err(|_| ended())?;
        let reply = self.replies.message().await?.ok_or_else(ended)?;
        Ok((self, reply))
    }
}

impl Transport {
    /// Renews this node's lease through server `by`. Returns the leader.
    ///
    /// # Errors
    /// Any error is returned within `timeout`.
    pub async fn renew_lease(
        &self,
        by: NodeId,
        epoch: NodeEpoch,
        agent: AgentInfo,
        timeout: Duration,
    ) -> Result<NodeId, LeaseError> {
        let request = LeaseRequest { epoch: epoch.0, agent: agent_info::encode(agent) };
        // The stream is put back only after its response arrives, so that a late response is never matched to another
        // request.
        let last = self.renewals.last().take().filter(|renewing| renewing.by == by);
        let response = self.call_with_timeout(by, timeout, async |mut client| {
            if let Some(renewing) = last
                && let Ok(response) = renewing.request(request).await
            {
                return Ok(response);
            }
            LeaseRenewalStream::open(&mut client, by).await?.request(request).await
        });
        let (renewing, reply) = response.await?;
        *self.renewals.last() = Some(renewing);
        match reply.result {
            Some(lease_reply::Result::Granted(Granted { leader })) => Ok(NodeId(leader)),
            Some(lease_reply::Result::Denied(reason)) => Err(LeaseError::Denied(reason)),
            Some(lease_reply::Result::NotLeader(_)) | None => Err(LeaseError::NoLeader),
        }
    }

    /// Forwards the heartbeats of other nodes to server `to`.
    ///
    /// # Errors
    /// `NoLeader` if `to` is not the leader. Any error is returned within `timeout`.
    pub async fn forward_heartbeats(
        &self,
        to: NodeId,
        heartbeats: &[Heartbeat],
        timeout: Duration,
    ) -> Result<BatchResponse, LeaseError> {
        let encode = |beat: &Heartbeat| proto::Heartbeat {
            node: beat.node.0,
            epoch: beat.epoch.map(|epoch| epoch.0),
            agent: agent_info::encode(beat.agent),
        };
        let request = HeartbeatsRequest { heartbeats: heartbeats.iter().map(encode).collect() };
        let reply = self
            .call_with_timeout(to, timeout, async |mut client| client.heartbeats(request).await)
            .await?
            .into_inner();
        if reply.not_leader.is_some() || reply.denials.len() != heartbeats.len() {
            return Err(LeaseError::NoLeader);
        }
        let denials = reply.denials.into_iter().map(|reason| (!reason.is_empty()).then_some(reason)).collect();
        let lagging = reply.straying.into_iter().map(NodeId).collect();
        Ok(BatchResponse { denials, pending_upgrade: reply.outlook.map(agent_info::decode_pending_upgrade), lagging })
    }

    async fn call_with_timeout<T>(
        &self,
        to: NodeId,
        timeout: Duration,
        call: impl AsyncFnOnce(PeerClient<Channel>) -> Result<T, Status>,
    ) -> Result<T, LeaseError> {
        let unreachable = |reason: String| LeaseError::Unreachable { to, reason };
        let channel = self.shared.links.channel(to);
        let channel = channel.ok_or_else(|| unreachable("the host is not in the server directory".to_owned()))?;
        let reply = tokio::time::timeout(timeout, call(PeerClient::new(channel))).await;
        let reply = reply.map_err(|_| unreachable("the request timed out".to_owned()))?;
        reply.map_err(|status| unreachable(describe(&status)))
    }
}

/// The stream of responses to a node's lease renewals.
pub(super) type LeaseReplies = BoxStream<'static, Result<LeaseReply, Status>>;

pub(super) fn renew_leases(shared: Arc<Shared>, of: NodeId, requests: Streaming<LeaseRequest>) -> LeaseReplies {
    stream::try_unfold((shared, requests), move |(shared, mut requests)| async move {
        let Some(LeaseRequest { epoch, agent }) = requests.message().await? else { return Ok(None) };
        if shared.directory.borrow().is_removed(of) {
            return Err(status_of(&Refused::Removed { peer: of }));
        }
        let heartbeat = Heartbeat { node: of, epoch: Some(NodeEpoch(epoch)), agent: agent_info::decode(agent) };
        let result = match shared.inbound.heartbeat(heartbeat).await {
            Ok(leader) => lease_reply::Result::Granted(Granted { leader: leader.0 }),
            Err(LeaseError::Denied(reason)) => lease_reply::Result::Denied(reason),
            Err(LeaseError::NoLeader | LeaseError::Unreachable { .. }) => {
                lease_reply::Result::NotLeader(NotLeader::default())
            }
        };
        Ok(Some((LeaseReply { result: Some(result) }, (shared, requests))))
    })
    .boxed()
}

impl PeerService {
    pub(super) async fn handle_heartbeats(
        &self,
        request: Request<HeartbeatsRequest>,
    ) -> Result<Response<HeartbeatsReply>, Status> {
        let (peer, ..) = self.authenticate(&request)?;
        if self.shared.directory.borrow().get(peer).is_none_or(|member| member.raft.is_none()) {
            return Err(Status::permission_denied(format!("host {peer} is not a server")));
        }
        let decode = |proto::Heartbeat { node, epoch, agent }: proto::Heartbeat| Heartbeat {
            node: NodeId(node),
            epoch: epoch.map(NodeEpoch),
            agent: agent_info::decode(agent),
        };
        let heartbeats = request.into_inner().heartbeats.into_iter().map(decode).collect();
        let reply = match self.shared.inbound.heartbeats(peer, heartbeats).await {
            Ok(denials) => HeartbeatsReply {
                not_leader: None,
                denials: denials.into_iter().map(Option::unwrap_or_default).collect(),
                outlook: self.shared.inbound.pending_upgrade().map(agent_info::encode_pending_upgrade),
                straying: self.shared.inbound.lagging().into_iter().map(|node| node.0).collect(),
            },
            Err(_) => HeartbeatsReply { not_leader: Some(NotLeader::default()), ..HeartbeatsReply::default() },
        };
        Ok(Response::new(reply))
    }
}
