//! The listener for members and joining hosts: TLS 1.3 and HTTP/2, with a limit on every resource.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_model::types::{Hash, NodeId};
use blixard_proto::peer::join_server::JoinServer;
use blixard_proto::peer::peer_server::PeerServer;
use futures_util::future::BoxFuture;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;
use tracing::{debug, warn};

use super::admission::{Challenge, JoinService};
use super::peer::{PeerService, no_certificate};
use super::proxy::{API_PATHS, ApiResponse};
use super::rate_limit::ConnectionPermit;
use super::{
    KEEPALIVE_TIMEOUT, ListenerTls, MAX_ASSIGNMENT_BYTES, MAX_FRAME_BYTES, ROTATION_GRACE_PERIOD,
    SERVER_KEEPALIVE_INTERVAL, Shared,
};
use crate::pki::peer_of;

/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of member connections. Each worker has one to the server that it follows, one to the server that
/// renews its lease, and, for a minute after a proposal, one to the leader.
const MAX_PEERS: usize = 20_000;
/// Maximum lifetime of a connection without a member certificate. A join takes far less.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of calls on an unauthenticated connection. A join needs two.
const MAX_UNAUTHENTICATED_CALLS: u32 = 16;
/// How long a removed node's connection stays open, so that the node learns of its removal.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Maximum message size in the join protocol.
const MAX_JOIN_BYTES: usize = 64 * 1024;
/// Maximum number of concurrent calls per connection, for members and for unauthenticated peers.
const MAX_STREAMS: u32 = 64;
const MAX_UNAUTHENTICATED_STREAMS: u32 = 4;
const MAX_HEADERS: u32 = 16 * 1024;
/// HTTP/2 flow-control window in bytes, per stream and per connection.
const WINDOW_BYTES: u32 = 8 << 20;
const UNAUTHENTICATED_WINDOW_BYTES: u32 = 64 * 1024;
/// Maximum number of streams that a client may open and reset before they are accepted.
const MAX_PENDING_RESETS: usize = 20;
/// Path prefix of the `Peer` service.
const PEER_PATH: &str = "/blixard.peer.v1.Peer/";
/// Minimum interval between warnings about refused connections and requests.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

type ResponseFuture = BoxFuture<'static, Result<ApiResponse, Infallible>>;

/// What is known about the remote end of a connection. Attached to each request.
#[derive(Clone)]
pub struct RemotePeer {
    pub remote: SocketAddr,
    /// The member named in the client certificate, if one was presented.
    pub peer: Option<NodeId>,
    /// SHA-256 of the certificate that this node presented.
    pub leaf: Hash,
    /// The challenge that the caller's next Admit must respond to.
    pub challenge: Arc<Mutex<Option<Challenge>>>,
}

/// Binds the port. `[::]` means all addresses, and falls back to `0.0.0.0` if the kernel has no IPv6.
///
/// # Errors
/// The error from the operating system.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let bound = TcpListener::bind(address).await;
    match &bound {
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await.or(bound)
        }
        _ => bound,
    }
}

