//! Outgoing TLS and HTTP/2 connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_model::types::Address;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::{CLIENT_KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, TaskGroup};
use crate::pki::{PeerError, TlsError, refusal};

/// Combined timeout for name resolution and the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// An attempt that is being polled has failed by this time, so a later failure is stale.
pub const STALE_AFTER: Duration = CONNECT_TIMEOUT.saturating_add(Duration::from_millis(250));
/// HTTP/2 flow-control window per stream, in bytes.
const WINDOW_BYTES: u32 = 8 << 20;

/// An error while connecting to an address.
#[derive(Debug, thiserror::Error)]
pub enum PeerConnectError {
    #[error("cannot use this host's certificate to connect")]
    Own(#[source] TlsError),
    #[error("cannot connect to {address}")]
    Reach { address: Address, source: std::io::Error },
    #[error("cannot connect to {address}: timed out after {} s", CONNECT_TIMEOUT.as_secs())]
    TimedOut { address: Address },
    #[error("cannot complete the TLS handshake with {address} (check that this is a Blixard agent's port)")]
    Handshake { address: Address, source: std::io::Error },
    #[error("{address} is not the expected peer")]
    OtherPeer { address: Address, source: PeerError },
    #[error("{address} accepts TLS, but not the Blixard protocol (check that this is a Blixard agent's port)")]
    OtherProtocol { address: Address },
}

/// Opens a TLS connection and checks that HTTP/2 was negotiated.
pub async fn connect(address: &Address, config: Arc<ClientConfig>) -> Result<TlsStream<TcpStream>, PeerConnectError> {
    let attempt = async {
        let reach = |source| PeerConnectError::Reach { address: address.clone(), source };
        let tcp = TcpStream::connect(address.as_str()).await.map_err(reach)?;
        tcp.set_nodelay(true).map_err(reach)?;
        // The name is ignored: the certificate is verified by its URI, or by a later proof that is bound to it.
        let name = ServerName::try_from("blixard").expect("the constant is a valid DNS name");
        let tls = TlsConnector::from(config).connect(name, tcp).await.map_err(|source| match refusal(&source) {
            Some(source) => PeerConnectError::OtherPeer { address: address.clone(), source },
            None => PeerConnectError::Handshake { address: address.clone(), source },
        })?;
        if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(PeerConnectError::OtherProtocol { address: address.clone() });
        }
        Ok(tls)
    };
    let timed_out = |_| PeerConnectError::TimedOut { address: address.clone() };
    tokio::time::timeout(CONNECT_TIMEOUT, attempt).await.map_err(timed_out)?
}

/// Runs `connect`, and retries if it fails after `stale` or longer. A channel polls its pending attempt only when it is
/// next used, which may be much later, and such an old failure says nothing about the present.
pub async fn retry_if_stale<T, E, F>(stale: Duration, connect: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    loop {
        let started = Instant::now();
        let connected = connect().await;
        if connected.is_ok() || started.elapsed() < stale {
            return connected;
        }
    }
}

/// Returns the HTTP/2 settings for a peer connection whose tasks run on `tasks`.
pub fn endpoint<E>(tasks: E) -> Endpoint
where
    E: hyper::rt::Executor<BoxFuture<'static, ()>> + Send + Sync + 'static,
{
    Endpoint::from_static("http://blixard")
        .executor(tasks)
        .http2_keep_alive_interval(CLIENT_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        // Larger than the stream window, so that one stalled stream does not block the others.
        .initial_connection_window_size(4 * WINDOW_BYTES)
        .http2_max_header_list_size(16 * 1024)
}

/// A connection that is opened on first use.
pub struct LazyChannel {
    open: Box<dyn Fn() -> Channel + Send + Sync>,
    channel: Channel,
    was_used: AtomicBool,
    /// Cloned by every long-lived user of the connection.
    guard: Arc<()>,
}

impl LazyChannel {
    pub fn new(open: impl Fn() -> Channel + Send + Sync + 'static) -> Self {
        Self { channel: open(), open: Box::new(open), was_used: AtomicBool::new(false), guard: Arc::default() }
    }

    pub fn acquire(&self) -> Channel {
        self.was_used.store(true, Ordering::Relaxed);
        self.channel.clone()
    }

    /// Returns the channel and a guard. The connection counts as in use while the guard lives.
    pub fn acquire_with_guard(&self) -> (Channel, Arc<()>) {
        (self.acquire(), self.guard.clone())
    }

    /// Closes the connection unless it was used since the previous call. RPCs in flight still complete.
    pub fn close_if_unused(&mut self) {
        if !std::mem::take(self.was_used.get_mut()) && Arc::strong_count(&self.guard) == 1 {
            self.channel = (self.open)();
        }
    }
}

/// Returns whether a call that failed with `error` had a connection, and so may have reached the peer.
pub fn had_connection(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    !causes.any(<dyn std::error::Error>::is::<PeerConnectError>)
}

/// Runs HTTP/2 over `stream` without reconnecting, because checks and proofs are valid only for this connection.
pub async fn channel_over(stream: TlsStream<TcpStream>) -> Result<(Channel, ConnectionGuard), tonic::transport::Error> {
    let mut once = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_| {
        let stream = once.take().ok_or_else(|| std::io::Error::other("the connection was lost"));
        async { stream }
    });
    let tasks = ConnectionGuard(TaskGroup::default());
    let channel = endpoint(tasks.0.clone()).connect_with_connector(connector).await?;
    Ok((channel, tasks))
}

/// Cancels the tasks of one connection when dropped.
pub struct ConnectionGuard(TaskGroup);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.begin_close();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_stale_connect_failure_is_retried() {
        const STALE_AFTER: Duration = Duration::from_millis(1);
        let attempts = Cell::new(0);
        let started = Instant::now();
        let is_over = Notify::new();
        let connect = || async {
            attempts.set(attempts.get() + 1);
            if attempts.get() > 1 {
                return Ok(());
            }
            is_over.notified().await;
            Err("no answer")
        };
        let mut unattended = Box::pin(retry_if_stale(STALE_AFTER, connect));
        assert_eq!(unattended.as_mut().now_or_never(), None);
        while started.elapsed() <= STALE_AFTER * 2 {
            std::thread::yield_now();
        }
        is_over.notify_one();
        assert_eq!((unattended.await, attempts.replace(0)), (Ok(()), 2));
        is_over.notify_one();
        assert_eq!((retry_if_stale(Duration::MAX, connect).await, attempts.get()), (Err("no answer"), 1));
    }
}
