//! The actions behind the web UI's buttons.

use axum::{Extension, Json};
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{self as proto, Availability};
use blixard_proto::client::refusal_code;
use blixard_proto::state::{InstanceState, LeaseState, VolumeOperation};
use blixard_sys::ErrorText;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::volumes::{self, Point};
use super::{WebError, details, rollback};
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
    /// Precedes a move. It is a request of its own, because it may take minutes and is safe to abandon.
    Prefetch {
        instance: String,
        to: String,
    },
    Move {
        instance: String,
        to: String,
    },
    CancelMove {
        instance: String,
    },
    Pause {
        instance: String,
    },
    Resume {
        instance: String,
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
    ReturnTo(Point),
    DeleteSnapshot(Point),
    CancelJob {
        host: String,
        id: String,
    },
    CancelTask {
        task: String,
    },
}

/// The outcome of an action that has not failed.
#[derive(Serialize, PartialEq, Debug)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub(super) enum ActionReply {
    Accepted,
    /// A restart or a move has begun with the log entry `index`. If `generation` is set, the instance gets a higher one.
    Begun {
        index: u64,
        generation: Option<u64>,
    },
    /// The disruption budget will allow the action soon, so the web UI repeats it.
    Deferred {
        reason: String,
    },
}

/// Responds once the cluster has accepted the action. The web UI sees its effect through live updates.
pub(super) async fn act(
    Extension(api): Extension<AuthenticatedApi>,
    Json(action): Json<WebAction>,
) -> Result<Json<ActionReply>, WebError> {
    Ok(Json(perform(api, action).await.or_else(defer)?))
}

/// Turns a refusal into a delay if another replica only has yet to run for `minHealthySeconds`.
fn defer(refusal: Status) -> Result<ActionReply, Status> {
    if refusal_code(&refusal) == Some("replica-warming-up") {
        return Ok(ActionReply::Deferred { reason: ErrorText::parse(refusal.message()).message });
    }
    Err(refusal)
}

