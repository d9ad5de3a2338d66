//! The buttons of the page.

use axum::{Extension, Json};
use blixard_proto::api::{self as proto, Availability};
use serde::Deserialize;
use tonic::Status;

use super::{Refusal, details};
use crate::api::Door;

/// None of them gives up a volume: that takes the command line.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(super) enum Action {
    Cordon { host: String },
    Drain { host: String },
    Uncordon { host: String },
    Restart { instance: String },
    Move { instance: String, to: String },
}

/// Answers once the cluster has taken the order; the page then sees it carried out.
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

/// The other host gets the runner before the instance is stopped, as with `blixard vm move`.
async fn move_instance(door: &Door, instance: String, to: String) -> Result<(), Status> {
    let runner = details::explain(door, &instance).await?.instance.unwrap_or_default().runner;
    // A host that can't be asked, or is too old, is the move's own matter.
    if let Ok(asked) = door.client().bring_runner(proto::BringRunnerRequest { host: to.clone(), runner }).await {
        asked.into_inner().message().await?;
    }
    door.client().r#move(proto::MoveRequest { instance, to, abandon_volumes: false }).await.map(drop)
}
