//! Corrects the views of a server without a quorum, whose state still has every host as the last leader recorded it.

use std::collections::BTreeSet;

use blixard_core::schedule::UnfitReason;
use blixard_model::types::{NodeId, Timestamp};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{InstanceState, LeaseState};

const HOST_HINT: &str = "start it, or repair the network";

/// Shows these hosts as unreachable, and their instances as unknown.
pub fn show_unreachable(unreachable: &BTreeSet<NodeId>, reply: &mut proto::StatusReply) {
    let mut problems = Vec::new();
    let mut hosts = BTreeSet::new();
    for node in reply.nodes.iter_mut().filter(|node| node.alive && unreachable.contains(&NodeId(node.id))) {
        node.alive = false;
        node.since = 0;
        let message = format!("host {} is unreachable", node.name);
        problems.push(Problem::new(ProblemCode::HostUnreachable, Subject::Host(&node.name), message, HOST_HINT));
        hosts.insert(node.name.clone());
    }

    let mut unknown = BTreeSet::new();
    for instance in reply.instances.iter_mut().filter(|instance| hosts.contains(&instance.node)) {
        show_unknown(instance);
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

/// Like [`show_unreachable`], for an explanation. The state must still have these `hosts` as reachable.
pub fn explain_unreachable(hosts: &BTreeSet<String>, explained: &mut proto::Explained) {
    if let Some(instance) = explained.instance.as_mut().filter(|instance| hosts.contains(&instance.node)) {
        show_unknown(instance);
        explained.migration.clear();
    }
    let reason = UnfitReason::NotAlive { since: Timestamp(0) }.to_string();
    for target in explained.move_targets.iter_mut().filter(|target| hosts.contains(&target.node)) {
        target.obstacle.clone_from(&reason);
    }
    for verdict in explained.verdicts.iter_mut().filter(|verdict| hosts.contains(&verdict.node)) {
        verdict.obstacle.clone_from(&reason);
        let first =
            proto::Ineligibility { node: verdict.node.clone(), reason: reason.clone(), remedy: HOST_HINT.to_owned() };
        explained.ineligible.insert(0, first);
    }
}

/// A reboot that the state lacks.
pub struct UnregisteredReboot {
    pub host: String,
    pub awaits: Awaited,
}

/// What a host needs in order to register.
#[derive(Clone, Copy)]
pub enum Awaited {
    Quorum,
    FeatureLevel,
    /// Only the commit of its registration, which normally takes a moment.
    Registration,
}

/// Shows that the lease and the instances of a host have ended with its reboot.
pub fn show_rebooted(reboot: &UnregisteredReboot, reply: &mut proto::StatusReply) {
    let host = reboot.host.as_str();
    let hint = match reboot.awaits {
        Awaited::Quorum => "restore the quorum",
        Awaited::FeatureLevel => "upgrade the other hosts",
        Awaited::Registration => "wait, or see `journalctl -u blixard` on that host",
    };

    for node in reply.nodes.iter_mut().filter(|node| node.name == host && node.lease() == Some(LeaseState::Armed)) {
        node.lease = LeaseState::Unarmed.to_string();
    }
    let mut problems = Vec::new();
    let mut down = BTreeSet::new();
    for instance in reply.instances.iter_mut().filter(|instance| is_active_on(host, instance)) {
        show_pending(instance, reboot.awaits);
        let message = format!("{} is down: {}", instance.name, instance.reason);
        problems.push(Problem::new(ProblemCode::InstancePending, Subject::Instance(&instance.name), message, hint));
        down.insert(instance.name.clone());
    }
    for service in &mut reply.services {
        service.ready.retain(|replica| !down.contains(replica));
    }
    reply.add_problems(problems);
}

/// Like [`show_rebooted`], for an explanation.
pub fn explain_rebooted(reboot: &UnregisteredReboot, explained: &mut proto::Explained) {
    if let Some(instance) = explained.instance.as_mut().filter(|instance| is_active_on(&reboot.host, instance)) {
        show_pending(instance, reboot.awaits);
        explained.migration.clear();
    }
}

fn is_active_on(host: &str, instance: &proto::Instance) -> bool {
    instance.node == host
        && instance.state().is_some_and(|state| !state.has_exited() && state != InstanceState::Stopping)
}

fn show_pending(instance: &mut proto::Instance, awaits: Awaited) {
    let condition = match awaits {
        Awaited::Quorum => "without a quorum",
        Awaited::FeatureLevel => "at the cluster's feature level",
        Awaited::Registration => "until it has registered",
    };
    instance.state = InstanceState::Pending.to_string();
    instance.since = 0;
    instance.reason = format!("{} has rebooted, and starts no VM {condition}", instance.node);
}

fn show_unknown(instance: &mut proto::Instance) {
    instance.state = InstanceState::Unknown.to_string();
    instance.since = 0;
    instance.reason = format!("{} is unreachable, so the instance may still be running there", instance.node);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_runs_on_a_host_that_has_rebooted() {
        let mut reply = proto::StatusReply::default();
        for (host, state) in [("alpha", "running"), ("beta", "running"), ("beta", "stopped")] {
            reply.instances.push(proto::Instance { node: host.into(), state: state.into(), ..<_>::default() });
        }
        show_rebooted(&UnregisteredReboot { host: "beta".to_owned(), awaits: Awaited::Quorum }, &mut reply);
        let states: Vec<_> = reply.instances.iter().map(|instance| instance.state.as_str()).collect();
        assert_eq!(states, ["running", "pending", "stopped"]);
        assert_eq!(reply.problems.len(), 1);
    }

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
