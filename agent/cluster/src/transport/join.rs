//! Client side of the join protocol: a host probes all configured servers and joins through one of them.
//!
//! A host with a declared key authenticates the cluster by the CA key in its configuration. It signs both nonces, the
//! server's certificate, its own address and its new node key. It does not receive the cluster secret.

use std::sync::Arc;
use std::time::Duration;

use blixard_model::types::{
    ClusterEpoch, ClusterId, Hash, InvalidValue, Level, NodeId, NodeName, NodeRole, PublicKey, RaftId, ServerEntry,
    TrustAnchor,
};
use blixard_proto::peer as proto;
use blixard_proto::peer::admit_reply::Result as Reply;
use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::{AdmitReply, AdmitRequest, Admitted, HelloRequest};
use blixard_sys::error_chain;
use futures_util::future::join_all;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::transport::Channel;

use super::admission::{ADMIT_TIMEOUT, NONCE_BYTES, Transcript, encode_role, hash_of_names};
use super::connect::{self, ConnectionGuard, PeerConnectError};
use super::link::describe;
use super::{Member, MemberDirectory, directory};
use crate::pki::{
    ClusterSecret, HostKey, IdentityError, Issued, NodeIdentity, NodeKey, PeerError, Secrets, joining_client, random,
    unverified_client,
};

/// Timeout for a server's response to Hello, excluding the time to connect.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of the Admit reply, which grows with the directory.
pub(super) const MAX_ADMIT_REPLY_BYTES: usize = 1 << 20;

/// The result of probing a configured server for its cluster.
#[derive(Debug)]
pub enum ProbeResult {
    /// The server is the probing host itself.
    Own,
    /// The server proved the secret, has the same server list, and is in no cluster.
    Uninitialised,
    /// The server proved the secret and is in this cluster.
    Member(ClusterId),
    Failed(HelloError),
}

/// The reason why a configured server gave no valid response.
#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    #[error(transparent)]
    Connect(#[from] PeerConnectError),
    #[error("the request to {server} timed out after {} s", HELLO_TIMEOUT.as_secs())]
    TimedOut { server: ServerEntry },
    #[error("{server} rejected the request: {reason}")]
    Call { server: ServerEntry, reason: String },
    #[error("{server} sent an invalid response: {what}")]
    InvalidResponse { server: ServerEntry, what: String },
    #[error(
        "{server} did not prove knowledge of the cluster secret; cluster.secret_file must have the same content on \
         both hosts, including any byte-order mark or blanks, and after a rotation (if it does, the connection is \
         being intercepted)"
    )]
    Secret { server: ServerEntry },
    #[error("{found} responded at the address of {server}; correct the address in cluster.servers")]
    OtherName { server: ServerEntry, found: NodeName },
    #[error(
        "{server} has a different server list; cluster.servers must have the same names in the same order on all hosts"
    )]
    OtherList { server: ServerEntry },
}

/// An error while joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("cannot join through {server}")]
    Hello { server: ServerEntry, source: Box<HelloError> },
    #[error("cannot join through {server}: the server is not in a cluster")]
    Uninitialised { server: ServerEntry },
    #[error(
        "{key} belongs to cluster {own}, but {server} is in cluster {found}; use a value from the cluster that this \
         host should join, or correct cluster.servers"
    )]
    OtherCluster { key: &'static str, server: ServerEntry, own: ClusterId, found: ClusterId },
    #[error("{server} refused to admit this host: {reason}")]
    Refused { server: ServerEntry, reason: String },
    #[error("the join request to {server} timed out; try again")]
    TimedOut { server: ServerEntry },
    #[error("{server} sent an invalid response to the join request")]
    InvalidResponse { server: ServerEntry, source: InvalidValue },
    #[error("cannot use the identity that {server} issued")]
    Identity { server: ServerEntry, source: IdentityError },
}

/// The parameters of a host's request to join.
#[derive(Debug)]
pub struct JoinParams {
    /// The host's name and advertised address.
    pub own: ServerEntry,
    pub key: NodeKey,
    /// The cluster epoch in which the host was a member before, if any.
    pub previous_epoch: Option<ClusterEpoch>,
    /// The highest feature level that the host's agent supports.
    pub supported_level: Level,
    pub role: NodeRole,
}

/// The identity and membership of a host that has joined.
#[derive(Debug)]
pub struct Joined {
    pub identity: NodeIdentity,
    /// The Raft id if the host becomes a server immediately, or `None` for a worker.
    pub raft: Option<RaftId>,
    /// The servers and this node.
    pub members: MemberDirectory,
}

