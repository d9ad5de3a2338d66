//! `blixard web`: proxies a browser's requests for the web UI to the agent, as the user who runs the command.
//!
//! Any local account can connect to the port. The link therefore contains a key, which the first browser exchanges for
//! its own, so a link found later in a history is useless.

use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get};
use axum::{Extension, Router};
use blixard_cluster::pki::user::{generate_password, password_hash};
use blixard_daemon::http_listener::{self, Authenticated};
use blixard_daemon::web::bearer;
use blixard_model::types::Hash;
use clap::Args;
use http::{StatusCode, header};
use tokio::net::TcpListener;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::client::{ApiConnection, GlobalOptions, connection};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

mod sockets;

use sockets::Tickets;

const DEFAULT_PORT: u16 = 7423;
const LINK_TTL: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub struct WebArgs {
    /// Port to listen on at 127.0.0.1 [default: 7423, or a free port if 7423 is in use]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    options: WriteOptions,
}

/// The hash of the only valid key.
#[derive(Clone, Copy)]
enum Key {
    Link { hash: Hash, until: Instant },
    Browser(Hash),
}

#[derive(Clone)]
struct ProxyState {
    agent: ApiConnection,
    key: Arc<Mutex<Key>>,
    tickets: Tickets,
}

/// Serves the web UI until the process is terminated.
pub async fn web(WebArgs { port, options }: &WebArgs) -> CliResult {
    let agent = connection(options.path()).await.map_err(CliError::Connect)?;
    let page = forward(agent.clone(), Request::default()).await;
    if !page.headers().contains_key(header::CONTENT_SECURITY_POLICY) {
        return Err(CliError::NoWebUi { agent: GlobalOptions::describe(options.path()) });
    }

    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(DEFAULT_PORT))).await {
        Err(_) if port.is_none() => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await,
        bound => bound,
    };
    let listener = listener.map_err(CliError::Listen)?;
    let address = listener.local_addr().map_err(CliError::Listen)?;

    let link_key = generate_password();
    let link = format!("http://{address}/#link={link_key}");
    let _ = options.output.print_result(&link, || serde_json::json!({ "link": link }))?;
    eprintln!(
        "Open this link within 10 minutes; it is valid once. The web UI is served until you press Ctrl-C.\n\
         From another machine, forward the port first: ssh -L {}:{address} THIS-HOST",
        address.port()
    );

    let key = Key::Link { hash: password_hash(&link_key), until: Instant::now() + LINK_TTL };
    // The HTML document is public. gRPC calls are not forwarded.
    let document = get(async |State(proxy): State<ProxyState>, request: Request| forward(proxy.agent, request).await);
    let tickets = Tickets::default();
    let routes = Router::new()
        .route("/", document)
        .route("/page/{*rest}", any(authenticate))
        .route("/sockets/{ticket}", get(sockets::redeem).with_state(tickets.clone()))
        .with_state(ProxyState { agent, key: Arc::new(Mutex::new(key)), tickets });

    http_listener::accept(listener, |tcp| {
        http_listener::serve_connection(tcp, routes.clone(), http::Extensions::new())
    })
    .await;
    Ok(ExitCode::SUCCESS)
}

impl Key {
    /// Returns whether a browser's key is valid. It becomes valid when it is the first one presented with the link key.
    fn admits(&mut self, own: Hash, link: Option<Hash>, now: Instant) -> bool {
        if let (Self::Link { hash, until }, Some(link)) = (*self, link)
            && hash.constant_time_eq(&link)
            && now < until
        {
            *self = Self::Browser(own);
        }
        matches!(self, Self::Browser(hash) if hash.constant_time_eq(&own))
    }
}

async fn authenticate(State(proxy): State<ProxyState>, request: Request) -> Response {
    let link = request.headers().get("blixard-link").and_then(|key| key.to_str().ok()).map(password_hash);
    let admits =
        |own| proxy.key.lock().expect("nothing panics while it holds this lock").admits(own, link, Instant::now());
    if !bearer(request.headers()).map(password_hash).is_some_and(admits) {
        return (StatusCode::UNAUTHORIZED, "this link was already used or has expired; run `blixard web` again")
            .into_response();
    }
    let accepts_ticket = request.headers().contains_key(sockets::TICKET);
    let mut response = forward(proxy.agent, request).await;
    if accepts_ticket && response.status().is_success() {
        response = proxy.tickets.issue(response);
    }
    (Extension(Authenticated), response).into_response()
}

async fn forward(agent: ApiConnection, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let kept = [header::ACCEPT_ENCODING, header::CONTENT_TYPE].into_iter();
    head.headers = kept.filter_map(|name| Some((name.clone(), head.headers.remove(name)?))).collect();
    head.version = http::Version::HTTP_2;
    match agent.oneshot(http::Request::from_parts(head, Body::new(body))).await {
        Ok(response) => response.into_response(),
        Err(error) => {
            (StatusCode::BAD_GATEWAY, format!("the agent is unreachable: {}", blixard_sys::error_chain(&error)))
                .into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_admits_one_browser_before_it_expires() {
        let link = password_hash("link");
        let now = Instant::now();
        let mut key = Key::Link { hash: link, until: now + LINK_TTL };
        let [first, second] = ["first", "second"].map(password_hash);
        assert!(!key.admits(link, None, now) && !key.admits(first, Some(first), now));
        assert!(!key.admits(first, Some(link), now + LINK_TTL));
        assert!(key.admits(first, Some(link), now) && key.admits(first, None, now + LINK_TTL));
        assert!(!key.admits(second, Some(link), now) && !key.admits(link, None, now));
    }
}
