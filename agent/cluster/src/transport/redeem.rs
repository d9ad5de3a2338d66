//! Joining with a token. The host authenticates the cluster by the hash of its CA key, and sends the token's secret
//! only to a member certified by that CA.
//!
//! A token grants membership and nothing else. The host does not receive the cluster secret, so it can neither unseal
//! the CA key nor certify others; a node with the secret signs for it. At least two hosts should have the secret.

use std::sync::Arc;

use blixard_core::types::{Hash, Level, Server, Timestamp, TokenId};
use blixard_proto::peer::admit_reply::Result as Reply;
use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::{AdmitReply, RedeemRequest};
use blixard_sys::error_chain;
use tonic::{Request, Response, Status};

use super::admission::{ADMIT_TIMEOUT, Door, caller, encode_role, invalid, role_of};
use super::join::{AskError, Asking, Connection, HELLO_TIMEOUT, JoinError, Joined, MAX_ADMITTED, not_found};
use super::link::describe;
use super::{Candidate, Credential, Tasks, connect};
use crate::pki::{JoinToken, joining_client};

/// Joins the token's cluster through `server`.
///
/// # Errors
/// No error leaves partial state on this host. After `TimedOut` the token may be consumed; a retry with the same `key`
/// gets the same node id.
pub async fn redeem(server: &Server, token: &JoinToken, asking: &Asking) -> Result<Joined, JoinError> {
    let Asking { own, key, was_in, understands, role } = asking;
    let server = || server.clone();
    let asked = |source| not_found(&server(), "the token in cluster.token_file", source);
    let stream = connect::connect(&server().address, Arc::new(joining_client(token.anchor))).await;
    let stream = stream.map_err(|error| asked(AskError::Connect(error)))?;
    let tasks = Connection(Tasks::default());
    let request = RedeemRequest {
        token: token.id.0,
        secret: token.secret.as_bytes().to_vec(),
        expires: token.expires.0,
        name: own.name.to_string(),
        address: own.address.to_string(),
        request: key.request().map_err(|source| JoinError::Identity { server: server(), source })?,
        understands: understands.0,
        was_in: was_in.map(|epoch| epoch.to_string()),
        role: encode_role(*role).into(),
    };
    let call = async {
        let channel = connect::over(stream, &tasks.0).await.map_err(|error| error_chain(&error))?;
        let mut client = JoinClient::new(channel).max_decoding_message_size(MAX_ADMITTED);
        client.redeem(request).await.map_err(|status| describe(&status))
    };
    let timed_out = |_| JoinError::TimedOut { server: server() };
    let reply = tokio::time::timeout(ADMIT_TIMEOUT + HELLO_TIMEOUT, call).await.map_err(timed_out)?;
    let reply = reply.map_err(|reason| asked(AskError::Call { server: server(), reason }))?;
    Joined::of(&server(), token.anchor.cluster, key, reply.into_inner())
}

impl Door {
    pub(super) async fn take_token(&self, request: Request<RedeemRequest>) -> Result<Response<AdmitReply>, Status> {
        let caller = caller(&request);
        self.try_join(&caller)?;
        let request = request.into_inner();
        let role = role_of(request.role());
        let RedeemRequest { token, secret, expires, name, address, request, understands, was_in, .. } = request;
        let credential =
            Credential::Token { id: TokenId(token), secret: Hash::of(&secret), expires: Timestamp(expires) };
        let name = name.parse().map_err(|error| invalid(&error))?;
        let address = address.parse().map_err(|error| invalid(&error))?;
        let was_in = was_in.map(|epoch| epoch.parse()).transpose().map_err(|error| invalid(&error))?;
        let understands = Level(understands);
        let candidate = Candidate { name, address, request, understands, role, was_in, credential };
        let reply = self.decide(candidate).await;
        if matches!(reply, Reply::Admitted(_)) {
            self.forgive(&caller);
        }
        Ok(Response::new(AdmitReply { result: Some(reply) }))
    }
}
