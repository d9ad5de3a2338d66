//! Renews this node's certificate.
//!
//! A certificate is valid for 90 days. After two thirds of that, or when the issuing CA changes, the node obtains a new
//! certificate for the same key. It issues the certificate itself if it has the cluster secret, and otherwise requests
//! it from any member that does. New connections use it; open connections are unaffected. The certificate and the
//! trusted CAs are stored in a separate file, because the event loop owns the store.
//!
//! Issuing requires only a server's local state, not a quorum. The key is sufficient proof, because nobody else can use
//! the certificate. A node that was offline past expiry therefore recovers automatically, as does a whole cluster of
//! such nodes. Changes to the trusted CAs require a state confirmed by a quorum: after a restart, the node's local
//! state may be older than its certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::{CertificateClock, IdentityError, Issued, NodeIdentity};
use blixard_cluster::server::Handle;
use blixard_cluster::transport::Transport;
use blixard_model::command::Command;
use blixard_model::types::{Hash, RotationStep};
use blixard_sys::durable;

use super::inbound::InboundHandler;

/// File name in the data directory. The enrollment in the store keeps the certificate that the node joined with.
const FILE: &str = "certificate";
/// Interval between expiry checks. It is short because a clock correction can invalidate a certificate at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the most recently issued identity of this node, falling back to `joined`.
pub fn load_identity(dir: &Path, joined: &NodeIdentity) -> NodeIdentity {
    let path = dir.join(FILE);
    let stored = match std::fs::read(&path) {
        Ok(bytes) => postcard::from_bytes::<NodeIdentity>(&bytes).ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return joined.clone(),
        Err(_) => None,
    };
    stored.filter(|stored| stored.is_same_node(joined)).unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "cannot use the renewed certificate; requesting a new one");
        joined.clone()
    })
}

/// Renews a node's certificate.
pub struct Renewer {
    pub dir: PathBuf,
    /// The file from which the relay reads the identity for each new connection.
    pub relay_file: PathBuf,
    pub clock: CertificateClock,
    pub handle: Handle,
    pub inbound: Arc<InboundHandler>,
    pub transport: Arc<Transport>,
}

/// The CA configuration that the cluster requires of a node.
struct RequiredCas {
    /// The CAs to trust. The first must be the issuer of the node's certificate.
    authorities: Vec<Vec<u8>>,
    /// The rotation step to report once the node complies, if the cluster is waiting for it.
    step: Option<RotationStep>,
}

