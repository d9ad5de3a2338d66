//! One TLS connection to one address.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_core::types::Address;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::{KEEPALIVE, KEEPALIVE_TIMEOUT, Tasks};
use crate::pki::{PeerError, TlsError, refusal};

/// How long looking the host up, TCP's handshake and TLS's may take together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// An attempt that somebody waits for has failed by then.
pub const STALE: Duration = CONNECT_TIMEOUT.saturating_add(Duration::from_millis(250));
/// Most bytes on their way to a peer that hasn't read them yet, for each connection.
const WINDOW: u32 = 8 << 20;

/// The reason why there is no connection to an address.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot use this host's own certificate to connect")]
    Own(#[source] TlsError),
    #[error("cannot connect to {address}")]
    Reach { address: Address, source: std::io::Error },
    #[error("cannot connect to {address}: no answer within {} s", CONNECT_TIMEOUT.as_secs())]
    TimedOut { address: Address },
    #[error("cannot agree on TLS with {address}: is it a Blixard agent's port?")]
    Handshake { address: Address, source: std::io::Error },
    #[error("{address} is not the peer that was called")]
    OtherPeer { address: Address, source: PeerError },
    #[error("{address} speaks TLS, but not this protocol: is it a Blixard agent's port?")]
    OtherProtocol { address: Address },
}

/// A TLS connection on which HTTP/2 was agreed.
pub async fn connect(address: &Address, config: Arc<ClientConfig>) -> Result<TlsStream<TcpStream>, ConnectError> {
    let attempt = async {
        let reach = |source| ConnectError::Reach { address: address.clone(), source };
        let tcp = TcpStream::connect(address.as_str()).await.map_err(reach)?;
        tcp.set_nodelay(true).map_err(reach)?;
        // No server looks at this name: the certificate is checked by its URI, or a proof bound to it follows.
        let name = ServerName::try_from("blixard").expect("it is a DNS name");
        let tls = TlsConnector::from(config).connect(name, tcp).await.map_err(|source| match refusal(&source) {
            Some(source) => ConnectError::OtherPeer { address: address.clone(), source },
            None => ConnectError::Handshake { address: address.clone(), source },
        })?;
        if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(ConnectError::OtherProtocol { address: address.clone() });
        }
        Ok(tls)
    };
    let timed_out = |_| ConnectError::TimedOut { address: address.clone() };
    tokio::time::timeout(CONNECT_TIMEOUT, attempt).await.map_err(timed_out)?
}

/// The outcome of an attempt to connect. A channel goes on with its last attempt only when it is used next, perhaps much
/// later. A failure that is `stale` by then says nothing about now, so a new attempt follows.
pub async fn newly<T, E, F>(stale: Duration, connect: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    loop {
        let begun = Instant::now();
        let connected = connect().await;
        if connected.is_ok() || begun.elapsed() < stale {
            return connected;
        }
    }
}

/// The settings of HTTP/2 on such a connection, whose tasks end with `tasks`.
pub fn endpoint<E>(tasks: E) -> Endpoint
where
    E: hyper::rt::Executor<BoxFuture<'static, ()>> + Send + Sync + 'static,
{
    Endpoint::from_static("http://blixard")
        .executor(tasks)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW)
        // One stream whose reader stands still leaves room for others.
        .initial_connection_window_size(4 * WINDOW)
        .http2_max_header_list_size(16 * 1024)
}

/// A connection that is made when it is first used.
pub struct OnDemand {
    open: Box<dyn Fn() -> Channel + Send + Sync>,
    channel: Channel,
    was_used: AtomicBool,
    /// Held by all that go on using the connection.
    lasting: Arc<()>,
}

impl OnDemand {
    pub fn new(open: impl Fn() -> Channel + Send + Sync + 'static) -> Self {
        Self { channel: open(), open: Box::new(open), was_used: AtomicBool::new(false), lasting: Arc::default() }
    }

    pub fn use_it(&self) -> Channel {
        self.was_used.store(true, Ordering::Relaxed);
        self.channel.clone()
    }

    /// The channel. The connection counts as used for as long as the second value lives.
    pub fn go_on_using_it(&self) -> (Channel, Arc<()>) {
        (self.use_it(), self.lasting.clone())
    }

    /// Closes the connection, unless it was used since the last call of this. Calls on it still end.
    pub fn close_if_unused(&mut self) {
        if !std::mem::take(self.was_used.get_mut()) && Arc::strong_count(&self.lasting) == 1 {
            self.channel = (self.open)();
        }
    }
}

/// Whether a call that failed like this had a connection, and may have reached the other side.
pub fn had_connection(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    !causes.any(<dyn std::error::Error>::is::<ConnectError>)
}

/// HTTP/2 over this one connection: all that was checked or proved holds for no other.
pub async fn over(stream: TlsStream<TcpStream>, tasks: &Tasks) -> Result<Channel, tonic::transport::Error> {
    let mut once = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_| {
        let stream = once.take().ok_or_else(|| std::io::Error::other("the connection was lost"));
        async { stream }
    });
    endpoint(tasks.clone()).connect_with_connector(connector).await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn an_attempt_that_failed_while_nobody_waited_is_followed_by_a_new_one() {
        const STALE: Duration = Duration::from_millis(1);
        let (attempts, begun, is_over) = (Cell::new(0), Instant::now(), Notify::new());
        let connect = || async {
            attempts.set(attempts.get() + 1);
            if attempts.get() > 1 {
                return Ok(());
            }
            is_over.notified().await;
            Err("no answer")
        };
        let mut unattended = Box::pin(newly(STALE, connect));
        assert_eq!(unattended.as_mut().now_or_never(), None);
        while begun.elapsed() <= STALE * 2 {
            std::thread::yield_now();
        }
        is_over.notify_one();
        assert_eq!((unattended.await, attempts.replace(0)), (Ok(()), 2));
        is_over.notify_one();
        assert_eq!((newly(Duration::MAX, connect).await, attempts.get()), (Err("no answer"), 1));
    }
}
