//! Finds failovers in the cluster's events. A status does not show them, and their host may be back already.

use blixard_core::state::{EventKind, InstanceEvent, NodeEvent, PlacementReason, State};
use blixard_model::types::{Failover as FailoverPolicy, InstanceId, NodeName, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum events scanned per read of the state, which blocks applying entries.
const PAGE_SIZE: usize = 500;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailoverNotice {
    pub instance: String,
    pub from: String,
    /// The same host if it has returned in time to start the instance again.
    pub to: String,
}

/// Returns the failovers in the next page of events after number `after`, and the last number of that page.
pub fn page(state: &State, after: u64) -> (Vec<FailoverNotice>, u64) {
    // A restore of the cluster sets the numbers back.
    let mut last = after.min(state.newest_event());
    let mut failovers = Vec::new();
    for (number, event) in state.events_after(after).take(PAGE_SIZE) {
        last = number;
        match &event.what {
            EventKind::Instance {
                instance,
                node,
                what: InstanceEvent::Placed { because: PlacementReason::Lost { from }, .. },
            } => failovers.push(FailoverNotice {
                instance: instance.to_string(),
                from: from.to_string(),
                to: node.to_string(),
            }),
            EventKind::Node { node, what: NodeEvent::Booted } => failovers.extend(rebooted_with(state, node, event.at)),
            _ => {}
        }
    }
    (failovers, last)
}

/// Returns the instances with manual failover that were on a host before it booted. They have no event of their own,
/// because they keep their placement. A drain would have ended it.
fn rebooted_with(state: &State, host: &NodeName, booted_at: Timestamp) -> Vec<FailoverNotice> {
    let Some((node, _)) = state.node_named(host) else { return Vec::new() };
    let was_running = |id: &&InstanceId| {
        let placement = state.instances().get(*id).and_then(|instance| instance.placement.as_deref());
        placement.is_some_and(|placement| {
            placement.unit.failover == FailoverPolicy::Manual && !placement.stopping && placement.placed_at < booted_at
        })
    };
    let restarted =
        |id: &InstanceId| FailoverNotice { instance: id.to_string(), from: host.to_string(), to: host.to_string() };
    state.placed_on(node).filter(was_running).map(restarted).collect()
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, NodeInfo};
    use blixard_model::manifest::VmSpec;
    use blixard_model::types::{Generation, Hash, Hypervisor, NodeId, NodeRole, Resources, Term};
    use blixard_testkit::fixture::{bootstrap, entry, host, register, store_path};

    use super::*;

    #[test]
    fn a_boot_restarts_only_the_manual_instances_that_were_placed_before_it() {
        let node = NodeId(1);
        let first = || host(1, NodeRole::Auto);
        let resources = Resources { cpus: 8, memory_mib: 8192, disk_mib: 0 };
        let info = NodeInfo { hypervisors: vec![Hypervisor::Qemu], ..NodeInfo::new(resources, "x86_64-linux") };
        let boot = |name: &str| register(node, first(), info.clone(), Hash::of(name.as_bytes()));
        let start = |name: &str| {
            let spec =
                VmSpec { kvm: false, ..VmSpec::new(vec![store_path(name)], "x86_64-linux", Hypervisor::Qemu, 1, 128) };
            let instance = format!("{name}-0").parse().unwrap();
            [
                Command::PutVm { name: name.parse().unwrap(), spec, running: true, must: None },
                Command::Place { instance, node, generation: Generation(1) },
            ]
        };
        let setup = [bootstrap(first(), 1, b"key"), boot("first")];
        let commands = setup.into_iter().chain(start("db")).chain([boot("second")]).chain(start("web"));
        let mut state = State::default();
        for (index, command) in (1..).zip(commands) {
            let reply = state.apply(index, Term(1), &entry(command, Term(1), Timestamp(index))).answer.reply;
            assert_eq!(reply.refusal(), None, "entry {index}");
        }
        let name = first().name.to_string();
        let expected = FailoverNotice { instance: "db-0".to_owned(), from: name.clone(), to: name };
        assert_eq!(page(&state, 0), (vec![expected], state.newest_event()));
        assert_eq!(page(&state, 1000), (vec![], state.newest_event()), "after a restore from an older backup");
    }
}
