//! The actions behind the web UI's buttons.

use axum::{Extension, Json};
use blixard_proto::api::{self as proto, Availability};
use serde::Deserialize;
use tonic::Status;

use super::{Refusal, details};
use crate::api::Door;

/// A web UI action. None abandons volumes; that requires the CLI.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(super) enum Action {
    Cordon { host: String },
    Drain { host: String },
    Uncordon { host: String },
    Restart { instance: String },
    Move { instance: String, to: String },
}

/// Responds once the cluster has accepted the action. The web UI sees its effect through live updates.
pub(super) async fn act(Extension(door): Extension<Door>, Json(action): Json<Action>) -> Result<(), Refusal> {
    Ok(match action {
        Action::Cordon { host } => set(&door, host, Availability::Cordoned).await,
        Action::Drain { host } => set(&door, host, Availability::Draining).await,
        Action::Uncordon { host } => set(&door, host, Availability::Active).await,
        Action::Restart { instance } => {
            door.client().restart_instance(proto::RestartInstanceRequest { instance }).await.map(drop)
        }
        Action::Move { instance, to } => move_instance(&door, instance, to).await,
    }?)
}

async fn set(door: &Door, name: String, availability: Availability) -> Result<(), Status> {
    let request = proto::SetAvailabilityRequest { name, availability: availability.into(), abandon_volumes: false };
    door.client().set_availability(request).await.map(drop)
}

/// Prefetches the runner on the target host before the instance is stopped, like `blixard vm move`.
async fn move_instance(door: &Door, instance: String, to: String) -> Result<(), Status> {
    let runner = details::explain(door, &instance).await?.instance.unwrap_or_default().runner;
    // If the target is unreachable or too old, skip the prefetch and let the move decide.
    if let Ok(asked) = door.client().bring_runner(proto::BringRunnerRequest { host: to.clone(), runner }).await {
        asked.into_inner().message().await?;
    }
    door.client().r#move(proto::MoveRequest { instance, to, abandon_volumes: false }).await.map(drop)
}
