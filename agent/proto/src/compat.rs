//! Tells a client that an agent on the route of its request does not implement the RPC, as during an upgrade.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The status metadata that [`mark_outdated_agent`] sets.
const OUTDATED_AGENT: &str = "blixard-outdated-agent";

/// Marks the error of a request that was forwarded to an agent that does not implement the RPC.
///
/// The code `Unimplemented` cannot be used for this, because it would refer to the forwarding agent.
pub fn mark_outdated_agent(mut status: Status) -> Status {
    status.metadata_mut().insert(OUTDATED_AGENT, MetadataValue::from_static("1"));
    status
}

/// Returns whether a request failed because an agent on its route does not implement the RPC.
pub fn is_outdated_agent(status: &Status) -> bool {
    status.code() == Code::Unimplemented || status.metadata().contains_key(OUTDATED_AGENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outdated_agent_is_recognised_by_metadata_or_code() {
        let sent = mark_outdated_agent(Status::unavailable("forwarded")).into_http::<()>();
        assert!(is_outdated_agent(&Status::from_header_map(sent.headers()).unwrap()));
        assert!(is_outdated_agent(&Status::unimplemented("")));
        assert!(!is_outdated_agent(&Status::failed_precondition("gamma runs an older Blixard")));
    }
}
