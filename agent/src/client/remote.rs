//! Connects to a remote agent over TLS, authenticated as a cluster user.

pub mod hosts_line;
mod selection;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_cluster::pki::user::{self, UserError};
use blixard_cluster::pki::user_port::API_NAME;
use blixard_cluster::pki::{PeerError, refusal};
use blixard_model::types::Address;
use clap::Args;
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use hyper_util::rt::TokioIo;
use rustix::process::Uid;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::SOCKET;

/// The file that makes a machine a cluster host.
pub const HOST_CONFIG: &str = "/etc/blixard/config.toml";
/// The default of `services.blixard.web.port`.
pub const PORT: u16 = 7421;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub struct RemoteArgs {
    /// Connect to a remote host's agent
    ///
    /// The default port is 7421. The environment variable `BLIXARD_HOST` has the same effect.
    #[arg(long, env = "BLIXARD_HOST", hide_env = true, value_name = "HOST[:PORT]", value_parser = address)]
    host: Option<Address>,
    /// Identity file from `blixard user add`
    ///
    /// Defaults to `BLIXARD_IDENTITY` if set, and otherwise to ~/.config/blixard/identity.pem. Without --host, the
    /// command connects to a working host from the file's `Hosts:` line. The default file is used without --host only
    /// if this machine has no agent.
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

#[derive(Clone)]
pub struct Remote {
    pub identity: PathBuf,
    hosts: Hosts,
    /// The listed host that was selected last. It is tried first.
    selected: Arc<Mutex<Option<Address>>>,
}

#[derive(Clone)]
enum Hosts {
    /// From `--host` or `BLIXARD_HOST`.
    Given(Address),
    /// Those in the file of `--identity`.
    Listed,
    /// Those in the default identity file, or in that of `BLIXARD_IDENTITY`.
    ListedImplicitly,
}

/// Opens connections with one identity.
#[derive(Clone)]
struct Dialer {
    identity: PathBuf,
    tls: TlsConnector,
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
    #[error("{address} cannot serve requests: {why}")]
    NotServing { address: Address, why: String },
    #[error("{identity} lists no hosts\nhint: pass --host, or add a line such as `Hosts: alpha beta` to the file")]
    NoHosts { identity: PathBuf },
    #[error("cannot use the host {host:?} in {identity}: {why}\nhint: correct the `Hosts:` line")]
    InvalidHost { identity: PathBuf, host: String, why: String },
    #[error(
        "cannot connect to any host in {identity}: {causes}\n\
         hint: check the file's `Hosts:` line, and that services.blixard.web is enabled and its port is open"
    )]
    NoHostResponds { identity: PathBuf, causes: String },
}

impl RemoteArgs {
    /// Returns `None` if commands use the local agent.
    pub fn remote(self) -> Option<Remote> {
        let from_environment = std::env::var_os("BLIXARD_IDENTITY").filter(|path| !path.is_empty()).map(PathBuf::from);
        let is_requested = from_environment.is_some();
        let is_option = self.identity.is_some();
        let identity = self.identity.or(from_environment).unwrap_or_else(default_identity);
        let is_implied = || {
            let has_no_agent = has_no_agent(Path::new(SOCKET), Path::new(HOST_CONFIG), rustix::process::geteuid());
            if is_requested {
                // On a host, a file of an earlier release applies only to --host.
                has_no_agent || !hosts_line::read(&identity).is_ok_and(|hosts| hosts.is_empty())
            } else {
                has_no_agent && identity.exists()
            }
        };
        let hosts = match self.host {
            Some(address) => Hosts::Given(address),
            None if is_option => Hosts::Listed,
            None if is_implied() => Hosts::ListedImplicitly,
            None => return None,
        };
        Some(Remote { identity, hosts, selected: Arc::default() })
    }
}

fn default_identity() -> PathBuf {
    let named = std::env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    named.unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".config")).join("blixard/identity.pem")
}

/// Returns whether the local socket is absent. For root on a cluster host, that only means that the agent is stopped.
fn has_no_agent(socket: &Path, config: &Path, user: Uid) -> bool {
    let is_root_on_host = user.is_root() && config.exists();
    !is_root_on_host && socket.try_exists().is_ok_and(|exists| !exists)
}

impl Remote {
    /// Returns whether `--host`, `BLIXARD_HOST` or `--identity` requests a remote agent.
    pub fn is_explicit(&self) -> bool {
        !matches!(self.hosts, Hosts::ListedImplicitly)
    }

