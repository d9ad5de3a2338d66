//! Connects to a remote agent over TLS, authenticated as a cluster user.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::user::{self, UserError};
use blixard_cluster::pki::user_port::API_NAME;
use blixard_cluster::pki::{PeerError, refusal};
use blixard_core::types::Address;
use clap::Args;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

/// The default of `services.blixard.web.port`.
const PORT: u16 = 7421;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub struct RemoteArgs {
    /// Connect to a remote host's agent
    ///
    /// The default port is 7421. The environment variable `BLIXARD_HOST` has the same effect.
    #[arg(long, env = "BLIXARD_HOST", hide_env = true, value_name = "HOST[:PORT]", value_parser = address)]
    host: Option<Address>,
    /// Identity file from `blixard user add`, for --host
    ///
    /// Defaults to `BLIXARD_IDENTITY` if set, and otherwise to ~/.config/blixard/identity.pem.
    #[arg(long, requires = "host", value_name = "FILE")]
    identity: Option<PathBuf>,
}

#[derive(Clone)]
pub struct Remote {
    pub address: Address,
    pub identity: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    Identity(UserError),
    #[error(
        "cannot reach {address}\nhint: check that the host is up, services.blixard.web is enabled and its port is open"
    )]
    Unreachable { address: Address, source: io::Error },
    #[error("the TLS handshake with {address} failed\nhint: check the port, and run `blixard status` on that host")]
    Handshake { address: Address, source: io::Error },
    #[error("{address} belongs to a different cluster than {identity}\nhint: specify the correct file with --identity")]
    OtherCluster { address: Address, identity: PathBuf },
    #[error(
        "the certificate of {address} was not issued by the CA in {identity}\n\
         hint: if the CA was rotated, run `blixard cluster authority` on a host and write its output after `Cluster:` in \
         the file"
    )]
    OtherAuthority { address: Address, identity: PathBuf },
    #[error("cannot trust {address}")]
    Untrusted { address: Address, source: PeerError },
    #[error("{address} closed the connection\nhint: use the user port ({PORT} by default), not the cluster port")]
    Transport { address: Address, source: tonic::transport::Error },
}

impl RemoteArgs {
    pub fn remote(self) -> Option<Remote> {
        let default_path = || {
            let named = std::env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
            named
                .unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".config"))
                .join("blixard/identity.pem")
        };
        let identity = self.identity.or_else(|| std::env::var_os("BLIXARD_IDENTITY").map(PathBuf::from));
        Some(Remote { address: self.host?, identity: identity.unwrap_or_else(default_path) })
    }
}

impl Remote {
    pub async fn channel(&self) -> Result<Channel, RemoteError> {
        let tls = TlsConnector::from(Arc::new(user::client(&self.identity).map_err(RemoteError::Identity)?));
        // Make the first connection here, because tonic hides the cause of a failure.
        let mut first = Some(self.open(&tls).await?);
        let remote = self.clone();
        let connector = tower::service_fn(move |_| {
            let first = first.take();
            let remote = remote.clone();
            let tls = tls.clone();
            async move {
                match first {
                    Some(stream) => Ok(TokioIo::new(stream)),
                    None => remote.open(&tls).await.map(TokioIo::new),
                }
            }
        });
        let endpoint = Endpoint::from_static("http://agent")
            .http2_keep_alive_interval(NETWORK_TIMEOUT)
            .keep_alive_timeout(NETWORK_TIMEOUT);
        let channel = endpoint.connect_with_connector(connector).await;
        let refused = |source| RemoteError::Transport { address: self.address.clone(), source };
        let channel = channel.map_err(refused)?;
        // In TLS 1.3, a client learns only from the first response that its certificate was rejected.
        let request = http::Request::get("/health").body(tonic::body::Body::empty()).expect("the path is valid");
        channel.clone().oneshot(request).await.map_err(refused)?;
        Ok(channel)
    }

    async fn open(&self, tls: &TlsConnector) -> Result<TlsStream<TcpStream>, RemoteError> {
        let Self { address, identity } = self.clone();
        let tcp = with_timeout(TcpStream::connect(address.as_str()))
            .await
            .and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp));
        let tcp = tcp.map_err(|source| RemoteError::Unreachable { address: address.clone(), source })?;
        let name = ServerName::try_from(API_NAME).expect("API_NAME is a valid DNS name");
        with_timeout(tls.connect(name, tcp)).await.map_err(|source| match refusal(&source) {
            Some(PeerError::OtherCluster { .. }) => RemoteError::OtherCluster { address, identity },
            Some(PeerError::OtherAuthority) => RemoteError::OtherAuthority { address, identity },
            Some(source) => RemoteError::Untrusted { address, source },
            None => RemoteError::Handshake { address, source },
        })
    }
}

async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(NETWORK_TIMEOUT, step).await?
}

/// Parses a host with an optional port, or the URL of its web UI.
fn address(text: &str) -> Result<Address, String> {
    let host = text.trim().trim_start_matches("https://").split('/').next().unwrap_or_default();
    let spellings = [host.to_owned(), format!("{host}:{PORT}"), format!("[{host}]:{PORT}")];
    let address = spellings.iter().find_map(|spelling| spelling.parse().ok());
    address.ok_or_else(|| {
        format!("expected HOST or HOST:PORT, such as alpha or 10.0.0.1:8443; the default port is {PORT}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_addresses_are_parsed_in_common_forms() {
        for (typed, meant) in [
            ("alpha", "alpha:7421"),
            ("10.0.0.1:8443", "10.0.0.1:8443"),
            ("https://alpha.example.org:7421/#/vms", "alpha.example.org:7421"),
            ("fd00::1", "[fd00::1]:7421"),
            ("[fd00::1]", "[fd00::1]:7421"),
        ] {
            assert_eq!(address(typed).unwrap().as_str(), meant);
        }
        for wrong in ["", "alpha:99999", "http://alpha", "a b"] {
            assert!(address(wrong).is_err(), "{wrong}");
        }
    }
}