impl Renewer {
    /// Keeps the certificate current until the future is dropped or the node stops.
    pub async fn run(self, mut identity: NodeIdentity) {
        let mut changes = self.handle.assignments();
        let mut reported = String::new();
        // The identity on disk. After a failed write it differs from the identity in use.
        let mut stored = identity.clone();
        self.share_with_relay(&identity);

        loop {
            changes.mark_unchanged();
            let delay = match self.reconcile(&mut identity, &mut stored).await {
                Ok(()) => {
                    self.transport.set_certificate_fault(None);
                    CHECK_INTERVAL
                }
                Err(reason) => {
                    if reason != reported {
                        tracing::error!(reason, "cannot renew this host's certificate, which may expire");
                        reported.clone_from(&reason);
                    }
                    self.transport.set_certificate_fault(Some(reason));
                    RETRY_INTERVAL
                }
            };

            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                result = changes.changed() => if result.is_err() { return },
            }
        }
    }

    /// Renews, stores and reports the certificate as needed.
    async fn reconcile(&self, identity: &mut NodeIdentity, stored: &mut NodeIdentity) -> Result<(), String> {
        let mut required = self.required_cas()?;
        let mut barrier_error = None;
        if required.as_ref().is_some_and(|required| required.authorities != identity.issued.authorities) {
            // After a restart, the local state may be older than the certificate, so a quorum must confirm the change.
            match self.handle.barrier().await {
                Ok(()) => required = self.required_cas()?,
                Err(error) => {
                    // With an expired certificate the node cannot reach a quorum, so the error is returned only after
                    // the certificate has been renewed, if that is due.
                    required = None;
                    barrier_error = Some(blixard_sys::error_chain(&error));
                }
            }
        }

        if let Some(next) = self.next_identity(identity, required.as_ref()).await? {
            self.transport.set_identity(&next).map_err(|error| blixard_sys::error_chain(&error))?;
            tracing::info!(node = %next.node, "this host's certificate or trusted CAs changed");
            self.share_with_relay(&next);
            *identity = next;
        }

        if *stored != *identity {
            self.persist(identity)
                .map_err(|error| format!("cannot write the certificate to {}: {error}", self.dir.display()))?;
            stored.clone_from(identity);
        }

        if let Some(reason) = barrier_error {
            return Err(reason);
        }
        if let Some(step) = required.and_then(|required| required.step) {
            self.report_step(step).await?;
        }
        Ok(())
    }

    /// Returns the identity that replaces `identity`, if its CAs have changed or its certificate is due for renewal.
    async fn next_identity(
        &self,
        identity: &NodeIdentity,
        required: Option<&RequiredCas>,
    ) -> Result<Option<NodeIdentity>, String> {
        if let Some(required) = required
            && required.authorities != identity.issued.authorities
        {
            return self.with_authorities(identity, required.authorities.clone()).await.map(Some);
        }
        if !identity.needs_renewal(self.clock) {
            return Ok(None);
        }

        let issuer = Hash::of(&identity.issued.authorities[0]);
        self.obtain_certificate(identity, issuer, |certificate| identity.renewed(certificate, self.clock))
            .await
            .map(Some)
    }

    /// Returns the required CA configuration, or `None` if this node has no cluster state yet.
    fn required_cas(&self) -> Result<Option<RequiredCas>, String> {
        let node = self.handle.node();
        let read = self.handle.read(|state, _| {
            let cluster = state.cluster()?;
            let reported = state.nodes().get(&node)?.rotation_step;
            Some(RequiredCas {
                authorities: cluster.authorities().into_iter().map(<[u8]>::to_vec).collect(),
                step: cluster.rotation_step().filter(|step| reported < Some(*step)),
            })
        });
        read.map_err(|error| blixard_sys::error_chain(&error))
    }

    /// Returns `identity` with `authorities` as its CAs, reissuing the certificate unless the first CA issued it.
    async fn with_authorities(
        &self,
        identity: &NodeIdentity,
        authorities: Vec<Vec<u8>>,
    ) -> Result<NodeIdentity, String> {
        let with = |certificate| {
            let issued = Issued { authorities: authorities.clone(), certificate };
            identity.reissued(issued, self.clock)
        };
        if let Ok(same) = with(identity.issued.certificate.clone()) {
            return Ok(same);
        }
        self.obtain_certificate(identity, Hash::of(&authorities[0]), with).await
    }

    /// Returns `identity` with a new certificate, issued locally if possible and otherwise by another member.
    async fn obtain_certificate(
        &self,
        identity: &NodeIdentity,
        issuer: Hash,
        accept: impl Fn(Vec<u8>) -> Result<NodeIdentity, IdentityError>,
    ) -> Result<NodeIdentity, String> {
        let request = identity.request().map_err(|error| blixard_sys::error_chain(&error))?;
        let own = self.inbound.reissue(&request, issuer);
        match own.and_then(|certificate| accept(certificate).map_err(|error| blixard_sys::error_chain(&error))) {
            Ok(next) => Ok(next),
            Err(own) => {
                let renewed = self.transport.renew(identity, &request, issuer, accept).await;
                renewed.map_err(|others| {
                    format!("this host cannot issue the certificate: {own}; other hosts cannot either: {others}")
                })
            }
        }
    }

    async fn report_step(&self, step: RotationStep) -> Result<(), String> {
        let response = self.handle.propose(Command::ReportRotation { node: self.handle.node(), step }).await;
        let reply = response.map_err(|error| blixard_sys::error_chain(&error))?.reply;
        reply.refusal().map_or(Ok(()), |reason| Err(reason.one_line()))
    }

    fn share_with_relay(&self, identity: &NodeIdentity) {
        if let Err(error) = blixard_host::run_dir::write(&self.relay_file, identity) {
            tracing::error!(
                error = blixard_sys::error_chain(&error),
                "cannot pass this host's certificate to the relay"
            );
        }
    }

    fn persist(&self, identity: &NodeIdentity) -> io::Result<()> {
        let bytes = postcard::to_vec(identity).expect("an identity is always serializable");
        durable::replace(&self.dir.join(FILE), &bytes)
    }
}
