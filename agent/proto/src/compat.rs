//! Facts that released agents convey only by the wording of a message.
//!
//! Where current agents send a typed value, the functions here fall back to the wording if it is missing. Released
//! CLIs and agents compare the wording, so it must not change. No other code may branch on a message's text.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::api::{Instance, Problem, Task};
use crate::problem::{ProblemCode, Subject};

/// The reason shown for an instance or task that only waits for the leader's next scheduling decision.
pub const ABOUT_TO_BE_PLACED: &str = "about to be placed";
/// Part of the message of every error that [`mark_outdated_agent`] marks.
pub const RUNS_OLDER_AGENT: &str = "runs an older Blixard";
/// Part of the message with which an agent denies a remote user an RPC that it does not know.
const UNKNOWN_RPC_DENIED: &str = ", or is newer than this agent";
/// The status metadata that [`mark_outdated_agent`] sets.
const OUTDATED_AGENT: &str = "blixard-outdated-agent";

impl Instance {
    /// Returns whether the instance only waits for the leader's next scheduling decision.
    pub fn is_about_to_be_placed(&self) -> bool {
        is_about_to_be_placed(self.about_to_be_placed, &self.reason)
    }

    /// Returns whether an agent of feature level 6 or below has sent this. Such an agent cannot copy volumes.
    pub fn is_from_outdated_agent(&self) -> bool {
        self.about_to_be_placed.is_none()
    }
}

impl Task {
    /// Returns whether the task only waits for the leader's next scheduling decision.
    pub fn is_about_to_be_placed(&self) -> bool {
        is_about_to_be_placed(self.about_to_be_placed, &self.reason)
    }
}

impl Problem {
    /// Returns the problem of an instance whose backups with these `names` are damaged.
    pub fn damaged_backups(instance: &str, location: &str, names: &str, hint: String) -> Self {
        let message = format!("{instance} has damaged backups in {location}: {names}");
        let problem = Self::new(ProblemCode::BackupDamaged, Subject::Instance(instance), message, hint);
        Self { resource: location.to_owned(), ..problem }
    }

    /// Returns whether this is one of [`Self::damaged_backups`] at `location`.
    pub fn is_damage_in(&self, location: &str) -> bool {
        let is_there = match self.resource.as_str() {
            "" => self.message.contains(&format!(" in {location}: ")),
            resource => resource == location,
        };
        self.code == ProblemCode::BackupDamaged.as_str() && is_there
    }
}

fn is_about_to_be_placed(field: Option<bool>, reason: &str) -> bool {
    field.unwrap_or(reason == ABOUT_TO_BE_PLACED)
}

/// Marks the error of a request that was forwarded to an agent that does not implement the RPC.
///
/// The code `Unimplemented` cannot be used for this, because it would refer to the forwarding agent.
pub fn mark_outdated_agent(mut status: Status) -> Status {
    status.metadata_mut().insert(OUTDATED_AGENT, MetadataValue::from_static("1"));
    status
}

/// Returns whether a request failed because an agent on its route does not implement the RPC.
pub fn is_outdated_agent(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || status.metadata().contains_key(OUTDATED_AGENT)
        || status.message().contains(RUNS_OLDER_AGENT)
        || (status.code() == Code::PermissionDenied && status.message().contains(UNKNOWN_RPC_DENIED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_location_of_damage_is_its_resource_or_else_in_the_released_wording() {
        let problem = Problem::damaged_backups("db-0", "/backups", "first", String::new());
        let reworded = Problem { message: "reworded in /other: ".to_owned(), ..problem.clone() };
        let released = Problem { resource: String::new(), ..problem };
        for problem in [reworded, released] {
            assert!(problem.is_damage_in("/backups") && !problem.is_damage_in("/other"), "{problem:?}");
        }
    }

    #[test]
    fn the_placement_field_takes_precedence_over_the_released_wording() {
        for (about_to_be_placed, reason, expected) in [
            (Some(true), "reworded", true),
            (Some(false), "about to be placed", false),
            (None, "about to be placed", true),
            (None, "no host fits", false),
        ] {
            let instance = Instance { about_to_be_placed, reason: reason.to_owned(), ..Instance::default() };
            let task = Task { about_to_be_placed, reason: reason.to_owned(), ..Task::default() };
            assert_eq!([instance.is_about_to_be_placed(), task.is_about_to_be_placed()], [expected; 2], "{reason}");
        }
    }

    #[test]
    fn only_the_denial_of_an_unknown_rpc_means_that_the_agent_is_outdated() {
        let denied = |text| is_outdated_agent(&Status::permission_denied(text));
        assert!(denied("the call PlanOperation is for hosts only, or is newer than this agent"));
        assert!(denied("the call ReadTaskOutput is for hosts only, or is newer than this agent"));
        assert!(!denied("the call RemoveVm requires the role admin, but ada has the role operator"));
    }

    #[test]
    fn an_outdated_agent_is_recognised_by_metadata_code_or_released_wording() {
        let sent = mark_outdated_agent(Status::unavailable("reworded")).into_http::<()>();
        assert!(is_outdated_agent(&Status::from_header_map(sent.headers()).unwrap()));
        assert!(is_outdated_agent(&Status::unimplemented("")));
        assert!(is_outdated_agent(&Status::failed_precondition("gamma runs an older Blixard")));
        assert!(!is_outdated_agent(&Status::unavailable("connection refused")));
    }
}
