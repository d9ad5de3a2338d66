//! Describes suspensions: those in progress, whether an instance would be suspended, and repeated fencing.

use blixard_core::lease::uses_shared_storage;
use blixard_core::state::{Instance, State};
use blixard_model::fence::SuspensionPolicy;
use blixard_model::types::{InstanceId, NodeId, Timestamp};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::copy_date;

use super::observations::{Observations, Unrecorded};

/// Maximum number of instances that the problem names. The table of instances has all.
const MAX_NAMED_INSTANCES: usize = 20;

/// Returns the problem of a host whose instances are suspended or killed.
pub fn problem(host: &str, suspension: &proto::Suspension) -> Problem {
    if suspension.is_killed {
        let message = format!("{host} has lost its lease, and has killed its VMs with automatic failover");
        let hint = "restore the host's agent, its network or the quorum; the VMs then restart";
        return Problem::new(ProblemCode::InstanceDown, Subject::Host(host), message, hint);
    }
    let instances = &suspension.instances;
    let mut names = instances[..instances.len().min(MAX_NAMED_INSTANCES)].join(", ");
    if instances.len() > MAX_NAMED_INSTANCES {
        names = format!("{names} and {} more", instances.len() - MAX_NAMED_INSTANCES);
    }
    Problem::new(
        ProblemCode::InstancesSuspended,
        Subject::Host(host),
        format!("{host} has no lease, and has suspended {names} until {} at most", copy_date(suspension.until)),
        "restore the host's agent, its network or the quorum; the VMs then resume, unless they have failed over",
    )
}

/// Returns the [`problem`] of a host that reports a suspension, or the kill of an instance that is still placed there.
pub(super) fn of_host(state: &State, seen: &Observations, node: NodeId) -> Option<Problem> {
    let suspension = seen.reports.of_node(state, node)?.suspension.as_ref()?;
    let has_killed = state.placed_on(node).any(|id| seen.unrecorded(state, id) == Some(Unrecorded::Killed));
    (has_killed || !suspension.is_killed).then(|| problem(&state.name_of(node), suspension))
}

/// Returns for how many seconds `node` suspends its automatic instances, or why it kills them at once.
pub(super) fn limit_seconds(state: &State, node: NodeId) -> Result<u32, String> {
    let host = state.name_of(node);
    let info = state.nodes().get(&node).and_then(|member| member.info.as_ref());
    let Some(info) = info else { return Err(format!("{host} has not registered yet")) };
    if uses_shared_storage(state, node) {
        return Err(format!("a VM on {host} may have unsynced writes to shared storage"));
    }
    match info.suspension {
        SuspensionPolicy::UpTo { seconds } => Ok(seconds),
        SuspensionPolicy::Disabled => Err(format!("fence.max_suspend_seconds is 0 on {host}")),
        SuspensionPolicy::OldKernel => Err(format!("the kernel of {host} is older than 6.12, and cannot freeze KVM")),
        SuspensionPolicy::OldRelay => Err(format!("blixard-relay.service on {host} is from an earlier release")),
    }
}

/// Returns a problem if the hosts of an instance keep losing their leases.
pub fn repeated(id: &InstanceId, instance: &Instance, now: Timestamp) -> Option<Problem> {
    let times = instance.fencing().repeated_interruptions(now)?;
    Some(Problem::new(
        ProblemCode::InstanceFencedRepeatedly,
        Subject::Instance(&id.to_string()),
        format!("{id} was suspended or killed {times} times in a row, because its host had lost its lease"),
        "see `blixard events` for the hosts, and run `blixard doctor` there; the problem clears after ten minutes",
    ))
}