async fn perform(api: AuthenticatedApi, action: WebAction) -> Result<ActionReply, Status> {
    match action {
        WebAction::Cordon { host } => set(&api, host, Availability::Cordoned, None).await,
        WebAction::Drain { host, down_vms } => set(&api, host, Availability::Draining, down_vms).await,
        WebAction::Uncordon { host } => set(&api, host, Availability::Active, None).await,
        WebAction::Reboot { host, down_vms } => api.client().begin_reboots(reboot(host, down_vms)).await.map(drop),
        WebAction::CancelReboot => api.client().end_reboots(proto::EndRebootsRequest {}).await.map(drop),
        WebAction::ConfirmDead { host } => api.client().confirm_dead(confirm_dead(host)).await.map(drop),
        WebAction::Restart { instance } => return restart(&api, instance).await,
        WebAction::Prefetch { instance, to } => prefetch(&api, &instance, to).await,
        WebAction::Move { instance, to } => return move_instance(&api, instance, to).await,
        WebAction::CancelMove { instance } => {
            api.client().cancel_move(proto::CancelMoveRequest { instance }).await.map(drop)
        }
        WebAction::Pause { instance } => {
            set_paused(&api, proto::SetInstancePausedRequest { instance, paused: true }).await
        }
        WebAction::Resume { instance } => {
            set_paused(&api, proto::SetInstancePausedRequest { instance, paused: false }).await
        }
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
        WebAction::Restore(point) => volumes::start(&api, restore(&api, &point).await?).await.map(drop),
        WebAction::ReturnTo(point) => rollback::start(&api, &point).await,
        WebAction::DeleteSnapshot(point) => {
            volumes::start(&api, point.job(VolumeOperation::DeleteSnapshot)).await.map(drop)
        }
        WebAction::CancelJob { host, id } => {
            api.client().cancel_volume_job(proto::VolumeJobRef { host, id, wait_ms: 0 }).await.map(drop)
        }
        WebAction::CancelTask { task } => api.client().cancel_task(proto::CancelTaskRequest { task }).await.map(drop),
    }?;
    Ok(ActionReply::Accepted)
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
        WebAction::Restore(point) => return Ok(Json(volumes::plan(&api, &restore(&api, &point).await?).await?)),
        WebAction::ReturnTo(point) => return Ok(Json(rollback::plan(&api, &point).await?)),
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

async fn restart(api: &AuthenticatedApi, instance: String) -> Result<ActionReply, Status> {
    // Any error is left to the restart itself, as in `blixard vm restart`.
    if let Some(request) = details::explain(api, &instance).await?.instance.unwrap_or_default().update_preparation()
        && let Ok(response) = api.client().bring_runner(request).await
    {
        _ = response.into_inner().message().await;
    }

    let request = proto::RestartInstanceRequest { instance, ..<_>::default() };
    let begun = api.client().restart_instance(request).await?.into_inner();
    Ok(ActionReply::Begun { index: begun.index, generation: Some(begun.generation) })
}

/// Fetches the runner on the target of a move while the instance still runs, like `blixard vm move`.
async fn prefetch(api: &AuthenticatedApi, instance: &str, to: String) -> Result<(), Status> {
    let runner = details::explain(api, instance).await?.instance.unwrap_or_default().runner;
    // If the target is unreachable, skip the prefetch and let the move decide.
    if let Ok(response) = api.client().bring_runner(proto::BringRunnerRequest { host: to, runner, updates: None }).await
    {
        response.into_inner().message().await?;
    }
    Ok(())
}

async fn move_instance(api: &AuthenticatedApi, instance: String, to: String) -> Result<ActionReply, Status> {
    let begun = api.client().r#move(proto::MoveRequest { instance, to, ..<_>::default() }).await?.into_inner();
    // A migration or a copy of the volumes may be given up, and then the instance keeps its generation.
    let is_handover = begun.live || begun.with_volumes;
    Ok(ActionReply::Begun { index: begun.index, generation: (!is_handover).then_some(begun.generation) })
}

async fn set_paused(api: &AuthenticatedApi, request: proto::SetInstancePausedRequest) -> Result<(), Status> {
    api.client().set_instance_paused(request).await.map(drop)
}

/// Returns the job that restores `point`.
async fn restore(api: &AuthenticatedApi, point: &Point) -> Result<proto::VolumeJobSpec, Status> {
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let status = api.client().status(request).await?.into_inner();
    Ok(proto::VolumeJobSpec { restart: restore_restarts(&status, &point.instance.to_string()), ..point.restore() })
}

/// Returns whether a restore must start the instance. One that a user has stopped stays stopped, unless the host of its
/// volumes is dead: only a start gives it another.
fn restore_restarts(status: &proto::StatusReply, instance: &str) -> bool {
    let Some(shown) = status.instances.iter().find(|shown| shown.name == instance) else { return false };
    let may_be_stopped = match shown.state() {
        Some(InstanceState::Stopped) => shown.node.is_empty(),
        // These states hide whether a user has stopped the VM. If not, the job is refused, which does no harm.
        Some(InstanceState::Stopping | InstanceState::Unknown) => true,
        _ => false,
    };
    let home = status.nodes.iter().find(|node| node.name == shown.volumes_host);
    !may_be_stopped || home.is_some_and(|home| home.lease() == Some(LeaseState::Dead))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cancellation_of_a_reboot_ignores_the_fields_that_every_dialog_sends() {
        let sent = r#"{"action": "cancel-reboot", "to": "", "host": "beta"}"#;
        assert!(matches!(serde_json::from_str::<WebAction>(sent), Ok(WebAction::CancelReboot)));
    }

    #[test]
    fn a_restore_leaves_a_stopped_vm_stopped_unless_it_needs_another_host() {
        for (state, node, is_dead, restarts) in [
            (InstanceState::Running, "alpha", false, true),
            (InstanceState::Stopped, "alpha", false, true),
            (InstanceState::Stopping, "alpha", false, false),
            (InstanceState::Unknown, "alpha", false, false),
            (InstanceState::Stopped, "", false, false),
            (InstanceState::Stopped, "", true, true),
        ] {
            let lease = if is_dead { LeaseState::Dead.to_string() } else { String::new() };
            let status = proto::StatusReply {
                nodes: vec![proto::Node { name: "alpha".into(), lease, ..<_>::default() }],
                instances: vec![proto::Instance {
                    name: "db-0".into(),
                    state: state.to_string(),
                    node: node.into(),
                    volumes_host: "alpha".into(),
                    ..<_>::default()
                }],
                ..<_>::default()
            };
            assert_eq!(restore_restarts(&status, "db-0"), restarts, "{state} on {node:?}, dead: {is_dead}");
        }
    }
}
