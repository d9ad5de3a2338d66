//! Join tokens, CA rotation and secret rotation. The host that handles the request generates or seals all secrets.

use blixard_cluster::pki::{self, Authority, JoinToken, Secrets, TokenSecret, anchor_of};
use blixard_model::command::{Command, CommandResponse, Reply, ResealedKey};
use blixard_model::limits;
use blixard_model::types::{Hash, NodeRole, TokenId};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::{ApiService, check_size};

impl ApiService {
    pub(crate) async fn generate_token(
        &self,
        request: proto::CreateTokenRequest,
    ) -> Result<proto::CreateTokenReply, Status> {
        let anchor = self.read(|state, _| state.cluster().and_then(anchor_of))?;
        let anchor = anchor.ok_or_else(|| Status::unavailable("the cluster is being bootstrapped"))?;
        let id = TokenId(u64::from_be_bytes(pki::random()));
        let secret = TokenSecret::generate();
        let proto::CreateTokenRequest { ttl_ms, role } = request;
        let role = Some(role).filter(|role| !role.is_empty()).map(|role| role.parse::<NodeRole>());
        let role = role.transpose().map_err(|error| Status::invalid_argument(error.to_string()))?;
        let CommandResponse { index, reply } =
            self.propose(Command::CreateToken { token: id, secret: secret.hash(), ttl_ms, role }).await?;
        let Reply::Token { expires } = reply else {
            return Err(Status::internal(format!("unexpected response: {reply:?}")));
        };
        let token = JoinToken { anchor, id, secret, expires }.to_string();
        Ok(proto::CreateTokenReply { token, id: id.to_string(), expires: expires.0, index })
    }

    pub(crate) async fn begin_rotation(
        &self,
        request: proto::RotateAuthorityRequest,
    ) -> Result<proto::RotateAuthorityReply, Status> {
        if let Some(given) = &request.given {
            check_size(limits::PEM_FILE, "certificate", given.certificate.len())?;
            check_size(limits::PEM_FILE, "key", given.key.len())?;
        }

        let secrets = self.secrets()?;
        let cluster = self.read(|state, _| state.cluster().map(|known| (known.id, known.secret())))?;
        let (cluster, secret) = cluster.ok_or_else(|| Status::unavailable("the cluster is being bootstrapped"))?;
        let secret = secrets.find(|known| secret == Some(known.id())).ok_or_else(|| {
            Status::failed_precondition(
                "cluster.secret_file on this host does not contain the current cluster secret; hint: run the command \
                 on a host that has the secret",
            )
        })?;

        let authority = match request.given {
            None => Authority::create(cluster),
            Some(proto::GivenAuthority { certificate, key }) => Authority::from_pem(cluster, &certificate, &key),
        };
        let authority = authority.map_err(|error| Status::invalid_argument(blixard_sys::error_chain(&error)))?;

        let certificate = authority.certificate().to_vec();
        let sealed_key = authority.seal(secret);
        let index = self.change(Command::RotateAuthority { certificate, sealed_key }).await?;
        Ok(proto::RotateAuthorityReply { index })
    }

    /// # Errors
    /// Fails if this host does not have the cluster secret.
    pub(crate) fn secrets(&self) -> Result<&Secrets, Status> {
        self.secrets.as_deref().ok_or_else(|| {
            Status::failed_precondition(
                "this host has no cluster secret, which is required to decrypt the CA key; hint: run the command on \
                 a host that has the secret",
            )
        })
    }

    /// Returns the command that reseals the CA keys with the next cluster secret.
    pub(crate) fn reseal(&self) -> Result<Command, Status> {
        let (cluster, host) =
            self.read(|state, raft_status| (state.cluster().cloned(), state.name_of(raft_status.node)))?;
        let cluster = cluster.ok_or_else(|| Status::unavailable("the cluster is being bootstrapped"))?;

        let secrets = self.secrets()?;
        let Some(next) = secrets.next() else {
            return Err(Status::failed_precondition(format!(
                "{host} has no next cluster secret; hint: on every host that has the secret, set \
                 cluster.next_secret_file (services.blixard.nextClusterSecretFile) to a file that contains a new \
                 secret"
            )));
        };
        if cluster.secret() == Some(next.id()) {
            return Err(Status::failed_precondition(
                "the cluster secret was already rotated to the next secret; hint: move the next secret to \
                 cluster.secret_file",
            ));
        }

        let mut keys = Vec::new();
        for sealed in cluster.sealed_keys() {
            let resealed = Authority::reseal(sealed, secrets.current(), next).map_err(|error| {
                Status::failed_precondition(format!("{host}: {}", blixard_sys::error_chain(&error)))
            })?;
            keys.push(ResealedKey { was: Hash::of(sealed), sealed: resealed });
        }
        Ok(Command::Reseal { keys })
    }
}
