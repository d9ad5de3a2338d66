//! Serves the user and metrics ports, if configured. Failures are reported and retried.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use blixard_cluster::pki::user_port::{self, API_NAME};
use blixard_cluster::transport;
use blixard_core::state::CredentialHash;
use blixard_host::run_dir::RunDir;
use blixard_model::types::{Hash, NodeName};
use http::StatusCode;
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::LazyConfigAcceptor;

use crate::api::ApiService;
use crate::config::Config;
use crate::{http_listener, metrics};

/// Interval for retrying a failed bind and for reloading the browser certificate.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct PortServer {
    api: ApiService,
    host: NodeName,
    /// The TLS configuration from the last successful load of the configured certificate.
    configured_tls: watch::Sender<Option<Arc<ServerConfig>>>,
}

/// Serves the ports until the returned tasks are stopped.
pub fn open(config: &Config, api: &ApiService, for_users: &Router) -> JoinSet<()> {
    let ports = PortServer { api: api.clone(), host: config.name().clone(), configured_tls: watch::Sender::default() };
    let mut tasks = JoinSet::new();

    if let Some(web) = config.web.clone() {
        if let Some((certificate, key)) = web.certificate_file.zip(web.key_file) {
            tasks.spawn(ports.clone().reload_certificate(certificate, key));
        }
        let ports = ports.clone();
        let routes = for_users.clone().merge(metrics::health(api.clone()));
        tasks.spawn(async move {
            let listener = ports.listen("web.listen", web.listen.into_inner()).await;
            http_listener::accept(listener, |tcp| ports.clone().serve_user(tcp, routes.clone())).await;
        });
    }

    if let Some(metrics) = config.metrics.clone() {
        let routes = metrics::routes(api.clone(), config.name().clone(), RunDir::new(&config.node.run_dir));
        tasks.spawn(async move {
            let listener = ports.listen("metrics.listen", metrics.listen.into_inner()).await;
            http_listener::accept(listener, |tcp| {
                http_listener::serve_connection(tcp, routes.clone(), http::Extensions::new())
            })
            .await;
        });
    }

    tasks
}

impl PortServer {
    async fn listen(&self, key: &'static str, address: SocketAddr) -> TcpListener {
        loop {
            let bound = transport::bind(address).await;
            let fault = |error| format!("{} cannot listen on {address} ({key}): {error}", self.host);
            self.set_fault(key, bound.as_ref().err().map(fault));
            if let Ok(listener) = bound {
                return listener;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reloads the certificate periodically, so that a renewal requires no restart.
    async fn reload_certificate(self, certificate: PathBuf, key: PathBuf) {
        loop {
            let read = user_port::from_pem_files(&certificate, &key);
            let fault = |error| {
                format!("{} cannot load its web UI certificate: {}", self.host, blixard_sys::error_chain(error))
            };
            self.set_fault("web.certificate_file", read.as_ref().err().map(|error| fault(error)));
            if let Ok((tls, expires)) = read {
                self.configured_tls.send_replace(Some(tls));
                self.api.ports().send_modify(|ports| ports.certificate_expires = expires);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records or clears the fault of the setting `key`. New faults are logged.
    fn set_fault(&self, key: &'static str, fault: Option<String>) {
        self.api.ports().send_modify(|ports| match fault {
            Some(error) if ports.faults.get(key) != Some(&error) => {
                tracing::error!(error, "cannot serve a port as configured");
                ports.faults.insert(key, error);
            }
            Some(_) => {}
            None => _ = ports.faults.remove(key),
        });
    }

    async fn serve_user(self, tcp: TcpStream, routes: Router) {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let mut first = [0];
        let Ok(Ok(1)) = timeout_at(deadline, tcp.peek(&mut first)).await else { return };

        // HTTP starts with a method name, TLS with byte 22. Browsers try plain HTTP when `HOST:PORT` is typed.
        if first[0].is_ascii_uppercase() {
            let refusal =
                (StatusCode::BAD_REQUEST, "This port requires TLS. Use an address that starts with https://\n");
            return http_listener::serve_connection(tcp, Router::new().fallback(refusal), http::Extensions::new())
                .await;
        }

        let handshake = async {
            let begun = LazyConfigAcceptor::new(Acceptor::default(), tcp).await.ok()?;
            let tls = self.tls_for(&begun.client_hello())?;
            begun.into_stream(tls).await.ok()
        };
        let Ok(Some(stream)) = timeout_at(deadline, handshake).await else { return };

        let mut extensions = http::Extensions::new();
        if let Some([certificate, ..]) = stream.get_ref().1.peer_certificates() {
            extensions.insert(CredentialHash::Certificate(Hash::of(certificate)));
        }
        http_listener::serve_connection(stream, routes, extensions).await;
    }

    /// Returns the TLS configuration for a client, or `None` if this host has no suitable certificate yet.
    fn tls_for(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        if hello.server_name() != Some(API_NAME) {
            let configured = self.configured_tls.borrow().clone();
            return configured.or_else(|| user_port::for_browsers(&*self.api.identity()?));
        }

        let api_identity = self.api.ports().borrow().api_identity.clone();
        let identity = match api_identity {
            Some(identity) if !user_port::needs_node_certificate(hello) => identity,
            _ => self.api.identity()?,
        };
        user_port::for_api_clients(&identity)
    }
}
