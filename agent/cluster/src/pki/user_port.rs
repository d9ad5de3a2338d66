//! TLS server configurations for a host's user port.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_model::limits;
use blixard_model::types::Timestamp;
use blixard_sys::input;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ClientHello;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CipherSuite, DigitallySignedStruct, DistinguishedName, PeerIncompatible, ServerConfig, SignatureScheme};

use super::NodeIdentity;
use super::tls::{finish_server, provider, server_builder, validity};

/// The server name (SNI) that API clients send. Only they are asked for a client certificate, because a browser would
/// open a dialog.
pub const API_NAME: &str = "api.blixard.invalid";

#[derive(Debug, thiserror::Error)]
pub enum WebCertificateError {
    #[error(
        "cannot read {path} as PEM\nhint: the agent can read only files that belong to root or to one of the \
         agent's groups"
    )]
    Read { path: PathBuf, source: pem::Error },
    #[error("{certificate} has no certificate for the key in {key}")]
    KeyMismatch { certificate: PathBuf, key: PathBuf, source: rustls::Error },
}

/// Returns whether a client is the `blixard` command, whose released versions reject an API certificate.
///
/// They send the same server name as stock clients and differ only in their cipher suites: those of rustls, in its
/// order, without any for TLS 1.2.
pub fn needs_node_certificate(hello: &ClientHello<'_>) -> bool {
    const RELEASED: [CipherSuite; 3] = [
        CipherSuite::TLS13_AES_256_GCM_SHA384,
        CipherSuite::TLS13_AES_128_GCM_SHA256,
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    let offered =
        hello.cipher_suites().iter().filter(|suite| **suite != CipherSuite::TLS_EMPTY_RENEGOTIATION_INFO_SCSV);
    offered.eq(&RELEASED)
}

/// Returns the server configuration for API clients, which authenticate with a certificate or a password.
pub fn for_api_clients(identity: &NodeIdentity) -> Option<Arc<ServerConfig>> {
    let config = server_builder().with_client_cert_verifier(Arc::new(AnyClientCertificate));
    let config = config.with_single_cert(identity.chain(), identity.private_key()).ok()?;
    Some(finish_server(config, &identity.issued.certificate).config)
}

/// Returns the server configuration for browsers, using this host's own certificate.
pub fn for_browsers(identity: &NodeIdentity) -> Option<Arc<ServerConfig>> {
    without_client_auth(identity.chain(), identity.private_key()).ok()
}

/// Loads a server configuration for browsers from PEM files. Also returns the expiry of the first certificate.
///
/// # Errors
/// An error that names the invalid file.
pub fn from_pem_files(
    certificate: &Path,
    key: &Path,
) -> Result<(Arc<ServerConfig>, Option<Timestamp>), WebCertificateError> {
    let chain =
        read_chain(certificate).map_err(|source| WebCertificateError::Read { path: certificate.to_owned(), source })?;
    let private_key =
        read_private_key(key).map_err(|source| WebCertificateError::Read { path: key.to_owned(), source })?;

    let expires = if let Some(leaf) = chain.first()
        && let Ok((_, until)) = validity(leaf)
    {
        Some(Timestamp(until.as_secs().saturating_mul(1000)))
    } else {
        None
    };

    let config = without_client_auth(chain, private_key).map_err(|source| WebCertificateError::KeyMismatch {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        source,
    })?;
    Ok((config, expires))
}

/// Reads all certificates in a PEM file.
fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let pem = input::read_decoded(path, limits::PEM_FILE).map_err(pem::Error::Io)?;
    CertificateDer::pem_slice_iter(&pem).collect()
}

/// Reads the first private key in a PEM file.
fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, pem::Error> {
    let pem = input::read_decoded(path, limits::PEM_FILE).map_err(pem::Error::Io)?;
    PrivateKeyDer::from_pem_slice(&pem)
}

fn without_client_auth(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = server_builder().with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Accepts any client that owns the key of its certificate. Each call then looks up the certificate among the users.
#[derive(Debug)]
struct AnyClientCertificate;

impl ClientCertVerifier for AnyClientCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }
    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
