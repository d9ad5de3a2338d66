//! An HTTP listener for untrusted clients, with limits on all resources.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use blixard_cluster::transport::origin_of;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tower::ServiceExt as _;

/// Maximum connections: in total, and per address.
const MAX_CONNECTIONS: (usize, usize) = (512, 64);
const MAX_STREAMS: u32 = 128;
const MAX_HEAD_BYTES: u16 = 32 << 10;
/// The HTTP/2 connection flow-control window.
const WINDOW_BYTES: u32 = 256 << 10;
/// How long an unauthenticated connection accepts requests, and the grace period for its last responses.
const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(40);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an authenticated connection accepts requests. Open streams continue afterwards.
const AUTHENTICATED_LIFETIME: Duration = Duration::from_secs(3600);
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// Marks a response to an authenticated client, which extends the lifetime of its connection.
#[derive(Clone, Copy)]
pub struct Authenticated;

/// Calls `serve` for each connection within the limits. Dropping the future closes all connections.
pub async fn accept<F>(listener: TcpListener, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let mut origins = HashMap::<_, IpAddr>::new();
    loop {
        let accepted = listener.accept().await;
        while let Some(ended) = connections.try_join_next_with_id() {
            origins.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
        }
        let Ok((tcp, remote)) = accepted else {
            // Most likely the process is out of file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let origin = origin_of(remote.ip());
        let of_origin = origins.values().filter(|other| **other == origin).count();
        if origins.len() < MAX_CONNECTIONS.0 && of_origin < MAX_CONNECTIONS.1 && tcp.set_nodelay(true).is_ok() {
            origins.insert(connections.spawn(serve(tcp)).id(), origin);
        }
    }
}

/// Serves HTTP/1.1 or HTTP/2 on one connection, adding `extensions` to each request.
pub async fn serve_connection(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    routes: Router,
    extensions: http::Extensions,
) {
    let is_authenticated = Arc::new(AtomicBool::new(false));
    let service = service_fn(|mut request: http::Request<Incoming>| {
        request.extensions_mut().extend(extensions.clone());
        let response = routes.clone().oneshot(request);
        let is_authenticated = is_authenticated.clone();
        async move {
            response.await.inspect(|response| {
                is_authenticated.fetch_or(response.extensions().get::<Authenticated>().is_some(), Ordering::Relaxed);
            })
        }
    });

    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).max_buf_size(MAX_HEAD_BYTES.into());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES.into())
        .initial_connection_window_size(WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL);
    let mut served = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(connection), service));

    // Connection errors are ignored: they concern only the client.
    if timeout(UNAUTHENTICATED_LIFETIME, &mut served).await.is_ok() {
        return;
    }
    if is_authenticated.load(Ordering::Relaxed) && timeout(AUTHENTICATED_LIFETIME, &mut served).await.is_ok() {
        return;
    }

    served.as_mut().graceful_shutdown();
    if timeout(DRAIN_TIMEOUT, &mut served).await.is_err() && is_authenticated.load(Ordering::Relaxed) {
        drop(served.await);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn an_address_at_its_connection_limit_does_not_block_others() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(accept(listener, |tcp| serve_connection(tcp, Router::new(), http::Extensions::new())));
        let get = async |from: &str| {
            let socket = TcpSocket::new_v4()?;
            socket.bind(from.parse().unwrap())?;
            let mut tcp = socket.connect(address).await?;
            tcp.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await?;
            tcp.read_u8().await.map(|_| tcp)
        };
        let mut open = Vec::new();
        for _ in 0..MAX_CONNECTIONS.1 {
            open.push(get("127.0.0.2:0").await.unwrap());
        }
        assert!(get("127.0.0.2:0").await.is_err());
        assert!(get("127.0.0.3:0").await.is_ok());
    }
}
