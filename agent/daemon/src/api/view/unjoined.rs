//! Finds the servers that a host's configuration lists, and that have never joined the cluster.

use std::collections::BTreeMap;

use blixard_core::state::{EventKind, NodeEvent, State};
use blixard_core::types::NodeName;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// Returns a problem for each such server. `listed` has the listed servers, each with one host that lists it.
pub fn problems(state: &State, mut listed: BTreeMap<NodeName, NodeName>) -> Vec<Problem> {
    listed.retain(|server, _| state.node_named(server).is_none());
    // A removed server may stay listed. Only its event has its name, and old events are evicted.
    let mut unnamed_removals = state.newest_node().0.saturating_sub(state.nodes().len() as u64);
    for (_, event) in state.events_after(0) {
        if listed.is_empty() || unnamed_removals == 0 {
            break;
        }
        if let EventKind::Node { node, what: NodeEvent::Removed } = event.what {
            listed.remove(&node);
            unnamed_removals -= 1;
        }
    }
    if listed.len() as u64 <= unnamed_removals {
        return Vec::new();
    }
    listed.iter().map(|(server, host)| problem(server, host)).collect()
}

fn problem(server: &NodeName, host: &NodeName) -> Problem {
    let problem = Problem::new(
        ProblemCode::ServerNotJoined,
        Subject::Host(server.as_str()),
        format!("{server} is listed in cluster.servers on {host}, but has not joined the cluster"),
        format!("start {server}, and run `blixard status` there for the cause; or remove it from the list"),
    );
    Problem { reporter: host.to_string(), ..problem }
}
