//! Keeps the host of a rolling reboot up while a provider may still route a floating address to it.
//!
//! Only the servers receive the new holder's report, so the host requests the result from one of them.

use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_model::command::Command;
use blixard_model::types::NodeName;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{AwaitedRoute, Freshness, ListAwaitedRoutesRequest, ProviderRoute, StatusRequest};
use blixard_proto::compat::is_outdated_agent;
use tokio::sync::watch;
use tonic::Status;

use crate::api::{ApiRouter, ApiService};

/// The caller has checked the quorum, and that result must not get old.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct RouteCheck {
    host: NodeName,
    api: ApiClient<ApiRouter>,
    own_routes: watch::Receiver<Vec<ProviderRoute>>,
}

impl RouteCheck {
    pub fn new(host: NodeName, api: &ApiService, own_routes: watch::Receiver<Vec<ProviderRoute>>) -> Self {
        Self { host, api: api.client(), own_routes }
    }

    /// Returns whether this host may reboot now. A provider's error halts the rolling reboot.
    pub(super) async fn allows_reboot(mut self, handle: &Handle) -> bool {
        if self.own_routes.borrow().is_empty() {
            return true;
        }

        let Ok(Ok(awaited)) = tokio::time::timeout(REQUEST_TIMEOUT, self.awaited()).await else {
            tracing::warn!("cannot read the status of the providers' routes; delaying the reboot");
            return false;
        };

        if let Some(failed) = awaited.iter().find(|route| route.has_failed)
            && let Err(error) = handle.propose(Command::HaltReboots { why: Some(failed.reason.clone()) }).await
        {
            tracing::warn!(error = blixard_sys::error_chain(&error), "cannot halt the rolling reboot");
        }
        awaited.is_empty()
    }

    async fn awaited(&mut self) -> Result<Vec<AwaitedRoute>, Status> {
        match self.api.list_awaited_routes(ListAwaitedRoutesRequest { host: self.host.to_string() }).await {
            // Servers of 0.5.0 have the routes only in their status.
            Err(error) if is_outdated_agent(&error) => {
                let status = self.api.status(StatusRequest { freshness: Freshness::Linearizable.into() }).await?;
                let own = status.into_inner().nodes.into_iter().find(|node| node.name == self.host.as_str());
                Ok(own.map_or_default(|node| node.awaited_routes))
            }
            reply => Ok(reply?.into_inner().routes),
        }
    }
}
