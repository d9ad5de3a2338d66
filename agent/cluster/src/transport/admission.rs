//! Server side of the join protocol. A host proves that it has the cluster secret or a key declared for it, and the
//! server proves that it has the secret. Both proofs are bound to the server's TLS certificate. Only then is the host
//! issued a certificate.
//!
//! ```text
//!           Hello: generates a nonce      Admit: consumes the nonce, valid or not
//!  (idle) ─────────────────────────▶ challenged ──────────────────────────────────▶ (idle)
//! ```
//! A nonce belongs to one connection and is valid for 30 s. An Admit therefore cannot be replayed on another
//! connection, and there are never more nonces than connections.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use blixard_model::types::{Address, Hash, InvalidValue, Level, NodeName, NodeRole, PublicKey, ServerEntry};
use blixard_proto::peer as proto;
use blixard_proto::peer::admit_reply::Result as Reply;
use blixard_proto::peer::join_server::Join;
use blixard_proto::peer::{
    AdmitReply, AdmitRequest, Admitted, HelloReply, HelloRequest, RedeemRequest, RenewReply, RenewRequest,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::listener::RemotePeer;
use super::{Candidate, MemberAdmission, PresentedCredential, Shared};
use crate::pki::{ClusterSecret, HostKey, Issued, Secrets, random, verify_signature};

/// How long after Hello an Admit is accepted.
const CHALLENGE_LIFETIME: Duration = Duration::from_secs(30);
/// Timeout for the cluster to commit a new member.
pub const ADMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Nonce length in bytes.
pub const NONCE_BYTES: usize = 32;

/// The Hello exchange as both sides saw it. Every proof covers all fields.
#[derive(Debug, Clone)]
pub struct Transcript {
    pub joiner_nonce: Vec<u8>,
    pub server_nonce: Vec<u8>,
    /// SHA-256 of the server certificate that this side saw in the TLS handshake.
    pub leaf: Hash,
    pub joiner: NodeName,
    pub server: NodeName,
    /// The server's cluster id, or empty if it is in no cluster.
    pub cluster: String,
    /// The hash of the server's `cluster.servers`; see [`hash_of_names`].
    pub servers: String,
}

impl Transcript {
    /// Computes the server's proof for the Hello reply.
    pub fn prove_server(&self, secret: &ClusterSecret) -> [u8; 32] {
        self.with_parts(&[], |parts| secret.prove("blixard join 1: server", parts))
    }

    pub fn verify_server(&self, secret: &ClusterSecret, proof: &[u8]) -> bool {
        self.with_parts(&[], |parts| secret.verify("blixard join 1: server", parts, proof))
    }

    /// Computes the joiner's proof for the Admit request.
    pub fn prove_joiner(&self, secret: &ClusterSecret, address: &Address, request: &[u8]) -> [u8; 32] {
        self.with_parts(&[address.as_str().as_bytes(), request], |parts| secret.prove("blixard join 1: joiner", parts))
    }

    pub fn verify_joiner(&self, secret: &ClusterSecret, address: &Address, request: &[u8], proof: &[u8]) -> bool {
        let more = [address.as_str().as_bytes(), request];
        self.with_parts(&more, |parts| secret.verify("blixard join 1: joiner", parts, proof))
    }

    /// Signs the Admit request of a joiner that has a declared key instead of the secret.
    pub fn sign_joiner(&self, key: &HostKey, address: &Address, request: &[u8]) -> Vec<u8> {
        self.with_parts(&[address.as_str().as_bytes(), request], |parts| {
            key.sign("blixard join 1: declared joiner", parts)
        })
    }

    pub fn verify_signature(&self, key: &PublicKey, address: &Address, request: &[u8], signature: &[u8]) -> bool {
        let more = [address.as_str().as_bytes(), request];
        self.with_parts(&more, |parts| verify_signature(key, "blixard join 1: declared joiner", parts, signature))
    }

    fn with_parts<T>(&self, more: &[&[u8]], use_parts: impl FnOnce(&[&[u8]]) -> T) -> T {
        let leaf = self.leaf.to_string();
        let mut parts: Vec<&[u8]> = vec![
            &self.joiner_nonce,
            &self.server_nonce,
            leaf.as_bytes(),
            self.joiner.as_str().as_bytes(),
            self.server.as_str().as_bytes(),
            self.cluster.as_bytes(),
            self.servers.as_bytes(),
        ];
        parts.extend(more);
        use_parts(&parts)
    }
}

/// The Hello exchange that the next Admit on the same connection must respond to.
pub struct Challenge {
    transcript: Transcript,
    since: Instant,
}

/// Hashes the names in `cluster.servers`, in order. Hosts with equal hashes agree on which server bootstraps.
pub fn hash_of_names(servers: &[ServerEntry]) -> Hash {
    let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
    Hash::of(names.join("\n").as_bytes())
}

/// The `Join` gRPC service.
pub struct JoinService {
    pub(super) shared: Arc<Shared>,
}

impl JoinService {
    /// Counts a join attempt, and refuses it if the rate limit is exceeded.
    pub(super) fn count_attempt(&self, caller: &RemotePeer) -> Result<(), Status> {
        let counted = self.shared.rate_limiter.count_attempt(caller.remote.ip(), Instant::now());
        counted.map_err(|error| Status::resource_exhausted(error.to_string()))
    }

    /// Refunds a successful attempt to the rate limit.
    pub(super) fn refund_attempt(&self, caller: &RemotePeer) {
        self.shared.rate_limiter.refund_attempt(caller.remote.ip(), Instant::now());
    }

    fn secrets(&self) -> Result<&Secrets, Status> {
        let without = || Status::failed_precondition("this host has no cluster secret; use a host that has the secret");
        self.shared.secrets.as_ref().ok_or_else(without)
    }

    /// Returns the credential that an Admit request proves. The request must come from the host that sent the Hello.
    fn verify_proof(
        &self,
        caller: &RemotePeer,
        transcript: &Transcript,
        admit: &AdmitRequest,
        address: &Address,
    ) -> Result<PresentedCredential, Status> {
        let AdmitRequest { name, request, proof, declared, .. } = admit;
        let (credential, what) = if let Some(key) = declared {
            let key = parse(key)?;
            let is_proved = transcript.verify_signature(&key, address, request, proof);
            (is_proved.then_some(PresentedCredential::Key(key)), "possession of the declared key")
        } else {
            let secret = self.secrets()?.find(|secret| transcript.verify_joiner(secret, address, request, proof));
            let what = "knowledge of the cluster secret; cluster.secret_file must have the same content on both hosts";
            (secret.map(|secret| PresentedCredential::Secret(secret.id())), what)
        };
        if name == transcript.joiner.as_str()
            && let Some(credential) = credential
        {
            return Ok(credential);
        }

        let remote = caller.remote;
        let name = &transcript.joiner;
        self.shared.log_throttle.warn(format_args!("{name} at {remote} did not prove {what}"));
        Err(Status::permission_denied(format!("{name} did not prove {what}")))
    }

    /// Returns the cluster's decision on a candidate that has presented its credential, and logs it.
    pub(super) async fn decide(&self, candidate: Candidate) -> Reply {
        let name = candidate.name.clone();
        let reply = self.request_admission(candidate).await;
        match &reply {
            Reply::Admitted(admitted) => info!(%name, node = admitted.node, "admitted a host"),
            Reply::Refused(reason) => warn!(%name, reason, "rejected a join request"),
        }
        reply
    }

    async fn request_admission(&self, candidate: Candidate) -> Reply {
        if self.shared.inbound.cluster().is_none() {
            return Reply::Refused(format!("{} is not in a cluster yet", self.shared.own.name));
        }
        match tokio::time::timeout(ADMIT_TIMEOUT, self.shared.inbound.admit(candidate)).await {
            Ok(Ok(admission)) => Reply::Admitted(encode(admission)),
            Ok(Err(refusal)) => Reply::Refused(refusal.0),
            Err(_) => Reply::Refused(format!(
                "the cluster did not commit the new member within {} s; check that the cluster has a quorum",
                ADMIT_TIMEOUT.as_secs()
            )),
        }
    }
}

#[tonic::async_trait]
impl Join for JoinService {
    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let caller = caller(&request);
        let HelloRequest { nonce, name } = request.into_inner();
        if nonce.len() != NONCE_BYTES {
            return Err(Status::invalid_argument(format!(
                "the nonce has {} bytes instead of {NONCE_BYTES}",
                nonce.len()
            )));
        }
        let transcript = Transcript {
            joiner_nonce: nonce,
            server_nonce: random::<NONCE_BYTES>().to_vec(),
            leaf: caller.leaf,
            joiner: parse(&name)?,
            server: self.shared.own.name.clone(),
            cluster: self.shared.inbound.cluster().map_or_else(String::new, |cluster| cluster.to_string()),
            servers: hash_of_names(&self.shared.servers).to_string(),
        };
        let proofs = self.secrets()?.newest_first().map(|secret| transcript.prove_server(secret).to_vec());
        let reply = HelloReply {
            nonce: transcript.server_nonce.clone(),
            name: transcript.server.to_string(),
            cluster: transcript.cluster.clone(),
            servers: transcript.servers.clone(),
            proofs: proofs.collect(),
        };
        let challenge = Challenge { transcript, since: Instant::now() };
        *caller.challenge.lock().expect("the lock is not poisoned") = Some(challenge);
        Ok(Response::new(reply))
    }

    async fn admit(&self, request: Request<AdmitRequest>) -> Result<Response<AdmitReply>, Status> {
        let caller = caller(&request);
        let challenge = caller.challenge.lock().expect("the lock is not poisoned").take();
        let transcript = match challenge {
            Some(Challenge { transcript, since }) if since.elapsed() < CHALLENGE_LIFETIME => transcript,
            _ => return Err(Status::failed_precondition("Admit requires a preceding Hello on the same connection")),
        };
        self.count_attempt(&caller)?;

        let request = request.into_inner();
        let address: Address = parse(&request.address)?;
        let credential = self.verify_proof(&caller, &transcript, &request, &address)?;
        let has_secret = matches!(credential, PresentedCredential::Secret(_));
        if has_secret {
            self.refund_attempt(&caller);
        }

        let candidate = Candidate {
            name: transcript.joiner,
            address,
            supported_level: Level(request.understands),
            role: role_of(request.role()),
            previous_epoch: request.was_in.as_deref().map(parse).transpose()?,
            request: request.request,
            credential,
        };
        let reply = self.decide(candidate).await;

        // Anyone can generate a key, so the attempt counts until the cluster confirms that the key is declared.
        if !has_secret && matches!(reply, Reply::Admitted(_)) {
            self.refund_attempt(&caller);
        }
        Ok(Response::new(AdmitReply { result: Some(reply) }))
    }

    async fn redeem(&self, request: Request<RedeemRequest>) -> Result<Response<AdmitReply>, Status> {
        self.redeem_token(request).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        self.renew_certificate(&request)
    }
}

