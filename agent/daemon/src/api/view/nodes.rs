//! The node view for status.

use blixard_cluster::server::RaftStatus;
use blixard_core::state::{Absence, State};
use blixard_model::types::NodeId;
use blixard_proto::api as proto;
use blixard_proto::state::{Label as _, LeaseState, MemberRole};

use super::observations::Observations;
use super::{amount, count, failover, networks, provider_routes};

/// Returns the view of the member `id`.
pub fn node(state: &State, raft_status: &RaftStatus, seen: &Observations, id: NodeId) -> proto::Node {
    let member = &state.nodes()[&id];
    let role = match member.raft {
        _ if state.absent().get(&id) == Some(&Absence::Away) => MemberRole::Absent,
        None => MemberRole::Worker,
        Some(raft) if raft_status.leader == Some(raft) => MemberRole::Leader,
        Some(raft) if raft_status.voters.contains(&raft) => MemberRole::Follower,
        Some(_) => MemberRole::Learner,
    };
    let is_reachable = seen.is_reachable(state, id);
    let liveness = state.node_liveness(id).filter(|recorded| recorded.alive == is_reachable);
    let lease = match failover::lease(member) {
        LeaseState::Armed if seen.has_lost_lease(state, id) => LeaseState::Unarmed,
        recorded => recorded,
    };
    let has_diverged = state.consistency_check().is_some_and(|check| check.diverged.contains_key(&id));

    let worker = member.info.as_ref().map(|info| {
        let free = info.resources.saturating_sub(state.used(id));
        let total = info.resources;
        proto::Worker {
            cpus: amount(free.cpus.into(), total.cpus.into()),
            max_vcpus: info.max_vcpus.unwrap_or(total.cpus),
            memory_mib: amount(free.memory_mib, total.memory_mib),
            disk_mib: amount(free.disk_mib.saturating_sub(state.unreserved_disk_mib(id)), total.disk_mib),
            system: info.system.clone(),
            kvm: info.kvm,
            hypervisors: info.hypervisors.iter().map(ToString::to_string).collect(),
            labels: info.labels.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
            no_fence: info.no_fence.clone().unwrap_or_default(),
        }
    });
    let awaited_routes = provider_routes::awaited(state, &seen.routes, id, seen.now.into());
    proto::Node {
        name: member.name.to_string(),
        id: id.0,
        address: member.address.to_string(),
        role: role.to_string(),
        alive: is_reachable,
        since: liveness.map_or(0, |liveness| liveness.since.0),
        worker,
        leaving: member.leaving,
        availability: member.availability.label().to_owned(),
        held: count(state.workload_count(id) + awaited_routes.len()),
        lease: lease.to_string(),
        epoch: member.lease.epoch.0,
        out_of_sync: has_diverged || (is_reachable && raft_status.lagging.contains(&id)),
        networks: networks::of_host(state, id),
        broken_tunnels: state.broken_tunnels(id).map(|peer| state.name_of(peer)).collect(),
        awaited_routes,
        tasks: count(state.tasks_on(id).count()),
    }
}