    /// Returns the given host, or the listed one that was selected last.
    pub fn address(&self) -> Option<Address> {
        match &self.hosts {
            Hosts::Given(address) => Some(address.clone()),
            Hosts::Listed | Hosts::ListedImplicitly => self.selected.lock().expect("no holder panics").clone(),
        }
    }

    /// Returns a channel that reconnects by itself. With listed hosts, each connection selects a host again.
    pub async fn channel(&self) -> Result<Channel, RemoteError> {
        let tls = TlsConnector::from(Arc::new(user::client(&self.identity).map_err(RemoteError::Identity)?));
        let dialer = Dialer { identity: self.identity.clone(), tls };
        if let Hosts::Given(address) = &self.hosts {
            return Ok(dialer.channel_to(address).await?.0);
        }
        let address = self.select(&dialer).await?;
        let first = dialer.open(&address).await?;
        let remote = self.clone();
        let reconnect = move || {
            let remote = remote.clone();
            let dialer = dialer.clone();
            async move { dialer.open(&remote.select(&dialer).await?).await }.boxed()
        };
        channel(first, reconnect).await.map_err(|source| RemoteError::Transport { address, source })
    }

    async fn select(&self, dialer: &Dialer) -> Result<Address, RemoteError> {
        let mut hosts = hosts_line::read(&self.identity)?;
        if hosts.is_empty() {
            return Err(RemoteError::NoHosts { identity: self.identity.clone() });
        }
        let previous = self.address();
        hosts.sort_by_key(|host| Some(host) != previous.as_ref());
        let address = selection::select(dialer, &hosts).await?;
        *self.selected.lock().expect("no holder panics") = Some(address.clone());
        Ok(address)
    }
}

/// Returns a channel over `first`, which the caller opens because tonic hides the cause of a failure.
async fn channel(
    first: TlsStream<TcpStream>,
    reconnect: impl Fn() -> BoxFuture<'static, Result<TlsStream<TcpStream>, RemoteError>> + Send + 'static,
) -> Result<Channel, tonic::transport::Error> {
    let mut first = Some(first);
    let connector = tower::service_fn(move |_| {
        let stream = first.take().map_or_else(&reconnect, |stream| std::future::ready(Ok(stream)).boxed());
        stream.map_ok(TokioIo::new)
    });
    let endpoint = Endpoint::from_static("http://agent")
        .http2_keep_alive_interval(NETWORK_TIMEOUT)
        .keep_alive_timeout(NETWORK_TIMEOUT);
    endpoint.connect_with_connector(connector).await
}

impl Dialer {
    /// Returns a channel to one host, and the status of that host's health check.
    async fn channel_to(&self, address: &Address) -> Result<(Channel, http::StatusCode), RemoteError> {
        let first = self.open(address).await?;
        let dialer = self.clone();
        let target = address.clone();
        let reconnect = move || {
            let dialer = dialer.clone();
            let target = target.clone();
            async move { dialer.open(&target).await }.boxed()
        };
        let refused = |source| RemoteError::Transport { address: address.clone(), source };
        let channel = channel(first, reconnect).await.map_err(refused)?;
        // In TLS 1.3, a client learns only from the first response that its certificate was rejected.
        let request = http::Request::get("/health").body(tonic::body::Body::empty()).expect("the path is valid");
        let health = channel.clone().oneshot(request).await.map_err(refused)?.status();
        Ok((channel, health))
    }

    async fn open(&self, address: &Address) -> Result<TlsStream<TcpStream>, RemoteError> {
        let address = address.clone();
        let identity = self.identity.clone();
        let tcp = with_timeout(TcpStream::connect(address.as_str()))
            .await
            .and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp));
        let tcp = tcp.map_err(|source| RemoteError::Unreachable { address: address.clone(), source })?;
        let name = ServerName::try_from(API_NAME).expect("API_NAME is a valid DNS name");
        with_timeout(self.tls.connect(name, tcp)).await.map_err(|source| match refusal(&source) {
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
    fn root_on_a_host_keeps_using_the_socket_while_the_agent_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let present = dir.path();
        let absent = &dir.path().join("absent");
        let user = Uid::from_raw(1000);
        assert!(has_no_agent(absent, absent, Uid::ROOT) && has_no_agent(absent, present, user));
        assert!(!has_no_agent(absent, present, Uid::ROOT) && !has_no_agent(present, absent, user));
    }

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
