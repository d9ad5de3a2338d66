//! The actions behind the web UI's buttons.

use axum::{Extension, Json};
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{self as proto, Availability};
use blixard_proto::state::VolumeOperation;
use serde::Deserialize;
use tonic::Status;

use super::volumes::{self, Point};
use super::{WebError, details};
use crate::api::AuthenticatedApi;
use crate::new_volumes::VolumeWait;
use crate::power_off::power_off;
use crate::vm_start::start_vm;

/// A web UI action. None abandons volumes; that requires the CLI.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub(super) enum WebAction {
    Cordon {
        host: String,
    },
    /// `down_vms` is that of the plan that the user was shown.
    Drain {
        host: String,
        down_vms: Option<Vec<String>>,
    },
    Uncordon {
        host: String,
    },
    Reboot {
        host: String,
        down_vms: Option<Vec<String>>,
    },
    CancelReboot,
    ConfirmDead {
        host: String,
    },
    Restart {
        instance: String,
    },
    Move {
        instance: String,
        to: String,
    },
    Start {
        vm: String,
    },
    Stop {
        vm: String,
    },
    ForceOff {
        vm: String,
    },
    Update {
        vm: String,
    },
    RollBack {
        vm: String,
    },
    Snapshot(Point),
    Backup(Point),
    Verify(Point),
    Restore(Point),
    DeleteSnapshot(Point),
    CancelJob {
        host: String,
        id: String,
    },
    CancelTask {
        task: String,
    },
}

/// Responds once the cluster has accepted the action. The web UI sees its effect through live updates.
pub(super) async fn act(
    Extension(api): Extension<AuthenticatedApi>,
    Json(action): Json<WebAction>,
) -> Result<(), WebError> {
    Ok(match action {
        WebAction::Cordon { host } => set(&api, host, Availability::Cordoned, None).await,
        WebAction::Drain { host, down_vms } => set(&api, host, Availability::Draining, down_vms).await,
        WebAction::Uncordon { host } => set(&api, host, Availability::Active, None).await,
        WebAction::Reboot { host, down_vms } => api.client().begin_reboots(reboot(host, down_vms)).await.map(drop),
        WebAction::CancelReboot => api.client().end_reboots(proto::EndRebootsRequest {}).await.map(drop),
        WebAction::ConfirmDead { host } => api.client().confirm_dead(confirm_dead(host)).await.map(drop),
        WebAction::Restart { instance } => {
            api.client().restart_instance(proto::RestartInstanceRequest { instance, ..<_>::default() }).await.map(drop)
        }
        WebAction::Move { instance, to } => move_instance(&api, instance, to).await,
        WebAction::Start { vm } => start_vm(&api.client(), &vm).await,
        WebAction::Stop { vm } => api.client().set_vm_running(stop(vm)).await.map(drop),
        WebAction::ForceOff { vm } => force_off(&api, vm).await,
        WebAction::Update { vm } => {
            api.client().steer_rollout(proto::SteerRolloutRequest { vm, back: false }).await.map(drop)
        }
        WebAction::RollBack { vm } => {
            api.client().steer_rollout(proto::SteerRolloutRequest { vm, back: true }).await.map(drop)
        }
        WebAction::Snapshot(point) => volumes::start(&api, point.job(VolumeOperation::Snapshot)).await.map(drop),
        WebAction::Backup(point) => volumes::start(&api, point.job(VolumeOperation::Backup)).await.map(drop),
        WebAction::Verify(point) => volumes::start(&api, point.job(VolumeOperation::Verify)).await.map(drop),
        WebAction::Restore(point) => volumes::start(&api, point.restore()).await.map(drop),
        WebAction::DeleteSnapshot(point) => {
            volumes::start(&api, point.job(VolumeOperation::DeleteSnapshot)).await.map(drop)
        }
        WebAction::CancelJob { host, id } => {
            api.client().cancel_volume_job(proto::VolumeJobRef { host, id }).await.map(drop)
        }
        WebAction::CancelTask { task } => api.client().cancel_task(proto::CancelTaskRequest { task }).await.map(drop),
    }?)
}

