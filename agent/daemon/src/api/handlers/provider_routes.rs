//! Passes the providers' routes in host reports to the core's rule, and returns its result to a host that would reboot.

use blixard_cluster::server::{Handle, now};
use blixard_core::schedule::maintenance::routes::{self, HostRoutes, RouteReport};
use blixard_model::types::{Attempt, NodeName, Timestamp};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::{ApiService, view};

/// It exceeds the interval at which a host repeats its report.
const RECENT_MS: u64 = 15_000;

impl ApiService {
    pub(crate) fn record_routes(&self, host: &NodeName, report: &proto::VolumeReport) {
        let Ok(handle) = self.handle() else { return };
        let Ok(Some(node)) = self.read(|state, _| Some(state.node_named(host)?.0)) else { return };
        handle.record_routes(node, decode(&report.provider_routes), report.is_complete());

        // A timeout changes neither the state nor a report, so nothing else would wake a drain that watches the status.
        if node == handle.node() && has_timed_out(&handle) {
            self.host_reports.send_modify(|_| ());
        }
    }

    pub(crate) async fn awaited_routes(&self, host: &str) -> Result<proto::ListAwaitedRoutesReply, Status> {
        let node = self.find_node(host).await?;
        let reports = self.handle()?.route_reports();
        let routes = self.read(|state, _| view::provider_routes::awaited(state, &reports, node, now().into()))?;
        Ok(proto::ListAwaitedRoutesReply { routes })
    }
}

fn decode(routes: &[proto::ProviderRoute]) -> HostRoutes {
    let decoded = routes.iter().filter_map(|route| {
        let error = (!route.error.is_empty()).then(|| route.error.clone());
        let report = RouteReport { attempt: Attempt(route.attempt), is_routed: route.is_routed, error };
        Some((route.address.parse().ok()?, report))
    });
    decoded.collect()
}

/// Returns whether time alone has recently changed what a drain waits for.
fn has_timed_out(handle: &Handle) -> bool {
    let reports = handle.route_reports();
    let current = now();
    let earlier = Timestamp(current.0.saturating_sub(RECENT_MS));
    let has_changed = handle.read(|state, _| {
        let awaited = |node, at: Timestamp| routes::awaited(state, &reports, node, at.into());
        state.nodes().keys().any(|node| awaited(*node, earlier) != awaited(*node, current))
    });
    has_changed.unwrap_or(false)
}
