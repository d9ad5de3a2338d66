//! Calls from a member to a server: following its assignment, and sending beats to show that it is alive.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::upgrade::AgentInfo;
use blixard_model::types::{Address, InvalidValue, NodeId};
use blixard_proto::peer::follow_reply::Told as Reply;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{BeatReply, BeatRequest, FollowReply, FollowRequest};
use futures_util::stream::BoxStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::link::describe;
use super::{MAX_ASSIGNMENT_BYTES, Member, MemberDirectory, Transport, agent_info, connect};
use crate::pki::{CertificateClock, ExpectedPeer, NodeIdentity, member_client};

/// Timeout for the response to a beat.
const BEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// A stream of encoded assignments.
pub type AssignmentStream = BoxStream<'static, Vec<u8>>;

/// The response to a beat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beat {
    pub leader: Option<NodeId>,
    /// The servers known to the responding node, as of log index `applied`.
    pub servers: MemberDirectory,
    pub applied: u64,
}

/// An error while following a server or sending it a beat.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FollowError {
    #[error("cannot reach host {to}: {reason}")]
    Unreachable { to: NodeId, reason: String },
    #[error("host {to} rejected the request: {reason}")]
    Refused { to: NodeId, reason: String },
    #[error("host {to} reports that this host was removed from the cluster")]
    Removed { to: NodeId },
}

/// The client side of a member's assignment stream from one server.
pub struct Assignments {
    from: NodeId,
    stream: Streaming<FollowReply>,
    /// Keeps the connection open for other calls. It is needed immediately if no other server renews this node's lease.
    _connection: Option<Arc<()>>,
}

impl Assignments {
    /// Returns the next encoded assignment.
    ///
    /// # Errors
    /// The reason why the stream ended.
    pub async fn next(&mut self) -> Result<Vec<u8>, FollowError> {
        match self.stream.message().await {
            Ok(Some(FollowReply { told: Some(Reply::Assignment(assignment)) })) => Ok(assignment),
            Ok(Some(FollowReply { told: Some(Reply::Removed(true)) })) => Err(FollowError::Removed { to: self.from }),
            Ok(Some(_)) => Err(FollowError::Refused { to: self.from, reason: "no reason was given".to_owned() }),
            Ok(None) => {
                Err(FollowError::Unreachable { to: self.from, reason: "the peer closed the stream".to_owned() })
            }
            Err(status) => Err(follow_error(self.from, &status)),
        }
    }
}

impl Transport {
    /// Subscribes to this node's assignments on server `to`.
    ///
    /// # Errors
    /// `Unreachable` or `Refused`. Another server may succeed.
    pub async fn follow(&self, to: NodeId) -> Result<Assignments, FollowError> {
        let (channel, connection) = self.shared.links.channel_with_guard(to).unzip();
        let mut client = client(channel, to)?.max_decoding_message_size(MAX_ASSIGNMENT_BYTES);
        let reply = client.follow(FollowRequest {}).await.map_err(|status| follow_error(to, &status))?;
        Ok(Assignments { from: to, stream: reply.into_inner(), _connection: connection })
    }

    /// Sends a beat to server `to`.
    ///
    /// # Errors
    /// `Unreachable` or `Refused`, within a second.
    pub async fn beat(&self, to: NodeId, agent: AgentInfo) -> Result<Beat, FollowError> {
        call_beat(self.shared.links.channel(to), to, agent).await
    }

    /// Sends a beat to each configured server address in turn and returns the first response, from whichever member.
    pub async fn beat_configured(&self) -> Option<Beat> {
        let identity = self.shared.identity.borrow().clone()?;
        for server in self.shared.servers.iter().filter(|server| server.name != self.shared.own.name) {
            if let Some(beat) = beat_at(&server.address, &identity, self.shared.clock).await {
                return Some(beat);
            }
        }
        None
    }
}

async fn call_beat(channel: Option<Channel>, to: NodeId, agent: AgentInfo) -> Result<Beat, FollowError> {
    let mut client = client(channel, to)?;
    let request = BeatRequest { agent: agent_info::encode(agent) };
    let reply = match tokio::time::timeout(BEAT_TIMEOUT, client.beat(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Err(follow_error(to, &status)),
        Err(_) => return Err(FollowError::Unreachable { to, reason: "the request timed out".to_owned() }),
    };
    Beat::try_from(reply).map_err(|error| FollowError::Refused { to, reason: error.to_string() })
}

/// Sends a beat to whichever member is at `address`. Returns `None` if no member responds.
async fn beat_at(address: &Address, identity: &NodeIdentity, clock: CertificateClock) -> Option<Beat> {
    let mut config = member_client(identity, ExpectedPeer::AnyMember).ok()?;
    config.time_provider = Arc::new(clock);
    let stream = connect::connect(address, Arc::new(config)).await.ok()?;
    let call = async {
        let (channel, _tasks) = connect::channel_over(stream).await.ok()?;
        PeerClient::new(channel).beat(BeatRequest::default()).await.ok()
    };
    let reply = tokio::time::timeout(BEAT_TIMEOUT, call).await.ok()??;
    Beat::try_from(reply.into_inner()).ok()
}

impl TryFrom<BeatReply> for Beat {
    type Error = InvalidValue;

    fn try_from(BeatReply { leader, servers, applied }: BeatReply) -> Result<Self, InvalidValue> {
        let servers = servers.iter().map(Member::decode).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { leader: (leader != 0).then_some(NodeId(leader)), servers: MemberDirectory::of(servers), applied })
    }
}

impl From<Beat> for BeatReply {
    fn from(Beat { leader, servers, applied }: Beat) -> Self {
        let servers = servers.servers().map(|(node, member)| member.encode(node)).collect();
        Self { leader: leader.map_or(0, |leader| leader.0), servers, applied }
    }
}

fn client(channel: Option<Channel>, to: NodeId) -> Result<PeerClient<Channel>, FollowError> {
    let unknown = || FollowError::Unreachable { to, reason: "the host is not in the server directory".to_owned() };
    channel.map(PeerClient::new).ok_or_else(unknown)
}

fn follow_error(to: NodeId, status: &Status) -> FollowError {
    let reason = describe(status);
    match status.code() {
        tonic::Code::FailedPrecondition | tonic::Code::PermissionDenied => FollowError::Refused { to, reason },
        _ => FollowError::Unreachable { to, reason },
    }
}
