//! Keeps the host of a rolling reboot up while a provider may still route a floating address to it.
//!
//! Only the servers receive the new holder's report, so the host reads the cluster's status like `blixard node drain`.

use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_model::command::Command;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{Freshness, ProviderRoute, StatusRequest};
use tokio::sync::watch;

use crate::api::{ApiRouter, ApiService};

/// The caller has checked the quorum, and that result must not get old.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct RouteCheck {
    api: ApiClient<ApiRouter>,
    own_routes: watch::Receiver<Vec<ProviderRoute>>,
}

impl RouteCheck {
    pub fn new(api: &ApiService, own_routes: watch::Receiver<Vec<ProviderRoute>>) -> Self {
        Self { api: api.client(), own_routes }
    }

    /// Returns whether this host may reboot now. A provider's error halts the rolling reboot.
    pub(super) async fn allows_reboot(mut self, handle: &Handle) -> bool {
        if self.own_routes.borrow().is_empty() {
            return true;
        }

        let request = StatusRequest { freshness: Freshness::Linearizable.into() };
        let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, self.api.status(request)).await else {
            tracing::warn!("cannot read the status of the providers' routes; delaying the reboot");
            return false;
        };
        let own = status.into_inner().nodes.into_iter().find(|node| node.id == handle.node().0);
        let awaited = own.map_or_default(|node| node.awaited_routes);

        if let Some(failed) = awaited.iter().find(|route| route.has_failed)
            && let Err(error) = handle.propose(Command::HaltReboots { why: Some(failed.reason.clone()) }).await
        {
            tracing::warn!(error = blixard_sys::error_chain(&error), "cannot halt the rolling reboot");
        }
        awaited.is_empty()
    }
}
