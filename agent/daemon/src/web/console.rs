//! Web UI consoles. A browser cannot stream a request while it reads the response, so output is one long response and
//! input arrives in separate requests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use blixard_cluster::pki::random;
use blixard_cluster::server::now;
use blixard_model::types::Hash;
use blixard_proto::api::AttachRequest;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::WebError;
use super::json_lines::UNBUFFERED;
use crate::api::AuthenticatedApi;
use crate::api::handlers::attach::ConsoleTarget;

/// The input channel of each open console, by a random id known only to the client that opened it.
#[derive(Clone, Default)]
pub(super) struct Consoles(Arc<Mutex<HashMap<Hash, mpsc::WeakSender<AttachRequest>>>>);

impl Consoles {
    fn open(&self) -> MutexGuard<'_, HashMap<Hash, mpsc::WeakSender<AttachRequest>>> {
        let mut all = self.0.lock().expect("nothing panics while holding this lock");
        all.retain(|_, keys| keys.strong_count() > 0);
        all
    }
}

pub(super) async fn open_serial(
    State(consoles): State<Consoles>,
    Extension(api): Extension<AuthenticatedApi>,
    Path(instance): Path<String>,
) -> Result<Response, WebError> {
    open(&consoles, &api, instance, ConsoleTarget::Serial).await
}

pub(super) async fn open_graphical(
    State(consoles): State<Consoles>,
    Extension(api): Extension<AuthenticatedApi>,
    Path(instance): Path<String>,
) -> Result<Response, WebError> {
    open(&consoles, &api, instance, ConsoleTarget::Graphical).await
}

async fn open(
    consoles: &Consoles,
    api: &AuthenticatedApi,
    instance: String,
    console: ConsoleTarget,
) -> Result<Response, WebError> {
    let (keys, typed) = mpsc::channel(4);
    let request =
        tokio_stream::once(AttachRequest { instance, ..AttachRequest::default() }).chain(ReceiverStream::new(typed));
    let response = match console {
        ConsoleTarget::Serial => api.client().attach(request).await?,
        ConsoleTarget::Graphical => api.client().attach_display(request).await?,
    };
    let output = response.into_inner();
    let id = Hash::from_bytes(random());
    consoles.open().insert(id, keys.downgrade());
    let output = output.map(move |reply| {
        // Keep the input channel open for as long as the output stream exists.
        let _ = &keys;
        reply.map(|reply| reply.data)
    });
    let headers = [("content-type", "application/octet-stream"), ("blixard-console", &id.to_string()), UNBUFFERED];
    Ok((headers, Body::from_stream(output)).into_response())
}

#[derive(Deserialize)]
pub(super) struct Delivery {
    /// The Unix time in milliseconds, by this agent's clock, from which the input is dropped. A browser cannot recall a
    /// request that is stuck in the network.
    deadline: Option<u64>,
}

pub(super) async fn send_input(
    State(consoles): State<Consoles>,
    Path(id): Path<Hash>,
    Query(Delivery { deadline }): Query<Delivery>,
    data: Bytes,
) -> Result<(), WebError> {
    let closed = || WebError(Status::not_found("the console is closed"));
    let keys = consoles.open().get(&id).and_then(mpsc::WeakSender::upgrade).ok_or_else(closed)?;
    let late = || WebError(Status::deadline_exceeded("input arrived too late and was dropped"));
    let remaining = deadline.map_or(Duration::MAX, |at| Duration::from_millis(at.saturating_sub(now().0)));
    if remaining.is_zero() {
        return Err(late());
    }
    let sent = keys.send(AttachRequest { data: data.into(), ..AttachRequest::default() });
    tokio::time::timeout(remaining, sent).await.map_err(|_| late())?.map_err(|_| closed())
}
