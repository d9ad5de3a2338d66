//! Copies runners from the Nix stores of other hosts, using the same API as the CLI.

use std::sync::Arc;

use blixard_cluster::server::RunnerFetcher;
use blixard_core::schedule::placement::prefetch::Prefetch;
use blixard_host::nix::{self, Archives, PeerFuture};
use blixard_model::types::{InstanceId, NodeName, StorePath};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{BringRunnerRequest, ExplainRequest, Freshness, ReadStoreRequest, StatusRequest};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use tonic::{Code, Status};

use crate::api::{ApiRouter, ApiService};
use crate::reconciler::cleanup::HasDeparted;

pub struct PeerStore {
    own: String,
    api: ApiClient<ApiRouter>,
}

impl PeerStore {
    /// Creates a client for all hosts except `own`.
    pub fn new(own: &NodeName, api: &ApiService) -> Self {
        let api = api.client();
        Self { own: own.to_string(), api }
    }
}

impl RunnerFetcher for PeerStore {
    fn fetch(&self, host: &NodeName, prefetch: &Prefetch) -> BoxFuture<'static, bool> {
        let request = BringRunnerRequest {
            host: host.to_string(),
            runner: prefetch.runner.to_string(),
            updates: prefetch.updates.as_ref().map(ToString::to_string),
        };
        let host = host.clone();
        let mut api = self.api.clone();
        async move {
            let fetched = async { api.bring_runner(request).await?.into_inner().message().await };
            let Err(error) = fetched.await else { return true };
            tracing::warn!(%host, error = error_message(&error), "cannot prefetch a runner");
            false
        }
        .boxed()
    }
}

impl nix::StorePeers for PeerStore {
    fn names(&self) -> PeerFuture<Vec<String>> {
        let own = self.own.clone();
        let mut api = self.api.clone();
        async move {
            let status = api
                .status(StatusRequest { freshness: Freshness::Stale.into() })
                .await
                .map_err(|error| error_message(&error))?;
            let nodes = status.into_inner().nodes.into_iter();
            Ok(nodes.filter(|node| node.alive && node.name != own).map(|node| node.name).collect())
        }
        .boxed()
    }

    fn read(&self, host: &str, runner: &StorePath, paths: &[String]) -> PeerFuture<Archives> {
        let request = ReadStoreRequest { host: host.to_owned(), runner: runner.to_string(), paths: paths.to_vec() };
        let mut api = self.api.clone();
        async move {
            let parts = api.read_store(request).await.map_err(|error| error_message(&error))?.into_inner();
            Ok(parts.map(|part| part.map(|part| part.data).map_err(|error| error_message(&error))).boxed())
        }
        .boxed()
    }
}

/// Looks instances up through the API, because a worker's state has only the instances that are placed on it.
pub fn has_departed(own: &NodeName, api: &ApiService) -> HasDeparted {
    let PeerStore { own, api } = PeerStore::new(own, api);
    Arc::new(move |id: &InstanceId| {
        let own = own.clone();
        let mut api = api.clone();
        let name = id.to_string();
        async move {
            match api.explain(ExplainRequest { vm: name.clone(), freshness: Freshness::Linearizable.into() }).await {
                Ok(reply) => {
                    let mut found = reply.into_inner().instances.into_iter().filter_map(|explained| explained.instance);
                    // A VM may have the same name as the instance.
                    found.all(|shown| shown.name != name || !(shown.node.is_empty() || shown.node == own))
                }
                Err(status) => status.code() == Code::NotFound,
            }
        }
        .boxed()
    })
}

fn error_message(status: &Status) -> String {
    status.message().to_owned()
}