/// Responds with the plan of an action, as the CLI shows it.
pub(super) async fn plan(
    Extension(api): Extension<AuthenticatedApi>,
    Json(action): Json<WebAction>,
) -> Result<Json<proto::OperationPlan>, WebError> {
    let operation = match action {
        WebAction::Drain { host, .. } => Operation::SetAvailability(set_availability(host, Availability::Draining)),
        WebAction::Move { instance, to } => {
            let request = proto::MoveRequest { instance, to, ..proto::MoveRequest::default() };
            wait_for_volumes(&api, &request).await;
            Operation::Move(request)
        }
        WebAction::Reboot { host, .. } => Operation::BeginReboots(reboot(host, None)),
        WebAction::ConfirmDead { host } => Operation::ConfirmDead(confirm_dead(host)),
        WebAction::Stop { vm } | WebAction::ForceOff { vm } => Operation::SetVmRunning(stop(vm)),
        WebAction::Restore(point) => return Ok(Json(volumes::plan(&api, &point.restore()).await?)),
        _ => return Err(Status::invalid_argument("this action has no plan").into()),
    };
    let request = proto::PlanOperationRequest { operation: Some(operation) };
    Ok(Json(api.client().plan_operation(request).await?.into_inner()))
}

/// Delays the plan of a move, and so its dialog, until a first start has created the volumes. The plan reports errors.
async fn wait_for_volumes(api: &AuthenticatedApi, request: &proto::MoveRequest) {
    let Ok(explained) = details::explain(api, &request.instance).await else { return };
    let Some(wait) = VolumeWait::begin(&explained.instance.unwrap_or_default()) else { return };
    let planned = proto::PlanOperationRequest { operation: Some(Operation::Move(request.clone())) };
    let mut client = api.client();
    while wait.should_retry(client.plan_operation(planned.clone()).await.err()).await {}
}

fn stop(name: String) -> proto::SetVmRunningRequest {
    proto::SetVmRunningRequest { name, running: false }
}

fn reboot(host: String, down_vms: Option<Vec<String>>) -> proto::BeginRebootsRequest {
    let accepted_downtime = down_vms.map(|vms| proto::AcceptedDowntime { vms });
    proto::BeginRebootsRequest { nodes: vec![host], accepted_downtime, ..proto::BeginRebootsRequest::default() }
}

fn confirm_dead(name: String) -> proto::ConfirmDeadRequest {
    proto::ConfirmDeadRequest { name, abandon_volumes: false }
}

fn set_availability(name: String, availability: Availability) -> proto::SetAvailabilityRequest {
    proto::SetAvailabilityRequest {
        name,
        availability: availability.into(),
        ..proto::SetAvailabilityRequest::default()
    }
}

async fn set(
    api: &AuthenticatedApi,
    name: String,
    availability: Availability,
    down_vms: Option<Vec<String>>,
) -> Result<(), Status> {
    let accepted_downtime = down_vms.map(|vms| proto::AcceptedDowntime { vms });
    let request = proto::SetAvailabilityRequest { accepted_downtime, ..set_availability(name, availability) };
    api.client().set_availability(request).await.map(drop)
}

/// Stops a VM without waiting for its guests, like `blixard vm stop --force`.
async fn force_off(api: &AuthenticatedApi, vm: String) -> Result<(), Status> {
    let mut client = api.client();
    client.set_vm_running(stop(vm.clone())).await?;
    let result = power_off(&client, &vm).await;
    result.map_err(|error| Status::unavailable(format!("{error}\nhint: the ordinary stop is still in effect")))
}

/// Prefetches the runner on the target host before the instance is stopped, like `blixard vm move`.
async fn move_instance(api: &AuthenticatedApi, instance: String, to: String) -> Result<(), Status> {
    let runner = details::explain(api, &instance).await?.instance.unwrap_or_default().runner;
    // If the target is unreachable, skip the prefetch and let the move decide.
    if let Ok(response) = api.client().bring_runner(proto::BringRunnerRequest { host: to.clone(), runner }).await {
        response.into_inner().message().await?;
    }
    api.client().r#move(proto::MoveRequest { instance, to, ..<_>::default() }).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cancellation_of_a_reboot_ignores_the_fields_that_every_dialog_sends() {
        let sent = r#"{"action": "cancel-reboot", "to": "", "host": "beta"}"#;
        assert!(matches!(serde_json::from_str::<WebAction>(sent), Ok(WebAction::CancelReboot)));
    }
}
