//! The cluster's PKI: node certificates, the certificate authority (CA), and the cluster secret that admits new hosts.
//!
//! The node that bootstraps the cluster creates the CA. Its key is replicated in the state, sealed with the cluster
//! secret. Members communicate only over mutual TLS 1.3. A certificate names its node by the URI
//! `blixard://CLUSTER/epoch/EPOCH/node/ID`, and members of different epochs of a cluster refuse each other.
//!
//! Members trust each other: root on any host can operate the whole cluster through that host's API. A certificate
//! identifies the node but not its role, so a member that claims a recent promotion to server is trusted. A stolen
//! token therefore yields one node that can do harm until it is removed. A stolen cluster secret yields any number of
//! nodes, and the CA.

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
use blixard_model::types::{ClusterEpoch, ClusterId, NodeId, Timestamp};
pub use clock::CertificateClock;
pub use host_key::{HostKey, HostKeyError, verify_signature};
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
pub use secret::{ClusterSecret, MIN_SECRET, SecretError};
pub use secrets::Secrets;
use serde::{Deserialize, Serialize};
pub use tls::{
    ExpectedPeer, PeerError, ServerTls, TlsError, joining_client, key_of, member_client, member_server, peer_of,
    refusal, renewing_client, self_signed_server, unverified_client,
};
pub use token::{JoinToken, TokenError, TokenSecret};

/// An error while creating or reading a node's identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot generate a key for this host")]
    MakeKey(#[source] rcgen::Error),
    #[error("cannot read this host's key: the data directory is corrupt")]
    ReadKey(#[source] rcgen::Error),
    #[error("cannot verify the certificate that the cluster issued\nhint: join the cluster again")]
    Issued(#[source] PeerError),
    #[error("the certificate that the cluster issued does not match this host's key\nhint: join the cluster again")]
    ForeignKey,
    #[error("the certificate lacks the API's DNS name; upgrade a host that has the cluster secret")]
    NoApiName,
}

/// Generates the id of a new cluster.
pub fn generate_cluster_id() -> ClusterId {
    ClusterId::from_bytes(random())
}

/// Returns `N` bytes from the system's random source.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel's random source never fails once it is seeded");
    bytes
}

/// A node's key pair. The private key never leaves the node.
pub struct NodeKey(KeyPair);

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeKey(…)")
    }
}

/// Generates an ECDSA P-256 key. rcgen's default algorithm differs between its releases.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

impl NodeKey {
    /// Generates an ECDSA P-256 key.
    ///
    /// # Errors
    /// `MakeKey`.
    pub fn generate() -> Result<Self, IdentityError> {
        generate_key().map(Self).map_err(IdentityError::MakeKey)
    }

    /// Serialises the key for storage.
    pub fn encode(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    /// Parses the output of [`Self::encode`].
    ///
    /// # Errors
    /// `ReadKey`.
    pub fn decode(bytes: &[u8]) -> Result<Self, IdentityError> {
        KeyPair::try_from(bytes).map(Self).map_err(IdentityError::ReadKey)
    }

    /// Returns a certificate signing request (PKCS#10, DER), which proves possession of the private key.
    ///
    /// # Errors
    /// `MakeKey`.
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        let request = CertificateParams::default().serialize_request(&self.0).map_err(IdentityError::MakeKey)?;
        Ok(request.der().to_vec())
    }

    /// Combines this key and the issued certificates into an identity.
    ///
    /// # Errors
    /// `Issued` unless the first CA issued the certificate to `node` in this epoch of `cluster`. `ForeignKey` if the
    /// certificate is for another key.
    pub fn identify(
        &self,
        cluster: ClusterId,
        epoch: ClusterEpoch,
        node: NodeId,
        issued: Issued,
    ) -> Result<NodeIdentity, IdentityError> {
        let identity = NodeIdentity { cluster, epoch, node, issued, key: self.0.serialize_der() };
        identity.check(self, CertificateClock::default())?;
        Ok(identity)
    }
}

/// The certificates that a cluster issues to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The certificates (DER) of the trusted CAs, the issuer first.
    pub authorities: Vec<Vec<u8>>,
    /// The member's certificate (DER).
    pub certificate: Vec<u8>,
}

