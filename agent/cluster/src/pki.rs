//! The identity of a node: its certificate from the cluster's authority, that authority, and the secret that admits
//! strangers.
//!
//! The founder makes the authority. Its key travels in the replicated state, sealed with the cluster secret. Between
//! members there is only mutual TLS 1.3. The name of a node in its certificate is the URI
//! `blixard://CLUSTER/epoch/EPOCH/node/ID`; members of different epochs of a cluster refuse each other.
//!
//! Members trust each other. Root of any node operates the whole cluster, by the node's API. The certificate says which
//! node it is, but not whether it is a server: a member that says that it became one lately is believed. So a stolen
//! token is one node that can do harm until it is removed. A stolen cluster secret is as many nodes as its thief wants,
//! and the authority.

mod api_certificate;
mod authority;
mod clock;
mod host_key;
mod secret;
mod secrets;
mod tls;
mod token;
pub mod user;
pub mod user_port;
mod verify;

use std::fmt;

pub use authority::{Authority, AuthorityError, anchor_of};
use blixard_core::types::{ClusterEpoch, ClusterId, NodeId, Timestamp};
pub use clock::Clock;
pub use host_key::{HostKey, HostKeyError, verify_signature};
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
pub use secret::{ClusterSecret, MIN_SECRET, SecretError};
pub use secrets::Secrets;
use serde::{Deserialize, Serialize};
pub use tls::{
    Expected, PeerError, ServerSide, TlsError, joining_client, key_of, member_client, member_server, peer_of, refusal,
    renewing_client, stranger_client, stranger_server,
};
pub use token::{JoinToken, TokenError, TokenSecret};

/// Why a node's identity could not be made or read.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot make a key for this node")]
    MakeKey(#[source] rcgen::Error),
    #[error("cannot read this node's key: its data directory is damaged")]
    ReadKey(#[source] rcgen::Error),
    #[error("the certificate that the cluster issued was not accepted: join again")]
    Issued(#[source] PeerError),
    #[error("the cluster issued a certificate for another key than this node's: join again")]
    ForeignKey,
    #[error("the certificate lacks the API's DNS name: upgrade a host that has the cluster secret")]
    NoApiName,
}

/// A fresh id for a cluster that is about to be founded.
pub fn draw_cluster_id() -> ClusterId {
    ClusterId::from_bytes(random())
}

/// `N` bytes of the system's random source.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    secret::fill_random(&mut bytes);
    bytes
}

/// A node's key pair, before the cluster has certified it; it never leaves the node.
pub struct NodeKey(KeyPair);

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeKey(…)")
    }
}

impl NodeKey {
    /// A fresh ECDSA P-256 key.
    ///
    /// # Errors
    /// `MakeKey`.
    pub fn generate() -> Result<Self, IdentityError> {
        KeyPair::generate().map(Self).map_err(IdentityError::MakeKey)
    }

    /// The bytes to keep.
    pub fn encode(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// The key that [`Self::encode`] has encoded.
    ///
    /// # Errors
    /// `ReadKey`.
    pub fn decode(bytes: &[u8]) -> Result<Self, IdentityError> {
        KeyPair::try_from(bytes).map(Self).map_err(IdentityError::ReadKey)
    }

    /// The public key as a signed request (PKCS#10, DER): proof that its sender holds the private one.
    ///
    /// # Errors
    /// `MakeKey`.
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        let request = CertificateParams::default().serialize_request(&self.0).map_err(IdentityError::MakeKey)?;
        Ok(request.der().to_vec())
    }

    /// The identity that this key and the cluster's certificates make.
    ///
    /// # Errors
    /// `Issued` if the certificate isn't one of this epoch of `cluster` for `node` by the first of the authorities;
    /// `ForeignKey` if it is for another key.
    pub fn identify(
        &self,
        cluster: ClusterId,
        epoch: ClusterEpoch,
        node: NodeId,
        issued: Issued,
    ) -> Result<NodeIdentity, IdentityError> {
        let identity = NodeIdentity { cluster, epoch, node, issued, key: self.0.serialize_der() };
        identity.check(self, Clock::default())?;
        Ok(identity)
    }
}

/// The certificates that a cluster gives to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The certificates, DER, of the authorities that members trust: first that of the one that issues.
    pub authorities: Vec<Vec<u8>>,
    /// The member's certificate, DER.
    pub certificate: Vec<u8>,
}

/// The identity of a member, and its proof; kept in the data directory, which only root reads.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub cluster: ClusterId,
    pub epoch: ClusterEpoch,
    pub node: NodeId,
    pub issued: Issued,
    /// This node's private key, PKCS#8 DER.
    key: Vec<u8>,
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeIdentity").field("cluster", &self.cluster).field("node", &self.node).finish_non_exhaustive()
    }
}

impl NodeIdentity {
    /// The key that the certificate is for.
    ///
    /// # Errors
    /// `ReadKey`.
    pub fn key(&self) -> Result<NodeKey, IdentityError> {
        NodeKey::decode(&self.key)
    }

