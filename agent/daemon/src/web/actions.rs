//! The actions behind the web UI's buttons.

use axum::{Extension, Json};
use blixard_proto::api::{self as proto, Availability};
use serde::Deserialize;
use tonic::Status;

use super::{WebError, details};
use crate::api::AuthenticatedApi;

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
pub(super) async fn act(
    Extension(api): Extension<AuthenticatedApi>,
    Json(action): Json<Action>,
) -> Result<(), WebError> {
    Ok(match action {
        Action::Cordon { host } => set(&api, host, Availability::Cordoned).await,
        Action::Drain { host } => set(&api, host, Availability::Draining).await,
        Action::Uncordon { host } => set(&api, host, Availability::Active).await,
        Action::Restart { instance } => {
            api.client().restart_instance(proto::RestartInstanceRequest { instance, force: false }).await.map(drop)
        }
        Action::Move { instance, to } => move_instance(&api, instance, to).await,
    }?)
}

async fn set(api: &AuthenticatedApi, name: String, availability: Availability) -> Result<(), Status> {
    let request = proto::SetAvailabilityRequest { name, availability: availability.into(), abandon_volumes: false };
    api.client().set_availability(request).await.map(drop)
}

/// Prefetches the runner on the target host before the instance is stopped, like `blixard vm move`.
async fn move_instance(api: &AuthenticatedApi, instance: String, to: String) -> Result<(), Status> {
    let runner = details::explain(api, &instance).await?.instance.unwrap_or_default().runner;
    // If the target is unreachable or too old, skip the prefetch and let the move decide.
    if let Ok(response) = api.client().bring_runner(proto::BringRunnerRequest { host: to.clone(), runner }).await {
        response.into_inner().message().await?;
    }
    api.client().r#move(proto::MoveRequest { instance, to, abandon_volumes: false, force: false }).await.map(drop)
}
