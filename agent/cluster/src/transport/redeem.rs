//! Joining with a token. The host authenticates the cluster by the hash of its CA key, and sends the token's secret
//! only to a member certified by that CA.
//!
//! A token grants membership and nothing else. The host does not receive the cluster secret, so it can neither unseal
//! the CA key nor certify others; a node with the secret signs for it. At least two hosts should have the secret.

use std::sync::Arc;

use blixard_model::types::{Hash, Level, ServerEntry, Timestamp, TokenId};
use blixard_proto::peer::admit_reply::Result as Reply;
use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::{AdmitReply, RedeemRequest};
use blixard_sys::error_chain;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::{Request, Response, Status};

use super::admission::{ADMIT_TIMEOUT, JoinService, caller, encode_role, parse, role_of};
use super::join::{HELLO_TIMEOUT, HelloError, JoinError, JoinParams, Joined, MAX_ADMIT_REPLY_BYTES, not_found};
use super::link::describe;
use super::{Candidate, PresentedCredential, connect};
use crate::pki::{JoinToken, joining_client};

/// Joins the token's cluster through `server`.
///
/// # Errors
/// No error leaves partial state on this host. After `TimedOut` the token may be consumed; a retry with the same `key`
/// gets the same node id.
pub async fn redeem(server: &ServerEntry, token: &JoinToken, params: &JoinParams) -> Result<Joined, JoinError> {
    const SETTING: &str = "the token in cluster.token_file";

    let stream = connect::connect(&server.address, Arc::new(joining_client(token.anchor)))
        .await
        .map_err(|error| not_found(server, SETTING, HelloError::Connect(error)))?;

    let JoinParams { own, key, previous_epoch, supported_level, role } = params;
    let request = RedeemRequest {
        token: token.id.0,
        secret: token.secret.as_bytes().to_vec(),
        expires: token.expires.0,
        name: own.name.to_string(),
        address: own.address.to_string(),
        request: key.request().map_err(|source| JoinError::Identity { server: server.clone(), source })?,
        understands: supported_level.0,
        was_in: previous_epoch.map(|epoch| epoch.to_string()),
        role: encode_role(*role).into(),
    };

    match tokio::time::timeout(ADMIT_TIMEOUT + HELLO_TIMEOUT, call_redeem(stream, request)).await {
        Ok(Ok(reply)) => Joined::from_reply(server, token.anchor.cluster, key, reply),
        Ok(Err(reason)) => Err(not_found(server, SETTING, HelloError::Call { server: server.clone(), reason })),
        Err(_) => Err(JoinError::TimedOut { server: server.clone() }),
    }
}

/// Sends `request` on an open connection. Returns the reply, or the reason why the call failed.
async fn call_redeem(stream: TlsStream<TcpStream>, request: RedeemRequest) -> Result<AdmitReply, String> {
    let (channel, _tasks) = connect::channel_over(stream).await.map_err(|error| error_chain(&error))?;
    let mut client = JoinClient::new(channel).max_decoding_message_size(MAX_ADMIT_REPLY_BYTES);
    let reply = client.redeem(request).await.map_err(|status| describe(&status))?;
    Ok(reply.into_inner())
}

impl JoinService {
    pub(super) async fn redeem_token(&self, request: Request<RedeemRequest>) -> Result<Response<AdmitReply>, Status> {
        let caller = caller(&request);
        self.count_attempt(&caller)?;
        let request = request.into_inner();
        let role = role_of(request.role());
        let RedeemRequest { token, secret, expires, name, address, request, understands, was_in, .. } = request;
        let credential =
            PresentedCredential::Token { id: TokenId(token), secret: Hash::of(&secret), expires: Timestamp(expires) };
        let name = parse(&name)?;
        let address = parse(&address)?;
        let previous_epoch = was_in.as_deref().map(parse).transpose()?;
        let supported_level = Level(understands);
        let candidate = Candidate { name, address, request, supported_level, role, previous_epoch, credential };
        let reply = self.decide(candidate).await;
        if matches!(reply, Reply::Admitted(_)) {
            self.refund_attempt(&caller);
        }
        Ok(Response::new(AdmitReply { result: Some(reply) }))
    }
}
