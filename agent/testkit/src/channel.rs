//! A gRPC channel: one HTTP/2 connection over TLS.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

/// Keepalive interval and timeout, the same as between members.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3));

/// Timeout of a unary call, which exceeds that of any proposal. A test then fails with the call's name instead of hanging.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a channel that connects on first use and reconnects after a failure.
pub fn connect(address: SocketAddr, config: Arc<ClientConfig>) -> Channel {
    connect_from(Ipv4Addr::UNSPECIFIED, address, config)
}

/// Like [`connect`], from the given local address.
pub fn connect_from(own: Ipv4Addr, address: SocketAddr, config: Arc<ClientConfig>) -> Channel {
    let connect = tower::service_fn(move |_| {
        let tls = TlsConnector::from(config.clone());
        async move {
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::new(IpAddr::V4(own), 0))?;
            let tcp = socket.connect(address).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::from(address.ip());
            Ok::<_, std::io::Error>(TokioIo::new(tls.connect(name, tcp).await?))
        }
    });
    Endpoint::from_static("http://member")
        .http2_keep_alive_interval(KEEPALIVE.0)
        .keep_alive_timeout(KEEPALIVE.1)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connect)
}

/// Makes a unary call.
pub async fn call<Q, R>(channel: &Channel, path: &'static str, request: Q) -> Result<R, String>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    let mut client = ready(channel).await?;
    let codec = tonic_prost::ProstCodec::<Q, R>::default();
    let reply = client.unary(tonic::Request::new(request), PathAndQuery::from_static(path), codec);
    let reply = tokio::time::timeout(CALL_TIMEOUT, reply).await.map_err(|_| format!("{path} timed out"))?;
    reply.map(tonic::Response::into_inner).map_err(|status| status.to_string())
}

/// Waits until the channel can accept a call, and returns a client.
pub async fn ready(channel: &Channel) -> Result<Grpc<Channel>, String> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.map_err(|error| blixard_sys::error_chain(&error))?;
    Ok(client)
}