/// Probes all `servers` concurrently and returns the results in list order. Takes a few seconds at most.
///
/// The server named `own` is this node and is not contacted.
pub async fn probe_servers(
    servers: &[ServerEntry],
    secrets: &Secrets,
    own: &NodeName,
) -> Vec<(ServerEntry, ProbeResult)> {
    let list = hash_of_names(servers).to_string();
    let probes = servers.iter().map(|server| async {
        if server.name == *own {
            return (server.clone(), ProbeResult::Own);
        }
        let result = match authenticate_server(server, secrets, own).await {
            Err(error) => ProbeResult::Failed(error),
            Ok((session, _)) => match session.cluster {
                Some(cluster) => ProbeResult::Member(cluster),
                None if session.transcript.servers == list => ProbeResult::Uninitialised,
                None => ProbeResult::Failed(HelloError::OtherList { server: server.clone() }),
            },
        };
        (server.clone(), result)
    });
    join_all(probes).await
}

/// Joins the cluster that `server` is in.
///
/// # Errors
/// No error leaves partial state on this host. After `TimedOut` the cluster may already have admitted the host; a retry
/// with the same `key` gets the same node id.
pub async fn join(server: &ServerEntry, secrets: &Secrets, params: &JoinParams) -> Result<Joined, JoinError> {
    let hello_failed = |source| JoinError::Hello { server: server.clone(), source: Box::new(source) };
    let (session, secret) = authenticate_server(server, secrets, &params.own.name).await.map_err(hello_failed)?;
    let Some(cluster) = session.cluster else { return Err(JoinError::Uninitialised { server: server.clone() }) };
    let address = &params.own.address;
    let prove = |transcript: &Transcript, request: &[u8]| transcript.prove_joiner(secret, address, request).to_vec();
    session.admit(server, cluster, params, None, prove).await
}

/// Joins the cluster identified by `anchor`, authenticating with the host's declared key.
///
/// # Errors
/// As [`join`].
pub async fn join_declared(
    server: &ServerEntry,
    key: &HostKey,
    anchor: TrustAnchor,
    params: &JoinParams,
) -> Result<Joined, JoinError> {
    let session = send_hello(server, &params.own.name, joining_client(anchor)).await;
    let named = session.and_then(|(session, _)| session.check_name(server));
    let session = named.map_err(|error| not_found(server, "cluster.authority", error))?;
    let address = &params.own.address;
    let prove = |transcript: &Transcript, request: &[u8]| transcript.sign_joiner(key, address, request);
    session.admit(server, anchor.cluster, params, Some(key.public()), prove).await
}

/// Maps `error` for a host that identifies its cluster by CA and did not find that cluster at `server`. `key` names the
/// setting that selects the cluster.
pub(super) fn not_found(server: &ServerEntry, key: &'static str, error: HelloError) -> JoinError {
    let server = server.clone();
    match error {
        HelloError::Connect(PeerConnectError::OtherPeer { source: PeerError::NoNode, .. }) => {
            JoinError::Uninitialised { server }
        }
        HelloError::Connect(PeerConnectError::OtherPeer { source: PeerError::OtherCluster { found, own }, .. }) => {
            JoinError::OtherCluster { key, server, own, found }
        }
        error => JoinError::Hello { server, source: Box::new(error) },
    }
}

impl Joined {
    /// Builds the result from the join reply of a server of `cluster`.
    ///
    /// # Errors
    /// The server refused, or its reply is invalid.
    pub(super) fn from_reply(
        server: &ServerEntry,
        cluster: ClusterId,
        key: &NodeKey,
        reply: AdmitReply,
    ) -> Result<Self, JoinError> {
        let server = || server.clone();
        let admitted = match reply.result {
            Some(Reply::Admitted(admitted)) => admitted,
            Some(Reply::Refused(reason)) => return Err(JoinError::Refused { server: server(), reason }),
            None => return Err(JoinError::Refused { server: server(), reason: "no reason was given".to_owned() }),
        };
        let values = |source| JoinError::InvalidResponse { server: server(), source };
        let members = directory_of(&admitted).map_err(values)?;
        let node = NodeId(admitted.node);
        let epoch = admitted.epoch.parse().map_err(values)?;
        let issued = admitted.issued.unwrap_or_default().into();
        let identity = key.identify(cluster, epoch, node, issued);
        let identity = identity.map_err(|source| JoinError::Identity { server: server(), source })?;
        Ok(Self { identity, raft: directory::raft(admitted.raft), members })
    }
}

/// A completed Hello exchange, with the connection to which its proofs are bound.
struct HelloSession {
    client: JoinClient<Channel>,
    transcript: Transcript,
    /// The server's cluster, or `None` if it is not in one yet.
    cluster: Option<ClusterId>,
    _tasks: ConnectionGuard,
}

impl HelloSession {
    /// Checks that the responding server has the expected name.
    fn check_name(self, server: &ServerEntry) -> Result<Self, HelloError> {
        let found = &self.transcript.server;
        if *found == server.name {
            Ok(self)
        } else {
            Err(HelloError::OtherName { server: server.clone(), found: found.clone() })
        }
    }

