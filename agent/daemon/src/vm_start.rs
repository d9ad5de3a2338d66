//! The client's part of a start, for the CLI and the web UI.
//!
//! The VM of a guest that has powered itself off still counts as started, so `SetVmRunning` alone does not affect it.

use blixard_proto::api as proto;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::state::InstanceState;
use tonic::Status;

use crate::power_off::ApiTransport;

/// Starts `vm`, including the instances that have exited. Its other instances are not affected.
///
/// # Errors
/// An instance stays down, or a user has paused it.
pub async fn start_vm(client: &ApiClient<impl ApiTransport>, vm: &str) -> Result<(), Status> {
    let mut client = client.clone();

    // The status is read first, so that a guest that exits right after this start does not run twice.
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let status = client.status(request).await?.into_inner();
    let has_quorum = status.cluster.is_some_and(|cluster| cluster.quorum);
    let mut result = check_reachable(&status.instances, vm).and(check_not_paused(&status.instances, vm));
    let mut exited = status.instances;
    exited.retain(|instance| instance.vm == vm && has_exited(instance));

    client.set_vm_running(proto::SetVmRunningRequest { name: vm.to_owned(), running: true }).await?;
    if !has_quorum && !exited.is_empty() {
        // The status is stale, so these instances may be running again.
        return Err(Status::unavailable(format!("cannot start {vm}: the cluster had no quorum\nhint: try again")));
    }

    for instance in exited {
        let request = proto::RestartInstanceRequest {
            instance: instance.name,
            force: false,
            exited_generation: instance.generation,
        };
        let restarted = client.restart_instance(request).await;
        result = result.and(restarted.map(drop));
    }
    result
}

/// Fails if an instance has exited on an unreachable host. No failover would start it.
fn check_reachable(instances: &[proto::Instance], vm: &str) -> Result<(), Status> {
    match instances.iter().find(|instance| instance.vm == vm && instance.exited_before_loss) {
        Some(proto::Instance { name, node, .. }) => Err(Status::failed_precondition(format!(
            "cannot start {name}: {node} is unreachable\n\
             hint: try again once `blixard vm ls` no longer shows it as unknown"
        ))),
        None => Ok(()),
    }
}

/// Fails if a user has paused an instance. A start does not end that pause, which someone may rely on.
fn check_not_paused(instances: &[proto::Instance], vm: &str) -> Result<(), Status> {
    match instances.iter().find(|instance| instance.vm == vm && instance.is_paused_by_user) {
        Some(proto::Instance { name, .. }) => Err(Status::failed_precondition(format!(
            "cannot start {name}: a user has paused it\nhint: run `blixard vm resume {name}`"
        ))),
        None => Ok(()),
    }
}

/// Returns whether an instance is down on its own. One that a user or the fence has stopped has no time of exit.
fn has_exited(instance: &proto::Instance) -> bool {
    matches!(instance.state(), Some(InstanceState::Stopped | InstanceState::Failed)) && instance.since != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_fails_for_a_guest_that_has_exited_on_an_unreachable_host() {
        let instances = [("app", true), ("db", false)].map(|(vm, exited_before_loss)| proto::Instance {
            vm: vm.into(),
            exited_before_loss,
            ..<_>::default()
        });
        assert!(check_reachable(&instances, "app").is_err());
        check_reachable(&instances, "db").unwrap();
    }

    #[test]
    fn a_start_fails_only_for_a_guest_that_a_user_has_paused() {
        let instances = [("app", true), ("db", false)].map(|(vm, is_paused_by_user)| proto::Instance {
            name: format!("{vm}-0"),
            vm: vm.into(),
            state: InstanceState::Paused.to_string(),
            is_paused_by_user,
            ..<_>::default()
        });
        let refusal = check_not_paused(&instances, "app").unwrap_err();
        assert!(refusal.message().contains("hint: run `blixard vm resume app-0`"), "{refusal}");
        check_not_paused(&instances, "db").unwrap();
    }
}
