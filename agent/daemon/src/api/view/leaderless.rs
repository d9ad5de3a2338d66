//! Corrects a status without a quorum, whose state still has every host as the last leader recorded it.

use std::collections::BTreeSet;

use blixard_core::types::NodeId;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::InstanceState;

/// Shows these hosts as unreachable, and their instances as unknown.
pub fn show_unreachable(unreachable: &BTreeSet<NodeId>, reply: &mut proto::StatusReply) {
    let mut problems = Vec::new();
    let mut hosts = BTreeSet::new();
    for node in reply.nodes.iter_mut().filter(|node| node.alive && unreachable.contains(&NodeId(node.id))) {
        node.alive = false;
        node.since = 0;
        let message = format!("host {} is unreachable", node.name);
        let hint = "start it, or repair the network";
        problems.push(Problem::new(ProblemCode::HostUnreachable, Subject::Host(&node.name), message, hint));
        hosts.insert(node.name.clone());
    }
    let mut unknown = BTreeSet::new();
    for instance in reply.instances.iter_mut().filter(|instance| hosts.contains(&instance.node)) {
        instance.state = InstanceState::Unknown.to_string();
        instance.since = 0;
        instance.reason = format!("{} is unreachable, so the instance may still be running there", instance.node);
        let message = format!("{} is unknown: {}", instance.name, instance.reason);
        let hint = "restore the quorum; nothing fails over without one";
        problems.push(Problem::new(ProblemCode::InstanceUnknown, Subject::Instance(&instance.name), message, hint));
        unknown.insert(instance.name.clone());
    }
    for service in &mut reply.services {
        service.ready.retain(|replica| !unknown.contains(replica));
    }
    reply.add_problems(problems);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unreachable_host_and_its_instances_change() {
        let mut reply = proto::StatusReply::default();
        for (id, host) in [(1, "alpha"), (2, "beta")] {
            reply.nodes.push(proto::Node { id, name: host.into(), alive: true, ..<_>::default() });
            reply.instances.push(proto::Instance { node: host.into(), state: "running".into(), ..<_>::default() });
        }
        show_unreachable(&[NodeId(1)].into(), &mut reply);
        assert!(!reply.nodes[0].alive && reply.nodes[1].alive);
        assert_eq!([&*reply.instances[0].state, &*reply.instances[1].state], ["unknown", "running"]);
        assert_eq!(reply.problems.len(), 2);
    }
}
