//! Keeps the hosts' reports about their providers' routes, for the leader and the API.

use blixard_core::schedule::maintenance::routes::{HostRoutes, RouteReports, replaces};
use blixard_model::types::NodeId;

use super::Handle;

impl Handle {
    /// Replaces the routes of `node`, and drops those of former members.
    pub fn record_routes(&self, node: NodeId, routes: HostRoutes, is_report_complete: bool) {
        if !replaces(self.route_reports.borrow().get(&node), &routes, is_report_complete) {
            return;
        }
        let view = self.view.read();
        self.route_reports.send_modify(|reports| {
            reports.insert(node, routes);
            reports.retain(|node, _| view.state.nodes().contains_key(node));
        });
    }

    pub fn route_reports(&self) -> RouteReports {
        self.route_reports.borrow().clone()
    }
}