    /// Requests admission to `cluster`. `prove` computes the proof from the transcript and the PKCS#10 request.
    async fn admit(
        mut self,
        server: &ServerEntry,
        cluster: ClusterId,
        params: &JoinParams,
        declared: Option<PublicKey>,
        prove: impl FnOnce(&Transcript, &[u8]) -> Vec<u8>,
    ) -> Result<Joined, JoinError> {
        let JoinParams { own, key, previous_epoch, supported_level, role } = params;
        let request = key.request().map_err(|source| JoinError::Identity { server: server.clone(), source })?;
        let admit = AdmitRequest {
            name: own.name.to_string(),
            address: own.address.to_string(),
            proof: prove(&self.transcript, &request),
            request,
            understands: supported_level.0,
            was_in: previous_epoch.map(|epoch| epoch.to_string()),
            role: encode_role(*role).into(),
            declared: declared.map(|key| key.to_string()),
        };
        // The server's own timeout is shorter, so that its more specific error arrives first.
        let reply = match tokio::time::timeout(ADMIT_TIMEOUT + HELLO_TIMEOUT, self.client.admit(admit)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) => {
                return Err(JoinError::Refused { server: server.clone(), reason: describe(&status) });
            }
            Err(_) => return Err(JoinError::TimedOut { server: server.clone() }),
        };
        Joined::from_reply(server, cluster, key, reply)
    }
}

impl From<proto::Issued> for Issued {
    fn from(proto::Issued { authorities, certificate }: proto::Issued) -> Self {
        Self { authorities, certificate }
    }
}

/// Sends Hello and verifies that the server proves one of `secrets`. Returns the session and that secret.
async fn authenticate_server<'a>(
    server: &ServerEntry,
    secrets: &'a Secrets,
    own: &NodeName,
) -> Result<(HelloSession, &'a ClusterSecret), HelloError> {
    let (session, proofs) = send_hello(server, own, unverified_client()).await?;
    // Verify the proof before trusting anything else in the reply.
    let is_proved = |secret: &ClusterSecret| proofs.iter().any(|proof| session.transcript.verify_server(secret, proof));
    let secret = secrets.find(is_proved).ok_or_else(|| HelloError::Secret { server: server.clone() })?;
    Ok((session.check_name(server)?, secret))
}

/// Sends Hello to the address of `server`. Returns the session and the server's unverified proofs.
async fn send_hello(
    server: &ServerEntry,
    own: &NodeName,
    client: ClientConfig,
) -> Result<(HelloSession, Vec<Vec<u8>>), HelloError> {
    let stream = connect::connect(&server.address, Arc::new(client)).await?;
    match tokio::time::timeout(HELLO_TIMEOUT, exchange_hello(stream, server, own)).await {
        Ok(result) => result,
        Err(_) => Err(HelloError::TimedOut { server: server.clone() }),
    }
}

/// Performs the Hello exchange on an open connection. The transcript includes the certificate of that connection.
async fn exchange_hello(
    stream: TlsStream<TcpStream>,
    server: &ServerEntry,
    own: &NodeName,
) -> Result<(HelloSession, Vec<Vec<u8>>), HelloError> {
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let leaf = Hash::of(certificates.first().map_or(&[][..], |certificate| certificate));

    let call_failed = |reason| HelloError::Call { server: server.clone(), reason };
    let (channel, tasks) = connect::channel_over(stream).await.map_err(|error| call_failed(error_chain(&error)))?;
    let mut client = JoinClient::new(channel).max_decoding_message_size(MAX_ADMIT_REPLY_BYTES);
    let nonce = random::<NONCE_BYTES>().to_vec();
    let request = HelloRequest { nonce: nonce.clone(), name: own.to_string() };
    let reply = client.hello(request).await.map_err(|status| call_failed(describe(&status)))?.into_inner();

    let invalid_response =
        |what: InvalidValue| HelloError::InvalidResponse { server: server.clone(), what: what.to_string() };
    let cluster = match reply.cluster.as_str() {
        "" => None,
        cluster => Some(cluster.parse().map_err(invalid_response)?),
    };
    let transcript = Transcript {
        joiner_nonce: nonce,
        server_nonce: reply.nonce,
        leaf,
        joiner: own.clone(),
        server: reply.name.parse().map_err(invalid_response)?,
        cluster: reply.cluster,
        servers: reply.servers,
    };
    Ok((HelloSession { client, transcript, cluster, _tasks: tasks }, reply.proofs))
}

fn directory_of(admitted: &Admitted) -> Result<MemberDirectory, InvalidValue> {
    admitted.members.iter().map(Member::decode).collect::<Result<Vec<_>, _>>().map(MemberDirectory::of)
}