/// Accepts connections until the future is dropped.
pub async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let peer = PeerServer::new(PeerService { shared: shared.clone() });
    let join = JoinServer::new(JoinService { shared: shared.clone() });
    let port = Arc::new(Listener {
        peer: peer.max_decoding_message_size(MAX_FRAME_BYTES).max_encoding_message_size(MAX_ASSIGNMENT_BYTES),
        join: join.max_decoding_message_size(MAX_JOIN_BYTES),
        shared,
        peers: Arc::new(Semaphore::new(MAX_PEERS)),
    });
    loop {
        match listener.accept().await {
            Ok((tcp, remote)) => match port.shared.rate_limiter.connect(remote.ip(), Instant::now()) {
                Ok(handshake_permit) => port.shared.tasks.spawn(port.clone().serve(tcp, remote, handshake_permit)),
                Err(error) => port.log_refusal(remote, &error.to_string()),
            },
            Err(error) => {
                warn!(%error, "cannot accept a connection");
                // File descriptors are most likely exhausted, so wait for one to be closed.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

struct Listener {
    peer: PeerServer<PeerService>,
    join: JoinServer<JoinService>,
    shared: Arc<Shared>,
    peers: Arc<Semaphore>,
}

impl Listener {
    async fn serve(self: Arc<Self>, tcp: TcpStream, remote: SocketAddr, handshake_permit: ConnectionPermit) {
        let ListenerTls { tls, cluster } = self.shared.listener_tls.borrow().clone();
        let _ = tcp.set_nodelay(true);
        let handshake = TlsAcceptor::from(tls.config).accept(tcp);
        let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                let reason = match crate::pki::refusal(&error) {
                    Some(refusal) => refusal.to_string(),
                    None => error.to_string(),
                };
                return self.log_refusal(remote, &reason);
            }
            Err(_) => return self.log_refusal(remote, "the TLS handshake timed out"),
        };

        let session = stream.get_ref().1;
        if session.alpn_protocol() != Some(b"h2") {
            return self.log_refusal(remote, "the client uses TLS, but not the Blixard protocol");
        }
        let certificate = session.peer_certificates().and_then(|chain| chain.first()).cloned();
        let peer = match (&certificate, cluster) {
            (Some(certificate), Some((cluster, epoch))) => match peer_of(certificate, cluster, epoch) {
                Ok(peer) => Some(peer),
                Err(error) => return self.log_refusal(remote, &error.to_string()),
            },
            _ => None,
        };

        // Members and unauthenticated peers have separate limits. The permit is held until the connection ends.
        let (_member_permit, _unauthenticated_permit) = if peer.is_some() {
            drop(handshake_permit);
            let Ok(permit) = self.peers.clone().try_acquire_owned() else {
                return self.log_refusal(remote, "too many connections from members");
            };
            (Some(permit), None)
        } else {
            match handshake_permit.into_unauthenticated() {
                Ok(permit) => (None, Some(permit)),
                Err(error) => return self.log_refusal(remote, &error.to_string()),
            }
        };

        let caller = RemotePeer { remote, peer, leaf: tls.leaf, challenge: Arc::default() };
        let call_limit_reached = Arc::new(Notify::new());
        let connection = self.connection(TokioIo::new(stream), caller, call_limit_reached.clone());
        let must_close = async {
            if let (Some(peer), Some(certificate)) = (peer, &certificate) {
                self.wait_for_revocation(peer, certificate).await;
            } else if tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, call_limit_reached.notified()).await.is_ok() {
                self.log_refusal(remote, "too many requests without a member certificate");
            }
        };
        tokio::select! {
            ended = connection => if let Err(error) = ended {
                debug!(%remote, %error, "connection closed");
            },
            () = must_close => {}
        }
    }

    /// Waits until a member is removed or the CA of its certificate is no longer trusted, plus the grace period.
    async fn wait_for_revocation(&self, peer: NodeId, certificate: &[u8]) {
        let distrusted = async {
            self.shared.wait_for_distrust(certificate).await;
            tokio::time::sleep(ROTATION_GRACE_PERIOD).await;
        };
        let removed = async {
            self.shared.wait_for_removal(peer).await;
            tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
        };
        tokio::select! {
            () = distrusted => {}
            () = removed => {}
        }
    }

    async fn connection(
        &self,
        stream: TokioIo<tokio_rustls::server::TlsStream<TcpStream>>,
        caller: RemotePeer,
        call_limit_reached: Arc<Notify>,
    ) -> hyper::Result<()> {
        let is_member = caller.peer.is_some();
        let (window, streams) = if is_member {
            (WINDOW_BYTES, MAX_STREAMS)
        } else {
            (UNAUTHENTICATED_WINDOW_BYTES, MAX_UNAUTHENTICATED_STREAMS)
        };

        let peer = self.peer.clone();
        let join = self.join.clone();
        let shared = self.shared.clone();
        let calls = AtomicU32::new(0);
        let service = service_fn(move |mut request: http::Request<hyper::body::Incoming>| -> ResponseFuture {
            if !is_member && calls.fetch_add(1, Ordering::Relaxed) >= MAX_UNAUTHENTICATED_CALLS {
                call_limit_reached.notify_one();
                return Box::pin(std::future::pending());
            }

            request.extensions_mut().insert(caller.clone());
            // Each service returns `Unimplemented` for an unknown method.
            let is_of = |path| request.uri().path().starts_with(path);
            match caller.peer {
                Some(_) if is_of(PEER_PATH) => tower::Service::call(&mut peer.clone(), request),
                Some(peer) if is_of(API_PATHS) => {
                    let shared = shared.clone();
                    Box::pin(async move { Ok(shared.api(peer, request.map(Body::new)).await) })
                }
                // Refuse before reading the body, which may be large.
                None if is_of(PEER_PATH) => Box::pin(std::future::ready(Ok(no_certificate().into_http()))),
                _ => tower::Service::call(&mut join.clone(), request),
            }
        });

        hyper::server::conn::http2::Builder::new(self.shared.tasks.clone())
            .timer(TokioTimer::new())
            .max_concurrent_streams(streams)
            .max_header_list_size(MAX_HEADERS)
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .max_local_error_reset_streams(MAX_PENDING_RESETS)
            .initial_stream_window_size(window)
            .initial_connection_window_size(window)
            .keep_alive_interval(SERVER_KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .serve_connection(stream, service)
            .await
    }

    fn log_refusal(&self, remote: SocketAddr, reason: &str) {
        self.shared.log_throttle.warn(format_args!("connection from {remote}: {reason}"));
    }
}

/// Limits warnings about peers to one per interval and logs the rest at debug level, so peers cannot flood the journal.
#[derive(Default)]
pub struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    pub fn warn(&self, reason: std::fmt::Arguments<'_>) {
        let mut warned = self.0.lock().expect("the lock is not poisoned");
        if warned.is_none_or(|at| at.elapsed() > WARN_INTERVAL) {
            *warned = Some(Instant::now());
            warn!(%reason, "rejected incoming traffic");
        } else {
            debug!(%reason, "rejected incoming traffic");
        }
    }
}
