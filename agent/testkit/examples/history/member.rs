//! A client that uses the peer protocol. It numbers its requests and retries each on random agents until it gets a
//! response. On request, it also resends a request that already has a response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::{ExpectedPeer, NodeIdentity, member_client};
use blixard_cluster::store::StateStore;
use blixard_core::state::SESSION_WINDOW;
use blixard_daemon::enrollment::Enrollment;
use blixard_history::{Change, Presence, Response};
use blixard_model::command::{self, Command, LogEntry, Reply, RequestIdentity};
use blixard_model::types::{ClientId, Timestamp};
use blixard_proto::peer as proto;
use fastrand::Rng;
use hyper_util::rt::TokioIo;
use proto::forward_reply::Result as Forwarded;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

use crate::vm;

/// Maximum number of attempts per request.
const ATTEMPTS: usize = 60;
/// Timeout of one attempt, in milliseconds. Often too short on purpose, so that a retry overlaps the earlier attempt.
const ATTEMPT_TIMEOUT_MS: std::ops::Range<u64> = 20..700;
/// Delay after a rejected attempt.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Reads the member identity that the clients present from a copy of that member's store.
///
/// # Errors
/// Fails if the copy is missing, unreadable or has no valid identity.
pub fn identity(store: &Path) -> Result<NodeIdentity, String> {
    let failed = |error: &dyn std::error::Error| format!("{}: {}", store.display(), blixard_sys::error_chain(error));
    let opened = StateStore::open(store).map_err(|error| failed(&error))?;
    let kept = opened.ok_or_else(|| format!("{} does not exist", store.display()))?.identity();
    let identity = kept.map_err(|error| failed(&error))?;
    let identity = identity.ok_or_else(|| format!("{} does not belong to a cluster member", store.display()))?;
    Enrollment::decode_unchecked(&identity)
        .map(|enrollment| enrollment.identity)
        .ok_or_else(|| format!("{} contains a corrupt identity", store.display()))
}

pub struct Client {
    addresses: Vec<SocketAddr>,
    tls: Arc<rustls::ClientConfig>,
    channels: BTreeMap<SocketAddr, Channel>,
    request: RequestIdentity,
    pauses: Interval,
    rng: Rng,
}

/// The outcome of one attempt.
enum Attempt {
    Responded(command::CommandResponse),
    /// The request was definitely not accepted.
    Refused,
    Unknown,
}

impl Client {
    pub fn of(identity: &NodeIdentity, addresses: &[SocketAddr], mut rng: Rng) -> Self {
        let client = ClientId(rng.u128(..));
        let request = RequestIdentity::new(client, 0, 0, SESSION_WINDOW);
        let tls = Arc::new(
            member_client(identity, ExpectedPeer::AnyMember).expect("the identity comes from a member's store"),
        );
        let mut pauses = interval(RETRY_DELAY);
        pauses.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { addresses: addresses.to_vec(), tls, channels: BTreeMap::new(), request, pauses, rng }
    }

    /// Submits a change and returns the response, or `None` if the outcome is unknown.
    pub async fn send(&mut self, register: &str, change: Change) -> Option<Response> {
        self.request.sequence += 1;
        self.request.acknowledged = self.request.sequence;
        let mut certain = true;
        for _ in 0..ATTEMPTS {
            match self.attempt(register, change).await {
                Attempt::Responded(response) => {
                    self.request.until = response.index + SESSION_WINDOW;
                    return convert_response(&response);
                }
                Attempt::Unknown => certain = false,
                Attempt::Refused => _ = self.pauses.tick().await,
            }
        }
        certain.then_some(Response::Nothing)
    }

    /// Resends the last request as if its response had been lost, and returns the response, if any.
    pub async fn resend(&mut self, register: &str, change: Change) -> Option<Response> {
        match self.attempt(register, change).await {
            Attempt::Responded(response) => convert_response(&response),
            Attempt::Refused | Attempt::Unknown => None,
        }
    }

    async fn attempt(&mut self, register: &str, change: Change) -> Attempt {
        let address = self.addresses[self.rng.usize(..self.addresses.len())];
        let attempt_timeout = Duration::from_millis(self.rng.u64(ATTEMPT_TIMEOUT_MS));
        let Ok(Some(channel)) = timeout(attempt_timeout, self.channel(address)).await else { return Attempt::Refused };
        let entry = LogEntry {
            at: Timestamp(0),
            decided_in: None,
            request: Some(self.request.clone()),
            command: command_of(register, change),
        };
        let request = proto::ForwardRequest { command: entry.encode(), timeout_ms: 5000, supported_level: 0 };
        let Ok(Ok(reply)) = timeout(attempt_timeout, call(channel, request)).await else {
            self.channels.remove(&address);
            return Attempt::Unknown;
        };
        match reply.result {
            Some(Forwarded::Outcome(outcome)) => {
                postcard::from_bytes(&outcome).map_or(Attempt::Unknown, Attempt::Responded)
            }
            Some(Forwarded::NotLeader(_) | Forwarded::Refused(_)) => Attempt::Refused,
            Some(Forwarded::Unknown(_)) | None => Attempt::Unknown,
        }
    }

    async fn channel(&mut self, address: SocketAddr) -> Option<Channel> {
        if let Some(channel) = self.channels.get(&address) {
            return Some(channel.clone());
        }
        let connect = tower::service_fn({
            let tls = TlsConnector::from(self.tls.clone());
            move |_| {
                let tls = tls.clone();
                async move {
                    let tcp = TcpStream::connect(address).await?;
                    tcp.set_nodelay(true)?;
                    Ok::<_, std::io::Error>(TokioIo::new(tls.connect(ServerName::from(address.ip()), tcp).await?))
                }
            }
        });
        let channel = Endpoint::from_static("http://member").connect_with_connector(connect).await.ok()?;
        self.channels.insert(address, channel.clone());
        Some(channel)
    }
}

async fn call(channel: Channel, request: proto::ForwardRequest) -> Result<proto::ForwardReply, tonic::Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let codec = tonic_prost::ProstCodec::<proto::ForwardRequest, proto::ForwardReply>::default();
    let path = PathAndQuery::from_static("/blixard.peer.v1.Peer/Forward");
    Ok(client.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}

fn command_of(register: &str, change: Change) -> Command {
    let name = register.parse().expect("register names are valid VM names");
    match change {
        Change::Put { value, must } => {
            let must = must.map(|must| match must {
                Presence::Absent => command::Presence::Absent,
                Presence::Present => command::Presence::Present,
            });
            Command::PutVm { name, spec: vm::spec(register, value.content), running: value.running, must }
        }
        Change::SetRunning { running } => Command::SetVmRunning { name, running },
        Change::Remove => Command::RemoveVm { name },
    }
}

/// Converts a response. Returns `None` if the state no longer remembers the request's outcome.
fn convert_response(response: &command::CommandResponse) -> Option<Response> {
    match &response.reply {
        Reply::Done => Some(Response::Done { index: response.index }),
        reply if reply.refusal().is_some() => Some(Response::Refused { index: Some(response.index) }),
        _ => None,
    }
}
