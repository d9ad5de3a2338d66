//! Certificate renewal through a server that can sign. The certificate is issued for the key with which the member
//! joined, so only that member can use it, whoever requests it. Renewal therefore works with an expired certificate.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use blixard_model::types::{Address, Hash, NodeId, Timestamp};
use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::renew_reply::Result as Reply;
use blixard_proto::peer::{RenewReply, RenewRequest};
use blixard_sys::error_chain;
use tonic::{Request, Response, Status};

use super::Transport;
use super::admission::{JoinService, caller};
use super::connect::{self, PeerConnectError};
use super::link::describe;
use crate::pki::{CertificateClock, IdentityError, NodeIdentity, TlsError, renewing_client};

/// Timeout for a server's response, excluding the time to connect.
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// An error while requesting a certificate from one member.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    #[error("cannot request a certificate")]
    Own(#[source] TlsError),
    #[error(transparent)]
    Connect(PeerConnectError),
    #[error("the request to {address} timed out after {} s", RENEW_TIMEOUT.as_secs())]
    TimedOut { address: Address },
    #[error("{address} rejected the certificate request: {reason}")]
    Refused { address: Address, reason: String },
    #[error("host {by} reports that this host was removed from the cluster")]
    Removed { by: NodeId },
    #[error("cannot use the certificate that {address} issued")]
    Issued { address: Address, source: IdentityError },
}

/// The status of a member's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateStatus {
    pub expires: Timestamp,
    /// The time until expiry.
    pub left: Duration,
    /// The reason why renewal fails, if it does.
    pub fault: Option<String>,
}

impl Transport {
    /// Returns the status of this node's certificate, or `None` if the node is not a member.
    pub fn certificate(&self) -> Option<CertificateStatus> {
        let expires = self.shared.identity.borrow().as_ref()?.expires()?;
        let until = UNIX_EPOCH + Duration::from_millis(expires.0);
        let left = until.duration_since(self.shared.clock.now()).unwrap_or_default();
        Some(CertificateStatus { expires, left, fault: self.shared.certificate_fault.borrow().clone() })
    }

    /// Returns this node's identity, or `None` if the node is not a member yet.
    pub fn identity(&self) -> Option<std::sync::Arc<NodeIdentity>> {
        self.shared.identity.borrow().clone()
    }

    /// Records why this node's certificate cannot be renewed, or clears the fault.
    pub fn set_certificate_fault(&self, fault: Option<String>) {
        self.shared.certificate_fault.send_replace(fault);
    }
}

/// Requests a certificate (DER) for `identity` from the member at `address`.
///
/// # Errors
/// No error leaves partial state.
pub async fn renew(
    address: &Address,
    identity: &NodeIdentity,
    request: &[u8],
    issuer: Hash,
    clock: CertificateClock,
) -> Result<Vec<u8>, RenewError> {
    let mut config = renewing_client(identity).map_err(RenewError::Own)?;
    config.time_provider = Arc::new(clock);
    let refused = |reason| RenewError::Refused { address: address.clone(), reason };
    let request = RenewRequest { request: request.to_vec(), issuer: issuer.to_bytes().to_vec(), node: identity.node.0 };
    let stream = connect::connect(address, Arc::new(config)).await.map_err(RenewError::Connect)?;
    let call = async {
        let (channel, _tasks) = connect::channel_over(stream).await.map_err(|error| error_chain(&error))?;
        JoinClient::new(channel).renew(request).await.map_err(|status| describe(&status))
    };
    let timed_out = |_| RenewError::TimedOut { address: address.clone() };
    let reply = tokio::time::timeout(RENEW_TIMEOUT, call).await.map_err(timed_out)?.map_err(refused)?;
    match reply.into_inner() {
        RenewReply { result: Some(Reply::Certificate(certificate)), .. } => Ok(certificate),
        RenewReply { removed_by: by, .. } if by != 0 => Err(RenewError::Removed { by: NodeId(by) }),
        RenewReply { result: Some(Reply::Refused(reason)), .. } => Err(refused(reason)),
        RenewReply { result: None, .. } => Err(refused("no reason was given".to_owned())),
    }
}

impl JoinService {
    pub(super) fn renew_certificate(&self, request: &Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let caller = caller(request);
        self.count_attempt(&caller)?;
        let RenewRequest { request, issuer, node } = request.get_ref();
        let issuer = issuer.as_slice().try_into().map(Hash::from_bytes);
        let issuer = issuer.map_err(|_| Status::invalid_argument("the issuer is not a SHA-256 hash"))?;
        let result = match self.shared.inbound.renew(request, issuer) {
            Ok(certificate) => {
                self.refund_attempt(&caller);
                Reply::Certificate(certificate)
            }
            Err(refusal) => Reply::Refused(refusal.0),
        };
        // Agents of the first release do not send their node id.
        let is_removed = *node != 0 && self.shared.directory.borrow().is_removed(NodeId(*node));
        let own = self.shared.identity.borrow().as_ref().map_or(0, |identity| identity.node.0);
        Ok(Response::new(RenewReply { result: Some(result), removed_by: if is_removed { own } else { 0 } }))
    }
}
