//! The cluster's certificate authority (CA). It is created at bootstrap, and its key is only ever transferred sealed.

use std::fmt;
use std::time::Duration;

use blixard_core::state::ClusterRecord;
use blixard_model::format::DecodeError;
use blixard_model::types::{ClusterEpoch, ClusterId, Hash, NodeId, TrustAnchor};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
    date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};

use super::api_certificate::is_api_name;
use super::{
    CertificateClock, ClusterSecret, IdentityError, Issued, NodeIdentity, NodeKey, SecretError, Secrets, generate_key,
    random, tls,
};

/// Lifetime of a node certificate. It is renewed after two thirds of this time.
pub(super) const VALIDITY: Duration = Duration::from_hours(90 * 24);
/// Nominal lifetime of the CA certificate. Members pin the CA's key and rotate it only at an operator's request.
const AUTHORITY_VALIDITY: Duration = Duration::from_hours(10 * 365 * 24);
/// How far certificates are backdated, so that a host with a slow clock accepts them.
const BACKDATED: Duration = Duration::from_hours(24);
/// The purpose string from which the sealing key is derived.
const PURPOSE: &str = "the key of the cluster's certificate authority";

/// An error from the cluster's CA.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("cannot create a certificate authority for cluster {cluster}")]
    Create { cluster: ClusterId, source: rcgen::Error },
    #[error(
        "cannot issue a certificate for host {node}: the certificate request is malformed or not signed by its own key"
    )]
    ReadRequest { node: NodeId, source: rcgen::Error },
    #[error("cannot read a host's certificate request: the request is malformed or not signed by its own key")]
    ReadKeyRequest(#[source] rcgen::Error),
    #[error("cannot issue a certificate for host {node}")]
    Issue { node: NodeId, source: rcgen::Error },
    #[error("cannot unseal the cluster's certificate authority")]
    Unseal(#[source] SecretError),
    #[error("cannot decode the cluster's certificate authority: it was written by a newer agent")]
    Decode(#[source] DecodeError),
    #[error("cannot read the key of the cluster's certificate authority")]
    ReadKey(#[source] rcgen::Error),
    #[error("cannot create the first host's identity")]
    Identify(#[source] IdentityError),
    #[error("cannot read the CA certificate: expected an X.509 certificate in PEM format")]
    ReadImportedCertificate,
    #[error("cannot read the CA key: expected an unencrypted private key in PEM format")]
    ReadImportedKey,
    #[error(
        "the certificate is not a CA certificate: it must have CA:TRUE, and its key usage, if present, must allow \
         certificate signing"
    )]
    NotCa,
    #[error(
        "the CA certificate is not valid for the next 90 days\nhint: create a certificate with a longer validity \
         period"
    )]
    ExpiresTooSoon,
    #[error("cannot verify certificates issued by this CA\nhint: check that the CA certificate matches the key")]
    Unusable(#[source] IdentityError),
}

#[derive(Serialize, Deserialize)]
struct Sealed {
    cluster: ClusterId,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// A cluster's CA with its private key.
pub struct Authority {
    cluster: ClusterId,
    certificate: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    clock: CertificateClock,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Errors
    /// `Create`.
    pub fn create(cluster: ClusterId) -> Result<Self, AuthorityError> {
        let failed = |source| AuthorityError::Create { cluster, source };
        let key = generate_key().map_err(failed)?;
        let mut params = params(&format!("Blixard cluster {cluster}"), CertificateClock::default(), AUTHORITY_VALIDITY);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?.der().to_vec();
        Ok(Self { cluster, certificate, issuer: Issuer::new(params, key), clock: CertificateClock::default() })
    }

    /// Loads a CA from a certificate and key (PEM) supplied by the operator.
    ///
    /// # Errors
    /// The reason why they are unusable as the cluster's CA.
    pub fn from_pem(cluster: ClusterId, certificate: &str, key: &str) -> Result<Self, AuthorityError> {
        let clock = CertificateClock::default();
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|_| AuthorityError::ReadImportedCertificate)?;
        let (_, until) = tls::validity(&certificate).map_err(|_| AuthorityError::ReadImportedCertificate)?;
        if !tls::may_issue(&certificate) {
            return Err(AuthorityError::NotCa);
        }
        if until < clock.unix() + VALIDITY {
            return Err(AuthorityError::ExpiresTooSoon);
        }
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| AuthorityError::ReadImportedKey)?;
        let key = KeyPair::try_from(&key).map_err(|_| AuthorityError::ReadImportedKey)?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(|_| AuthorityError::ReadImportedCertificate)?;
        let imported = Self { cluster, certificate: certificate.to_vec(), issuer, clock };
        // The certificate and key may use any algorithm, so check that members accept what they issue.
        match imported.identify(NodeId(1)) {
            Ok(_) => Ok(imported),
            Err(AuthorityError::Identify(error)) => Err(AuthorityError::Unusable(error)),
            Err(error) => Err(error),
        }
    }

    /// Returns this CA with `clock` in place of the system clock.
    #[must_use]
    pub fn with_clock(self, clock: CertificateClock) -> Self {
        Self { clock, ..self }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the CA certificate (DER), against which members verify each other.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the SHA-256 of the public key (SPKI, DER) in a request. It distinguishes hosts with the same name.
    ///
    /// # Errors
    /// `ReadKeyRequest` unless `request` is a PKCS#10 request signed by its own key.
    pub fn key_of(request: &[u8]) -> Result<Hash, AuthorityError> {
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
            .map_err(AuthorityError::ReadKeyRequest)?;
        Ok(Hash::of(&request.public_key.subject_public_key_info()))
    }

    /// Issues a certificate (DER) that identifies the owner of the key in `request` as `node` in this cluster epoch.
    ///
    /// Only the public key is taken from the request (PKCS#10, DER, at most a few hundred bytes). A request that names
    /// the API gets an [API certificate](super::api_certificate).
    ///
    /// # Errors
    /// `ReadRequest` if the request is malformed or its signature is invalid, or `Issue`.
    pub fn issue(&self, request: &[u8], epoch: ClusterEpoch, node: NodeId) -> Result<Vec<u8>, AuthorityError> {
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
            .map_err(|source| AuthorityError::ReadRequest { node, source })?;
        let failed = |source| AuthorityError::Issue { node, source };
        let mut params = params(&format!("Blixard node {node}"), self.clock, VALIDITY);
        let name = tls::node_uri(self.cluster, epoch, node).try_into().map_err(failed)?;
        params.subject_alt_names = vec![SanType::URI(name)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        match request.params.subject_alt_names.into_iter().find(is_api_name) {
            Some(name) => params.subject_alt_names.push(name),
            None => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
        }
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(failed)?;
        Ok(certificate.der().to_vec())
    }

    /// Like [`Self::issue`], and returns this CA as the only trusted one.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn issue_with_own_ca(
        &self,
        request: &[u8],
        epoch: ClusterEpoch,
        node: NodeId,
    ) -> Result<Issued, AuthorityError> {
        let certificate = self.issue(request, epoch, node)?;
        Ok(Issued { authorities: vec![self.certificate.clone()], certificate })
    }

    /// Creates an identity with a new key, for the node that bootstraps the cluster.
    ///
    /// # Errors
    /// `Identify` or `Issue`.
    pub fn identify(&self, node: NodeId) -> Result<NodeIdentity, AuthorityError> {
        let key = NodeKey::generate().map_err(AuthorityError::Identify)?;
        let request = key.request().map_err(AuthorityError::Identify)?;
        let issued = self.issue_with_own_ca(&request, ClusterEpoch::FIRST, node)?;
        key.identify(self.cluster, ClusterEpoch::FIRST, node, issued).map_err(AuthorityError::Identify)
    }

    /// Encrypts the CA and its key with the cluster secret. The result may be replicated and stored.
    pub fn seal(&self, secret: &ClusterSecret) -> Vec<u8> {
        let sealed = Sealed {
            cluster: self.cluster,
            certificate: self.certificate.clone(),
            key: self.issuer.key().serialize_der(),
        };
        secret.seal(PURPOSE, &postcard::to_vec(&sealed).expect("plain data always serializes"))
    }

    /// Decrypts the output of [`Self::seal`].
    ///
    /// # Errors
    /// `Unseal` if it was sealed with none of `secrets`, `Decode` or `ReadKey`.
    pub fn unseal(sealed: &[u8], secrets: &Secrets) -> Result<Self, AuthorityError> {
        let plain = secrets.open(PURPOSE, sealed).map_err(AuthorityError::Unseal)?;
        let Sealed { cluster, certificate, key } = postcard::from_bytes(&plain).map_err(AuthorityError::Decode)?;
        let key = KeyPair::try_from(key).map_err(AuthorityError::ReadKey)?;
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(certificate.as_slice()), key)
            .map_err(AuthorityError::ReadKey)?;
        Ok(Self { cluster, certificate, issuer, clock: CertificateClock::default() })
    }

    /// Re-encrypts the output of [`Self::seal`] from the secret `from` to the secret `to`.
    ///
    /// # Errors
    /// `Unseal`.
    pub fn reseal(sealed: &[u8], from: &ClusterSecret, to: &ClusterSecret) -> Result<Vec<u8>, AuthorityError> {
        Ok(to.seal(PURPOSE, &from.open(PURPOSE, sealed).map_err(AuthorityError::Unseal)?))
    }
}