pub(super) fn caller<T>(request: &Request<T>) -> RemotePeer {
    request.extensions().get::<RemotePeer>().expect("the listener adds the caller to each request").clone()
}

pub(super) fn role_of(role: proto::Role) -> NodeRole {
    match role {
        proto::Role::Auto => NodeRole::Auto,
        proto::Role::Server => NodeRole::Server,
        proto::Role::Worker => NodeRole::Worker,
    }
}

/// Converts a role to its wire form.
pub fn encode_role(role: NodeRole) -> proto::Role {
    match role {
        NodeRole::Auto => proto::Role::Auto,
        NodeRole::Server => proto::Role::Server,
        NodeRole::Worker => proto::Role::Worker,
    }
}

/// Parses a field of a request.
pub(super) fn parse<T: FromStr<Err = InvalidValue>>(field: &str) -> Result<T, Status> {
    T::from_str(field).map_err(|error| Status::invalid_argument(error.to_string()))
}

impl From<Issued> for proto::Issued {
    fn from(Issued { authorities, certificate }: Issued) -> Self {
        Self { authorities, certificate }
    }
}

fn encode(admission: MemberAdmission) -> Admitted {
    let members = admission.members.members().map(|(node, member)| member.encode(node));
    Admitted {
        cluster: admission.cluster.to_string(),
        issued: Some(admission.issued.into()),
        node: admission.node.0,
        raft: admission.raft.map_or(0, |raft| raft.0),
        members: members.collect(),
        epoch: admission.epoch.to_string(),
    }
}
