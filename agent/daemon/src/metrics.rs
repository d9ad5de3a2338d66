//! Prometheus metrics and the agent's health endpoint. The metrics are defined in `cluster` and `host`.
//!
//! Each scrape queries the API, like `blixard status` and `blixard top`. Every host
//! reports on itself and its VMs. Only the leader reports on the cluster, so a partitioned server exports no stale
//! data.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use blixard_host::net::exchange;
use blixard_host::run_dir::RunDir;
use blixard_model::types::NodeName;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{self as proto, Freshness};
use http::{StatusCode, header};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::api::{ApiRouter, ApiService};

pub(crate) mod cluster;
mod host;
pub(crate) mod scrape;

use scrape::Scrape;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Timeout for collecting one group of metrics. The default scrape timeout of Prometheus is 10 s.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);

struct ScrapeState {
    api: ApiService,
    host: NodeName,
    run_dir: RunDir,
    /// Serialises scrapes, so that they cannot occupy both runtime threads.
    permit: Semaphore,
}

/// Returns the routes for `/metrics` and `/health`.
pub fn routes(api: ApiService, host: NodeName, run_dir: RunDir) -> Router {
    let scraped = Arc::new(ScrapeState { api: api.clone(), host, run_dir, permit: Semaphore::new(1) });
    Router::new().route("/metrics", get(scrape)).with_state(scraped).merge(health(api))
}

/// Returns the `/health` route: is this agent a member with a leader? It is unauthenticated, so it reveals no names.
pub fn health(api: ApiService) -> Router {
    let handler = async |State(api): State<ApiService>| match api.member_status() {
        Ok(own) if own.raft_status.has_quorum() => (StatusCode::OK, "ok\n"),
        Ok(_) => (StatusCode::SERVICE_UNAVAILABLE, "this host has no leader; see `blixard status`\n"),
        Err(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "this host is not currently a cluster member; see `blixard status`\n")
        }
    };
    Router::new().route("/health", get(handler)).with_state(api)
}

async fn scrape(State(scraped): State<Arc<ScrapeState>>) -> Response {
    let _permit = scraped.permit.acquire().await;

    let own = scraped.api.member_status().ok();
    let name = scraped.host.as_str();
    let leads = own.as_ref().is_some_and(|own| own.is_leader);
    let (usage, cluster) = tokio::join!(
        with_timeout(async {
            let request = proto::MeasureHostRequest { host: name.to_owned() };
            Ok(scraped.api.client().measure_host(request).await?.into_inner())
        }),
        with_timeout(async { if leads { cluster_metrics(scraped.api.client()).await.map(Some) } else { Ok(None) } }),
    );
    let is_complete = usage.is_some() && cluster.is_some();

    let mut output = Scrape::default();
    host::agent(&mut output, name, own.as_ref(), is_complete);
    host::copies(&mut output, name, &scraped.api.relay_statuses(&scraped.host));
    host::suspension(&mut output, name, scraped.api.suspension().borrow().as_ref());
    host::network(&mut output, name, &exchange::NetworkStatus::read(&scraped.run_dir));
    if let Some(usage) = usage {
        host::usage(&mut output, name, &usage);
    }
    if let Some(metrics) = cluster.flatten() {
        metrics.record(&mut output);
    }
    ([(header::CONTENT_TYPE, OPEN_METRICS)], output.encode()).into_response()
}

async fn with_timeout<T>(part: impl Future<Output = Result<T, Status>>) -> Option<T> {
    let part = tokio::time::timeout(COLLECT_TIMEOUT, part)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
    part.inspect_err(|error| tracing::warn!(error = error.message(), "some metrics are left out of the scrape")).ok()
}

async fn cluster_metrics(mut client: ApiClient<ApiRouter>) -> Result<cluster::ClusterMetrics, Status> {
    let freshness = Freshness::Stale.into();
    Ok(cluster::ClusterMetrics {
        status: client.status(proto::StatusRequest { freshness }).await?.into_inner(),
        volumes: client.list_volumes(proto::ListVolumesRequest { freshness }).await?.into_inner().volumes,
        losses: client.foresee_loss(proto::ForeseeLossRequest::default()).await?.into_inner().losses,
    })
}

#[cfg(test)]
mod tests;
