//! Finds the servers that a host's configuration lists, and that have never joined the cluster.

use std::collections::BTreeMap;

use blixard_core::state::{EventKind, NodeEvent, State};
use blixard_model::types::NodeName;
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
    let (code, finding) = match unnamed_removals {
        0 => (ProblemCode::ServerNotJoined, "has not joined the cluster"),
        _ => (ProblemCode::ServerNotMember, "was removed or has not joined the cluster"),
    };
    let problems = listed.iter().map(|(server, host)| Problem {
        reporter: host.to_string(),
        ..Problem::new(
            code,
            Subject::Host(server.as_str()),
            format!("{server} is listed in cluster.servers on {host}, but {finding}"),
            format!(
                "if {server} should join, run `blixard status` there for the cause; otherwise remove it from the list"
            ),
        )
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use blixard_core::state::MAX_EVENTS;
    use blixard_model::command::Command;
    use blixard_model::types::{Availability, NodeId, NodeRole};
    use blixard_testkit::fixture::{found, host, initial_state};

    use super::*;

    #[test]
    fn a_removed_server_is_no_error_even_after_its_event_is_evicted() {
        let name = |number| host(number, NodeRole::Auto).name;
        for (later_events, expected) in [(0, &["server-not-joined"][..]), (MAX_EVENTS, &["server-not-member"; 2])] {
            let mut commands = found((1..=2).map(|number| host(number, NodeRole::Auto)), 3, b"key");
            commands.push(Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false });
            commands.push(Command::ForgetNode { node: NodeId(2) });
            for availability in [Availability::Cordoned, Availability::Active].into_iter().cycle().take(later_events) {
                commands.push(Command::SetAvailability { node: NodeId(1), availability, abandon_volumes: false });
            }
            let found = problems(&initial_state(commands), (1..=3).map(|number| (name(number), name(1))).collect());
            assert_eq!(found.iter().map(|problem| &*problem.code).collect::<Vec<_>>(), expected);
        }
    }
}
