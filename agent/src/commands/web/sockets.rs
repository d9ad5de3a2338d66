//! Delivers the bodies of streaming responses over WebSocket connections.
//!
//! Without TLS, a browser uses HTTP/1.1 and shares six connections among all its windows, so streams would block all
//! other requests. A WebSocket does not count towards that limit. The request for a stream is an ordinary one, but its
//! response has a ticket instead of the body. The ticket is random and valid once, so the socket needs no key.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use blixard_cluster::pki::random;
use blixard_model::types::Hash;
use futures_util::{SinkExt as _, StreamExt as _};
use http::{StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// The header with which a request accepts a ticket, and in which the response has it.
pub(super) const TICKET: &str = "blixard-socket";
/// Replaces `Content-Encoding`, which would apply to the empty body.
const ENCODING: &str = "blixard-socket-encoding";
const TICKET_TTL: Duration = Duration::from_secs(15);
const MAX_TICKETS: usize = 64;
/// The size of a control frame. The browser sends no others.
const MAX_RECEIVED_BYTES: usize = 125;

/// The streams that wait for their socket, by ticket.
#[derive(Clone, Default)]
pub(super) struct Tickets(Arc<Mutex<HashMap<Hash, oneshot::Sender<OnUpgrade>>>>);

impl Tickets {
    fn valid(&self) -> MutexGuard<'_, HashMap<Hash, oneshot::Sender<OnUpgrade>>> {
        let mut all = self.0.lock().expect("nothing panics while holding this lock");
        all.retain(|_, stream| !stream.is_closed());
        all
    }

    /// Replaces the body of a response with a ticket for it.
    pub fn issue(&self, response: Response) -> Response {
        let mut valid = self.valid();
        if valid.len() >= MAX_TICKETS {
            return (StatusCode::SERVICE_UNAVAILABLE, "too many streams are being opened").into_response();
        }
        let ticket = Hash::from_bytes(random());
        let (redeem, redeemed) = oneshot::channel();
        valid.insert(ticket, redeem);
        let (mut head, body) = response.into_parts();
        tokio::spawn(async move {
            if let Ok(Some(connection)) = timeout(TICKET_TTL, async { redeemed.await.ok()?.await.ok() }).await {
                deliver(body, connection).await;
            }
        });
        head.headers.remove(header::CONTENT_LENGTH);
        if let Some(encoding) = head.headers.remove(header::CONTENT_ENCODING) {
            head.headers.insert(ENCODING, encoding);
        }
        (head, [(TICKET, ticket.to_string())], Body::empty()).into_response()
    }
}

/// Accepts the WebSocket for a ticket.
pub(super) async fn redeem(State(tickets): State<Tickets>, Path(ticket): Path<Hash>, request: Request) -> Response {
    let Some(stream) = tickets.valid().remove(&ticket) else {
        return (StatusCode::NOT_FOUND, "this ticket was already used or has expired").into_response();
    };
    match create_response_with_body(&request, Body::empty) {
        Ok(accepted) => {
            // If the ticket expires just now, the browser sees a broken connection.
            let _ = stream.send(hyper::upgrade::on(request));
            accepted
        }
        Err(error) => (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
    }
}

/// Sends `body` until it ends or the browser closes the socket. Only a complete body is followed by a close frame.
async fn deliver(body: Body, connection: Upgraded) {
    let limit = Some(MAX_RECEIVED_BYTES);
    let config = WebSocketConfig::default().max_frame_size(limit).max_message_size(limit);
    let socket = WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
    let (mut output, mut input) = socket.split();
    let send = async {
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            output.send(Message::Binary(chunk.ok()?)).await.ok()?;
        }
        output.close().await.ok()
    };
    tokio::select! {
        None = send => {}
        () = async { while let Some(Ok(_)) = input.next().await {} } => {}
    }
}