/// A member's ids, certificates and private key. Stored in the data directory, which only root can read.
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
    /// Returns the key pair that the certificate is for.
    ///
    /// # Errors
    /// `ReadKey`.
    pub fn key(&self) -> Result<NodeKey, IdentityError> {
        NodeKey::decode(&self.key)
    }

    /// Returns the certificate and its issuer's. A host with a token needs the latter to recognise the cluster.
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        let issuer = self.issued.authorities.first();
        [&self.issued.certificate].into_iter().chain(issuer).map(|der| CertificateDer::from(der.clone())).collect()
    }

    /// Returns whether both identities have the same cluster, epoch, node and key.
    pub fn is_same_node(&self, other: &Self) -> bool {
        let of = |identity: &Self| (identity.cluster, identity.epoch, identity.node);
        of(self) == of(other) && self.key == other.key
    }

    /// Returns the signing request for the next certificate.
    ///
    /// # Errors
    /// `ReadKey`, `MakeKey`.
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        self.key()?.request()
    }

    /// Returns the certificate's expiry time, or `None` if it cannot be parsed.
    pub fn expires(&self) -> Option<Timestamp> {
        let (_, until) = tls::validity(&self.issued.certificate).ok()?;
        Some(Timestamp(u64::try_from(until.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns whether the certificate needs renewal: two thirds of its lifetime have passed, it cannot be parsed, or
    /// it is not valid yet. In the last case the clock was ahead when it was issued, and peers would reject it.
    pub fn needs_renewal(&self, clock: CertificateClock) -> bool {
        let Ok((from, until)) = tls::validity(&self.issued.certificate) else { return true };
        !(from..from + until.saturating_sub(from) / 3 * 2).contains(&clock.unix())
    }

    /// Returns this identity with a new certificate (DER), issued by one of the CAs that it trusts.
    ///
    /// # Errors
    /// As [`NodeKey::identify`].
    pub fn renewed(&self, certificate: Vec<u8>, clock: CertificateClock) -> Result<Self, IdentityError> {
        let mut authorities = self.issued.authorities.clone();
        // Move the issuer to the front. A certificate from an unknown issuer is refused below.
        authorities.sort_by_key(|authority| !tls::is_issued_by([authority], &certificate));
        self.reissued(Issued { authorities, certificate }, clock)
    }

    /// Returns this identity with a new certificate and new trusted CAs.
    ///
    /// # Errors
    /// As [`NodeKey::identify`].
    pub fn reissued(&self, issued: Issued, clock: CertificateClock) -> Result<Self, IdentityError> {
        let renewed = Self { issued, ..self.clone() };
        renewed.check(&self.key()?, clock)?;
        Ok(renewed)
    }

    /// Returns whether a trusted CA issued `certificate`, regardless of expiry.
    pub fn trusts_issuer_of(&self, certificate: &[u8]) -> bool {
        tls::is_issued_by(&self.issued.authorities, certificate)
    }

    fn check(&self, key: &NodeKey, clock: CertificateClock) -> Result<(), IdentityError> {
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
    fn debug_output_of_an_identity_omits_the_key() {
        let cluster = generate_cluster_id();
        let authority = Authority::create(cluster).unwrap();
        let identity = authority.identify(NodeId(3)).unwrap();
        assert!(!format!("{identity:?}").contains("key"));
    }

    #[test]
    fn a_certificate_for_another_key_node_epoch_or_cluster_is_refused() {
        let cluster = generate_cluster_id();
        let epoch = ClusterEpoch::FIRST.next(7);
        let authority = Authority::create(cluster).unwrap();
        let mine = NodeKey::generate().unwrap();
        let other = NodeKey::generate().unwrap();
        let issued = authority.issue_with_own_ca(&other.request().unwrap(), epoch, NodeId(1)).unwrap();
        let made = mine.identify(cluster, epoch, NodeId(1), issued.clone());
        assert!(matches!(made, Err(IdentityError::ForeignKey)), "{made:?}");
        let foreign_ca = Authority::create(cluster).unwrap().certificate().to_vec();
        let with_authorities = |authorities| Issued { authorities, ..issued.clone() };
        let made = |cluster, epoch, node, issued| other.identify(cluster, epoch, node, issued);
        made(cluster, epoch, NodeId(1), issued.clone()).unwrap();
        for made in [
            made(cluster, epoch, NodeId(2), issued.clone()),
            made(cluster, epoch, NodeId(1), with_authorities(vec![foreign_ca.clone()])),
            made(cluster, epoch, NodeId(1), with_authorities(vec![foreign_ca, authority.certificate().to_vec()])),
            made(cluster, epoch, NodeId(1), with_authorities(vec![])),
            made(cluster, ClusterEpoch::FIRST, NodeId(1), issued.clone()),
            made(generate_cluster_id(), epoch, NodeId(1), issued.clone()),
        ] {
            assert!(matches!(made, Err(IdentityError::Issued(_))), "{made:?}");
        }
    }

    #[test]
    fn a_node_rotates_to_another_ca_in_steps() {
        let [old, new] = {
            let cluster = generate_cluster_id();
            [Authority::create(cluster).unwrap(), Authority::create(cluster).unwrap()]
        };
        let of = |authority: &Authority| authority.certificate().to_vec();
        let by = |authority: &Authority, own: &NodeIdentity| {
            authority.issue(&own.request().unwrap(), ClusterEpoch::FIRST, own.node).unwrap()
        };
        let first = old.identify(NodeId(1)).unwrap();
        let clock = CertificateClock::default();
        let reissued = |own: &NodeIdentity, authorities, certificate| {
            own.reissued(Issued { authorities, certificate }, clock).map_err(|_| "refused")
        };
        let old_one = first.issued.certificate.clone();
        assert!(first.renewed(by(&new, &first), clock).is_err(), "the new CA is not trusted yet");
        let both = reissued(&first, vec![of(&old), of(&new)], old_one.clone()).unwrap();
        assert_eq!(reissued(&both, vec![of(&new), of(&old)], old_one.clone()), Err("refused"));
        let next_one = by(&new, &both);
        let next = reissued(&both, vec![of(&new), of(&old)], next_one.clone()).unwrap();
        assert_eq!(both.renewed(next_one.clone(), clock).unwrap(), next, "the issuer is listed first");
        let last = reissued(&next, vec![of(&new)], next_one.clone()).unwrap();
        for (own, trusted) in [(&first, [true, false]), (&both, [true; 2]), (&next, [true; 2]), (&last, [false, true])]
        {
            assert_eq!([&old_one, &next_one].map(|certificate| own.trusts_issuer_of(certificate)), trusted);
        }
    }
}