    /// The certificate, and that of the authority which has issued it: a host with a token knows the cluster by the
    /// authority's key.
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        let issuer = self.issued.authorities.first();
        [&self.issued.certificate].into_iter().chain(issuer).map(|der| CertificateDer::from(der.clone())).collect()
    }

    /// Whether both are of one node, with one key, in one epoch of its cluster.
    pub fn is_same_node(&self, other: &Self) -> bool {
        let of = |identity: &Self| (identity.cluster, identity.epoch, identity.node);
        of(self) == of(other) && self.key == other.key
    }

    /// The request for the certificate that follows this one.
    ///
    /// # Errors
    /// `ReadKey`, `MakeKey`.
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        self.key()?.request()
    }

    /// The time at which its certificate expires; nothing where that can't be read.
    pub fn expires(&self) -> Option<Timestamp> {
        let (_, until) = tls::validity(&self.issued.certificate).ok()?;
        Some(Timestamp(u64::try_from(until.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Whether two thirds of its certificate's time are over, or can't be read, or are yet to come: then the clock was
    /// ahead when the certificate was issued, and until that time nobody else would accept it.
    pub fn is_due(&self, clock: Clock) -> bool {
        let Ok((from, until)) = tls::validity(&self.issued.certificate) else { return true };
        !(from..from + until.saturating_sub(from) / 3 * 2).contains(&clock.unix())
    }

    /// This identity with a new certificate (DER), which one of its authorities has issued.
    ///
    /// # Errors
    /// As [`NodeKey::identify`].
    pub fn renewed(&self, certificate: Vec<u8>, clock: Clock) -> Result<Self, IdentityError> {
        let mut authorities = self.issued.authorities.clone();
        // A certificate by none of them is refused below.
        authorities.sort_by_key(|authority| !tls::is_issued_by([authority], &certificate));
        self.reissued(Issued { authorities, certificate }, clock)
    }

    /// This identity with new certificates of the cluster.
    ///
    /// # Errors
    /// As [`NodeKey::identify`].
    pub fn reissued(&self, issued: Issued, clock: Clock) -> Result<Self, IdentityError> {
        let renewed = Self { issued, ..self.clone() };
        renewed.check(&self.key()?, clock)?;
        Ok(renewed)
    }

    /// Whether one of the authorities that it trusts has issued this certificate, expired or not.
    pub fn vouches_for(&self, certificate: &[u8]) -> bool {
        tls::is_issued_by(&self.issued.authorities, certificate)
    }

    fn check(&self, key: &NodeKey, clock: Clock) -> Result<(), IdentityError> {
        tls::check_own(self, clock).map_err(IdentityError::Issued)?;
        let certified = tls::public_key_of(&self.issued.certificate).map_err(IdentityError::Issued)?;
        if certified == key.0.subject_public_key_info() { Ok(()) } else { Err(IdentityError::ForeignKey) }
    }

    fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_shows_no_key() {
        let cluster = draw_cluster_id();
        let authority = Authority::create(cluster).unwrap();
        let identity = authority.identify(NodeId(3)).unwrap();
        assert!(!format!("{identity:?}").contains("key"));
    }

    #[test]
    fn a_certificate_for_another_key_node_epoch_or_cluster_makes_no_identity() {
        let (cluster, epoch) = (draw_cluster_id(), ClusterEpoch::FIRST.next(7));
        let authority = Authority::create(cluster).unwrap();
        let (mine, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let issued = authority.issue_alone(&other.request().unwrap(), epoch, NodeId(1)).unwrap();
        let made = mine.identify(cluster, epoch, NodeId(1), issued.clone());
        assert!(matches!(made, Err(IdentityError::ForeignKey)), "{made:?}");
        let stranger = Authority::create(cluster).unwrap().certificate().to_vec();
        let of_stranger = |authorities| Issued { authorities, ..issued.clone() };
        let made = |cluster, epoch, node, issued| other.identify(cluster, epoch, node, issued);
        made(cluster, epoch, NodeId(1), issued.clone()).unwrap();
        for made in [
            made(cluster, epoch, NodeId(2), issued.clone()),
            made(cluster, epoch, NodeId(1), of_stranger(vec![stranger.clone()])),
            made(cluster, epoch, NodeId(1), of_stranger(vec![stranger, authority.certificate().to_vec()])),
            made(cluster, epoch, NodeId(1), of_stranger(vec![])),
            made(cluster, ClusterEpoch::FIRST, NodeId(1), issued.clone()),
            made(draw_cluster_id(), epoch, NodeId(1), issued.clone()),
        ] {
            assert!(matches!(made, Err(IdentityError::Issued(_))), "{made:?}");
        }
    }

    #[test]
    fn a_node_goes_over_to_another_authority_in_steps() {
        let [old, new] = {
            let cluster = draw_cluster_id();
            [Authority::create(cluster).unwrap(), Authority::create(cluster).unwrap()]
        };
        let of = |authority: &Authority| authority.certificate().to_vec();
        let by = |authority: &Authority, own: &NodeIdentity| {
            authority.issue(&own.request().unwrap(), ClusterEpoch::FIRST, own.node).unwrap()
        };
        let (first, clock) = (old.identify(NodeId(1)).unwrap(), Clock::default());
        let reissued = |own: &NodeIdentity, authorities, certificate| {
            own.reissued(Issued { authorities, certificate }, clock).map_err(|_| "refused")
        };
        let old_one = first.issued.certificate.clone();
        assert!(first.renewed(by(&new, &first), clock).is_err(), "it doesn't trust that one yet");
        let both = reissued(&first, vec![of(&old), of(&new)], old_one.clone()).unwrap();
        assert_eq!(reissued(&both, vec![of(&new), of(&old)], old_one.clone()), Err("refused"));
        let next_one = by(&new, &both);
        let next = reissued(&both, vec![of(&new), of(&old)], next_one.clone()).unwrap();
        assert_eq!(both.renewed(next_one.clone(), clock).unwrap(), next, "the issuer is the first");
        let last = reissued(&next, vec![of(&new)], next_one.clone()).unwrap();
        for (own, vouches) in [(&first, [true, false]), (&both, [true; 2]), (&next, [true; 2]), (&last, [false, true])]
        {
            assert_eq!([&old_one, &next_one].map(|certificate| own.vouches_for(certificate)), vouches);
        }
    }
}
