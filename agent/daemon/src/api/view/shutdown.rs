//! Describes a shutdown of the cluster.

use blixard_core::state::{ShutdownPhase as Phase, State};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::ShutdownPhase;

pub fn phase(state: &State) -> Option<ShutdownPhase> {
    Some(match state.shutdown()?.phase {
        Phase::Stopping => ShutdownPhase::Stopping,
        Phase::PoweringOff => ShutdownPhase::PoweringOff,
        Phase::Starting { .. } => ShutdownPhase::Starting,
    })
}

/// Returns why no instance starts.
pub fn reason(state: &State) -> Option<&'static str> {
    Some(match phase(state)? {
        ShutdownPhase::Stopping | ShutdownPhase::PoweringOff => "the cluster is shutting down",
        ShutdownPhase::Starting => "the cluster is starting, and waits up to a minute for all hosts",
    })
}

pub fn problem(state: &State) -> Option<Problem> {
    let hint = match phase(state)? {
        ShutdownPhase::Stopping | ShutdownPhase::Starting => {
            "to start the VMs now, run `blixard cluster shutdown --cancel`"
        }
        ShutdownPhase::PoweringOff => {
            "to start the VMs, power the hosts on again; if they stay on, run `blixard cluster shutdown --cancel`"
        }
    };
    Some(Problem::new(ProblemCode::ClusterShutdown, Subject::Cluster, reason(state)?, hint))
}