/// Returns the cluster id and CA key hash by which a joining host authenticates the cluster, or `None` if the CA
/// certificate cannot be parsed.
pub fn anchor_of(cluster: &ClusterRecord) -> Option<TrustAnchor> {
    let authority = tls::key_of(&cluster.ca_certificate).ok()?;
    Some(TrustAnchor { cluster: cluster.id, authority })
}

/// Returns the parameters common to all Blixard certificates.
pub(super) fn params(name: &str, clock: CertificateClock, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial_number());
    let now = clock.unix();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATED);
    params.not_after = epoch + now + validity;
    params
}

/// Returns 126 random bits as a positive number of 16 bytes.
///
/// By default rcgen derives the number from the key, which a renewal keeps. RFC 5280 requires a unique number, and
/// Firefox enforces that.
fn serial_number() -> SerialNumber {
    let mut bytes = random::<16>();
    bytes[0] = bytes[0] & 0x3f | 0x40;
    SerialNumber::from_slice(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::generate_cluster_id;
    use crate::pki::secret::tests::in_file;

    fn secrets(byte: u8) -> Secrets {
        Secrets::read(in_file(&[byte; 32]).path(), None).unwrap()
    }

    #[test]
    fn an_unsealed_ca_issues_certificates_that_the_original_verifies() {
        let made = Authority::create(generate_cluster_id()).unwrap();
        let sealed = made.seal(secrets(1).current());
        let read = Authority::unseal(&sealed, &secrets(1)).unwrap();
        assert_eq!((read.cluster(), read.certificate()), (made.cluster(), made.certificate()));
        let key = NodeKey::generate().unwrap();
        let mut issued = read.issue_with_own_ca(&key.request().unwrap(), ClusterEpoch::FIRST, NodeId(9)).unwrap();
        issued.authorities = vec![made.certificate().to_vec()];
        key.identify(made.cluster(), ClusterEpoch::FIRST, NodeId(9), issued).unwrap();
    }

    #[test]
    fn certificates_for_the_same_key_have_different_serial_numbers() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let request = NodeKey::generate().unwrap().request().unwrap();
        let [first, renewed] = [(); 2].map(|()| {
            let certificate = authority.issue(&request, ClusterEpoch::FIRST, NodeId(1)).unwrap();
            x509_parser::parse_x509_certificate(&certificate).unwrap().1.raw_serial().to_vec()
        });
        assert_ne!(first, renewed);
        assert!(first.len() <= 20 && first[0] < 0x80, "RFC 5280 allows positive numbers of up to 20 bytes");
    }

    #[test]
    fn another_secret_does_not_unseal_the_authority_and_the_error_names_the_file() {
        let sealed = Authority::create(generate_cluster_id()).unwrap().seal(secrets(1).current());
        let error = Authority::unseal(&sealed, &secrets(2)).unwrap_err();
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(cause.contains("different cluster secret") && cause.contains("cluster.secret_file"), "{cause}");
        assert!(cause.contains("/var/lib/blixard/cluster-secret"), "{cause}");
    }

    #[test]
    fn a_resealed_ca_opens_only_with_the_next_secret() {
        let made = Authority::create(generate_cluster_id()).unwrap();
        let old = secrets(1);
        let new = secrets(2);
        let sealed = Authority::reseal(&made.seal(old.current()), old.current(), new.current()).unwrap();
        assert_eq!(Authority::unseal(&sealed, &new).unwrap().certificate(), made.certificate());
        assert!(matches!(Authority::unseal(&sealed, &old), Err(AuthorityError::Unseal(SecretError::Other { .. }))));
        assert!(Authority::reseal(&sealed, old.current(), new.current()).is_err(), "the CA is already resealed");
    }

    #[test]
    fn a_request_that_its_own_key_did_not_sign_is_refused() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let mut request = NodeKey::generate().unwrap().request().unwrap();
        *request.last_mut().unwrap() ^= 1;
        assert!(matches!(
            authority.issue(&request, ClusterEpoch::FIRST, NodeId(1)),
            Err(AuthorityError::ReadRequest { .. })
        ));
        assert!(authority.issue(b"garbage", ClusterEpoch::FIRST, NodeId(1)).is_err());
    }

    /// Returns a CA certificate as an external tool would create it, and its key. `change` adjusts the parameters.
    fn external_ca(change: impl FnOnce(&mut CertificateParams)) -> (String, KeyPair) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let mut params = params("Example Corp", CertificateClock::default(), AUTHORITY_VALIDITY);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        change(&mut params);
        (params.self_signed(&key).unwrap().pem(), key)
    }

    #[test]
    fn an_imported_ca_issues_and_seals_like_a_generated_one() {
        let (certificate, key) = external_ca(|_| {});
        let imported = Authority::from_pem(generate_cluster_id(), &certificate, &key.serialize_pem()).unwrap();
        let read = Authority::unseal(&imported.seal(secrets(1).current()), &secrets(1)).unwrap();
        assert_eq!(read.certificate(), imported.certificate());
        read.identify(NodeId(7)).unwrap();
    }

    #[test]
    fn an_unusable_ca_is_refused_with_the_reason() {
        let (good, key) = external_ca(|_| {});
        let key = key.serialize_pem();
        let refused = |certificate: &str, key: &str| {
            let error = Authority::from_pem(generate_cluster_id(), certificate, key).unwrap_err();
            blixard_sys::error_chain(&error)
        };
        let (leaf, leaf_key) = external_ca(|params| params.is_ca = IsCa::ExplicitNoCa);
        let (unfit, unfit_key) = external_ca(|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature]);
        let (short, short_key) = external_ca(|params| params.not_after = date_time_ymd(2020, 1, 1));
        for (certificate, key, expected) in [
            ("", key.as_str(), "X.509 certificate in PEM format"),
            (&key, &key, "X.509 certificate in PEM format"),
            (&good, "", "in PEM format"),
            (&good, &good, "private key"),
            (&leaf, &leaf_key.serialize_pem(), "CA:TRUE"),
            (&unfit, &unfit_key.serialize_pem(), "CA:TRUE"),
            (&short, &short_key.serialize_pem(), "90 days"),
            (&good, &leaf_key.serialize_pem(), "matches the key"),
        ] {
            let error = refused(certificate, key);
            assert!(error.contains(expected), "{error}");
        }
    }
}
