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

use blixard_cluster::pki::{Clock, IdentityError, Issued, NodeIdentity};
use blixard_cluster::server::{Handle, ProposeError};
use blixard_cluster::transport::Transport;
use blixard_core::command::{Command, Reply};
use blixard_core::types::{Hash, RotationStep};

use super::data;
use super::inbound::Inward;

/// File name in the data directory. The enrollment in the store keeps the certificate that the node joined with.
const FILE: &str = "certificate";
/// Interval between expiry checks. It is short because a clock correction can invalidate a certificate at once.
const LOOK: Duration = Duration::from_secs(10);
const ASK_AGAIN: Duration = Duration::from_secs(30);

/// Returns the most recently issued identity of this node, falling back to `joined`.
pub fn newest(dir: &Path, joined: &NodeIdentity) -> NodeIdentity {
    let path = dir.join(FILE);
    let kept = match std::fs::read(&path) {
        Ok(bytes) => postcard::from_bytes::<NodeIdentity>(&bytes).ok(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return joined.clone(),
        Err(_) => None,
    };
    kept.filter(|kept| kept.is_same_node(joined)).unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "the renewed certificate can't be used: this node asks for another");
        joined.clone()
    })
}

/// Renews a node's certificate.
pub struct Renewer {
    pub dir: PathBuf,
    pub clock: Clock,
    pub handle: Handle,
    pub inward: Arc<Inward>,
    pub transport: Arc<Transport>,
}

/// The CA configuration that the cluster requires of a node.
struct Wanted {
    /// The CAs to trust. The first must be the issuer of the node's certificate.
    authorities: Vec<Vec<u8>>,
    /// The rotation step to report once the node complies, if the cluster is waiting for it.
    step: Option<RotationStep>,
}

impl Renewer {
    /// Keeps the certificate current until the future is dropped or the node stops.
    pub async fn run(self, mut identity: NodeIdentity) {
        let (mut news, mut said) = (self.handle.assignments(), String::new());
        // The identity on disk. After a failed write it differs from the identity in use.
        let mut kept = identity.clone();
        loop {
            news.mark_unchanged();
            let pause = match self.go_on(&mut identity, &mut kept).await {
                Ok(()) => {
                    self.transport.set_certificate_fault(None);
                    LOOK
                }
                Err(reason) => {
                    if reason != said {
                        tracing::error!(reason, "cannot renew this node's certificate, which may expire");
                        said.clone_from(&reason);
                    }
                    self.transport.set_certificate_fault(Some(reason));
                    ASK_AGAIN
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                changed = news.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Renews, stores and reports the certificate as needed.
    async fn go_on(&self, identity: &mut NodeIdentity, kept: &mut NodeIdentity) -> Result<(), String> {
        let text = |error: &dyn std::error::Error| blixard_sys::error_chain(error);
        let mut wanted = self.wanted().map_err(|error| text(&error))?;
        let mut unheard = None;
        if wanted.as_ref().is_some_and(|wanted| wanted.authorities != identity.issued.authorities) {
            // After a restart, the local state may be older than the certificate.
            match self.handle.barrier().await {
                Ok(()) => wanted = self.wanted().map_err(|error| text(&error))?,
                // With an expired certificate the node cannot reach a quorum, so it must renew first.
                Err(error) => (wanted, unheard) = (None, Some(text(&error))),
            }
        }
        let next = match &wanted {
            Some(wanted) if wanted.authorities != identity.issued.authorities => {
                Some(self.rotated(identity, wanted.authorities.clone()).await?)
            }
            _ if identity.needs_renewal(self.clock) => {
                let issuer = Hash::of(&identity.issued.authorities[0]);
                Some(self.certified(identity, issuer, |certificate| identity.renewed(certificate, self.clock)).await?)
            }
            _ => None,
        };
        if let Some(next) = next {
            self.transport.set_identity(&next).map_err(|error| text(&error))?;
            tracing::info!(node = %next.node, "this node shows another certificate, or trusts another authority");
            *identity = next;
        }
        if *kept != *identity {
            self.keep(identity).map_err(|error| format!("it can't be written to {}: {error}", self.dir.display()))?;
            kept.clone_from(identity);
        }
        match (unheard, wanted.and_then(|wanted| wanted.step)) {
            (Some(reason), _) => Err(reason),
            (None, Some(step)) => self.say(step).await,
            (None, None) => Ok(()),
        }
    }

    /// Returns the required CA configuration, or `None` if this node has no cluster state yet.
    fn wanted(&self) -> Result<Option<Wanted>, ProposeError> {
        let node = self.handle.node();
        self.handle.read(|state, _| {
            let cluster = state.cluster()?;
            let said = state.nodes().get(&node)?.rotation_step;
            Some(Wanted {
                authorities: cluster.authorities().into_iter().map(<[u8]>::to_vec).collect(),
                step: cluster.rotation_step().filter(|step| said < Some(*step)),
            })
        })
    }

    /// Returns `identity` with `authorities` as its CAs, reissuing the certificate unless the first CA issued it.
    async fn rotated(&self, identity: &NodeIdentity, authorities: Vec<Vec<u8>>) -> Result<NodeIdentity, String> {
        let with = |certificate| {
            let issued = Issued { authorities: authorities.clone(), certificate };
            identity.reissued(issued, self.clock)
        };
        if let Ok(same) = with(identity.issued.certificate.clone()) {
            return Ok(same);
        }
        self.certified(identity, Hash::of(&authorities[0]), with).await
    }

    /// Returns `identity` with a new certificate, issued locally if possible and otherwise by another member.
    async fn certified(
        &self,
        identity: &NodeIdentity,
        issuer: Hash,
        accept: impl Fn(Vec<u8>) -> Result<NodeIdentity, IdentityError>,
    ) -> Result<NodeIdentity, String> {
        let request = identity.request().map_err(|error| blixard_sys::error_chain(&error))?;
        let own = self.inward.reissue(&request, issuer);
        match own.and_then(|certificate| accept(certificate).map_err(|error| blixard_sys::error_chain(&error))) {
            Ok(next) => Ok(next),
            Err(own) => {
                let asked = self.transport.renew(identity, &request, issuer, accept).await;
                asked.map_err(|others| format!("this host can't issue it: {own}; other hosts can't: {others}"))
            }
        }
    }

    async fn say(&self, step: RotationStep) -> Result<(), String> {
        let answer = self.handle.propose(Command::ReportRotation { node: self.handle.node(), step }).await;
        match answer.map_err(|error| blixard_sys::error_chain(&error))?.reply {
            Reply::Refused(reason) => Err(reason),
            _ => Ok(()),
        }
    }

    fn keep(&self, identity: &NodeIdentity) -> io::Result<()> {
        let bytes = postcard::to_stdvec(identity).expect("it is plain data");
        data::write_whole(&self.dir, FILE, &bytes)
    }
}
