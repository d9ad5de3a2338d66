//! Prometheus metrics and the agent's health endpoint.
//!
//! Nothing is counted between scrapes: each scrape queries the API, like `blixard status` and `blixard top`. Every host
//! reports on itself and its VMs. Only the leader reports on the cluster, so a partitioned server exports no stale
//! data.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use blixard_core::types::NodeName;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{self as proto, Freshness, MAX_REPLY_BYTES};
use http::{StatusCode, header};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::api::{Front, Service};

mod cluster;
mod host;
mod scrape;

use scrape::Sheet;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Timeout for collecting one group of metrics. The default scrape timeout of Prometheus is 10 s.
const PATIENCE: Duration = Duration::from_secs(5);

struct Scraped {
    api: Service,
    host: NodeName,
    /// Serialises scrapes, so that they cannot occupy both runtime threads.
    turn: Semaphore,
}

/// Returns the routes for `/metrics` and `/health`.
pub fn routes(api: Service, host: NodeName) -> Router {
    let scraped = Arc::new(Scraped { api: api.clone(), host, turn: Semaphore::new(1) });
    Router::new().route("/metrics", get(scrape)).with_state(scraped).merge(health(api))
}

/// Returns the `/health` route: is this agent a member with a leader? It is unauthenticated, so it reveals no names.
pub fn health(api: Service) -> Router {
    let answer = async |State(api): State<Service>| match api.own() {
        Ok(own) if own.standing.has_quorum() => (StatusCode::OK, "ok\n"),
        Ok(_) => (StatusCode::SERVICE_UNAVAILABLE, "this host knows no leader: see `blixard status`\n"),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "this host is no member now: see `blixard status`\n"),
    };
    Router::new().route("/health", get(answer)).with_state(api)
}

async fn scrape(State(scraped): State<Arc<Scraped>>) -> Response {
    let _turn = scraped.turn.acquire().await;
    let (own, name) = (scraped.api.own().ok(), scraped.host.as_str());
    let client = || ApiClient::new(Front::new(scraped.api.clone())).max_decoding_message_size(MAX_REPLY_BYTES);
    let leads = own.as_ref().is_some_and(|own| own.leads);
    let (uses, cluster) = tokio::join!(
        in_time(async {
            Ok(client().measure_host(proto::MeasureHostRequest { host: name.to_owned() }).await?.into_inner())
        }),
        in_time(async { if leads { picture(client()).await.map(Some) } else { Ok(None) } }),
    );
    let mut sheet = Sheet::default();
    host::agent(&mut sheet, name, own.as_ref(), uses.is_some() && cluster.is_some());
    if let Some(uses) = uses {
        host::uses(&mut sheet, name, &uses);
    }
    if let Some(picture) = cluster.flatten() {
        picture.enter(&mut sheet);
    }
    ([(header::CONTENT_TYPE, OPEN_METRICS)], sheet.encode()).into_response()
}

async fn in_time<T>(part: impl Future<Output = Result<T, Status>>) -> Option<T> {
    let part = tokio::time::timeout(PATIENCE, part)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("it took too long")));
    part.inspect_err(|error| tracing::warn!(error = error.message(), "a part of the metrics is left out")).ok()
}

async fn picture(mut client: ApiClient<Front>) -> Result<cluster::Picture, Status> {
    let freshness = Freshness::Stale.into();
    Ok(cluster::Picture {
        status: client.status(proto::StatusRequest { freshness }).await?.into_inner(),
        volumes: client.list_volumes(proto::ListVolumesRequest { freshness }).await?.into_inner().volumes,
        losses: client.foresee_loss(proto::ForeseeLossRequest::default()).await?.into_inner().losses,
    })
}

#[cfg(test)]
mod tests;
