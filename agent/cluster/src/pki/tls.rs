//! TLS between nodes: version 1.3 only, with members verified by the URI in their certificate instead of a DNS name.

use std::sync::Arc;
use std::time::Duration;

use blixard_model::types::{ClusterEpoch, ClusterId, Hash, NodeId, TrustAnchor};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use x509_parser::certificate::BasicExtension;
use x509_parser::extensions::{GeneralName, KeyUsage};

use super::user_port::API_NAME;
use super::verify::{ClientVerifier, ServerVerifier, check_chain};
use super::{CertificateClock, NodeIdentity, authority, generate_key};

/// An error while building a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot create a temporary certificate")]
    Temporary(#[source] rcgen::Error),
    #[error("cannot use the cluster's CA certificate: the data directory is corrupt")]
    Root(#[source] rustls::Error),
    #[error("cannot verify clients against the cluster's CA certificate")]
    ClientVerifier(#[source] rustls::server::VerifierBuilderError),
    #[error("cannot use this host's certificate and key: the data directory is corrupt")]
    Own(#[source] rustls::Error),
}

/// The reason why a peer's certificate was rejected.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum PeerError {
    #[error("cannot parse the certificate")]
    Read,
    #[error("the certificate does not identify a host: the URI blixard://CLUSTER/epoch/EPOCH/node/NUMBER is missing")]
    NoNode,
    #[error("the certificate belongs to cluster {found}, but this is cluster {own}; check cluster.servers")]
    OtherCluster { found: ClusterId, own: ClusterId },
    #[error(
        "the certificate belongs to cluster epoch {found}, but this host is in epoch {own}: the cluster was \
         recovered or restored; on the host with the earlier epoch, stop the agent and run `blixard cluster rejoin`"
    )]
    OtherEpoch { found: ClusterEpoch, own: ClusterEpoch },
    #[error(
        "the certificate belongs to host {found}, but host {expected} was expected; check the addresses in \
         cluster.servers"
    )]
    OtherNode { found: NodeId, expected: NodeId },
    #[error("the certificate was not issued by this cluster's CA, or is not valid yet; check this host's clock")]
    Chain(#[source] rustls::Error),
    #[error(
        "the certificate has expired; check this host's clock, then the journal of the agent that presented the \
         certificate (an agent renews its certificate automatically when it reaches a host with the cluster secret)"
    )]
    Expired,
    #[error(
        "the peer's certificate was not issued by the expected CA, possibly because the cluster has rotated its CA; \
         create a new token with `blixard token create`, or set cluster.authority to the output of `blixard cluster \
         authority`"
    )]
    OtherAuthority,
}

/// The member that a client expects to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedPeer {
    Node(NodeId),
    AnyMember,
}

/// A TLS server configuration and the SHA-256 of its certificate, to which join proofs are bound.
#[derive(Debug, Clone)]
pub struct ServerTls {
    pub config: Arc<ServerConfig>,
    pub leaf: Hash,
}

impl ServerTls {
    /// Returns this configuration with `clock` in place of the system clock.
    #[must_use]
    pub fn with_clock(self, clock: CertificateClock) -> Self {
        let mut config = (*self.config).clone();
        config.time_provider = Arc::new(clock);
        Self { config: Arc::new(config), ..self }
    }
}

impl PeerError {
    /// Converts a chain verification error from rustls.
    pub(super) fn from_chain_error(error: rustls::Error) -> Self {
        use rustls::CertificateError::{Expired, ExpiredContext};
        match error {
            rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }) => Self::Expired,
            error => Self::Chain(error),
        }
    }
}

/// Returns a member's client configuration, which presents its certificate and accepts only the expected member.
///
/// # Errors
/// `Root` or `Own` if the identity is corrupt.
pub fn member_client(identity: &NodeIdentity, expected: ExpectedPeer) -> Result<ClientConfig, TlsError> {
    let mut config = client_builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(member_verifier(identity, expected)?))
        .with_client_auth_cert(identity.chain(), identity.private_key())
        .map_err(TlsError::Own)?;
    finish_client(&mut config);
    Ok(config)
}

/// Returns a member's server configuration. A client certificate is optional, but must be a member's if presented.
///
/// # Errors
/// `Root`, `ClientVerifier` or `Own` if the identity is corrupt.
pub fn member_server(identity: &NodeIdentity) -> Result<ServerTls, TlsError> {
    let inner = WebPkiClientVerifier::builder_with_provider(roots(&identity.issued.authorities)?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(TlsError::ClientVerifier)?;
    let verifier = Arc::new(ClientVerifier { inner, cluster: identity.cluster, epoch: identity.epoch });
    let config = server_builder()
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain(), identity.private_key())
        .map_err(TlsError::Own)?;
    Ok(finish_server(config, &identity.issued.certificate))
}

/// Returns a client configuration that accepts any certificate. The caller must verify a proof bound to it.
pub fn unverified_client() -> ClientConfig {
    anonymous_client(ServerVerifier::AcceptAny)
}

/// Returns a client configuration for a host that knows only `anchor`. It accepts any member of that cluster.
pub fn joining_client(anchor: TrustAnchor) -> ClientConfig {
    anonymous_client(ServerVerifier::ByAuthority(anchor))
}

/// Returns a client configuration for a node whose certificate may have expired. It accepts any member of the cluster.
///
/// # Errors
/// `Root` if the identity is corrupt.
pub fn renewing_client(identity: &NodeIdentity) -> Result<ClientConfig, TlsError> {
    member_verifier(identity, ExpectedPeer::AnyMember).map(anonymous_client)
}

fn anonymous_client(verifier: ServerVerifier) -> ClientConfig {
    let verifier = Arc::new(verifier);
    let mut config = client_builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    finish_client(&mut config);
    config
}

/// Returns a server configuration with a temporary self-signed certificate, for a node without a cluster.
///
/// # Errors
/// `Temporary`.
pub fn self_signed_server() -> Result<ServerTls, TlsError> {
    let key = generate_key().map_err(TlsError::Temporary)?;
    let certificate = authority::params("Blixard node", CertificateClock::default(), authority::VALIDITY)
        .self_signed(&key)
        .map_err(TlsError::Temporary)?;
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let config = server_builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .map_err(TlsError::Own)?;
    Ok(finish_server(config, certificate.der()))
}

/// Returns the node named in a certificate of this epoch of `cluster`. The caller must verify the chain.
///
/// # Errors
/// `Read`, `NoNode`, `OtherCluster` or `OtherEpoch`.
pub fn peer_of(certificate: &[u8], cluster: ClusterId, epoch: ClusterEpoch) -> Result<NodeId, PeerError> {
    let (found, of_epoch, node) = name_in(certificate)?;
    match (found == cluster, of_epoch == epoch) {
        (true, true) => Ok(node),
        (true, false) => Err(PeerError::OtherEpoch { found: of_epoch, own: epoch }),
        (false, _) => Err(PeerError::OtherCluster { found, own: cluster }),
    }
}

/// Parses the node URI in a certificate.
pub(super) fn name_in(certificate: &[u8]) -> Result<(ClusterId, ClusterEpoch, NodeId), PeerError> {
    let (rest, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| PeerError::Read)?;
    let names = parsed.subject_alternative_name().map_err(|_| PeerError::Read)?.ok_or(PeerError::NoNode)?;
    let ([GeneralName::URI(uri)] | [GeneralName::URI(uri), GeneralName::DNSName(API_NAME)]) =
        names.value.general_names.as_slice()
    else {
        return Err(PeerError::NoNode);
    };
    if !rest.is_empty() {
        return Err(PeerError::Read);
    }
    parse_node_uri(uri).ok_or(PeerError::NoNode)
}

/// Returns the URI that names a node in its certificate.
pub(super) fn node_uri(cluster: ClusterId, epoch: ClusterEpoch, node: NodeId) -> String {
    format!("blixard://{cluster}/epoch/{epoch}/node/{node}")
}

fn parse_node_uri(uri: &str) -> Option<(ClusterId, ClusterEpoch, NodeId)> {
    let (cluster, rest) = uri.strip_prefix("blixard://")?.split_once("/epoch/")?;
    let (epoch, node) = rest.split_once("/node/")?;
    let cluster = cluster.parse().ok()?;
    let epoch = epoch.parse().ok()?;
    let node = NodeId(node.parse().ok()?);
    (node_uri(cluster, epoch, node) == uri).then_some((cluster, epoch, node))
}

/// Returns the public key (SPKI, DER) in a certificate.
pub(super) fn public_key_of(certificate: &[u8]) -> Result<Vec<u8>, PeerError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| PeerError::Read)?;
    Ok(parsed.public_key().raw.to_vec())
}

/// Returns the SHA-256 of the public key (SPKI, DER) in a certificate.
///
/// # Errors
/// `Read`.
pub fn key_of(certificate: &[u8]) -> Result<Hash, PeerError> {
    public_key_of(certificate).map(|key| Hash::of(&key))
}

/// Returns the start and end of a certificate's validity, relative to the Unix epoch.
pub(super) fn validity(certificate: &[u8]) -> Result<(Duration, Duration), PeerError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| PeerError::Read)?;
    let since = |time: x509_parser::time::ASN1Time| Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0));
    Ok((since(parsed.validity().not_before), since(parsed.validity().not_after)))
}

/// Returns whether `certificate` is a CA certificate that may sign certificates.
pub(super) fn may_issue(certificate: &[u8]) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let is_for_that = |usage: Option<BasicExtension<&KeyUsage>>| usage.is_none_or(|usage| usage.value.key_cert_sign());
    parsed.is_ca() && parsed.key_usage().is_ok_and(is_for_that)
}

/// Checks that the identity's first CA issued its certificate, for this node and epoch.
pub(super) fn check_own(identity: &NodeIdentity, clock: CertificateClock) -> Result<(), PeerError> {
    let NodeIdentity { cluster, epoch, node, ref issued, .. } = *identity;
    let roots = roots(issued.authorities.iter().take(1)).map_err(|_| PeerError::Read)?;
    let verifier = ServerVerifier::Member { roots, cluster, epoch, expected: ExpectedPeer::Node(node) };
    let certificate = CertificateDer::from(issued.certificate.as_slice());
    verifier.check(&certificate, &[], UnixTime::since_unix_epoch(clock.unix()))
}

/// Returns whether one of `authorities` issued `certificate`, regardless of the current time.
pub(super) fn is_issued_by(authorities: impl IntoIterator<Item = impl AsRef<[u8]>>, certificate: &[u8]) -> bool {
    let Ok(roots) = roots(authorities) else { return false };
    let Ok((from, _)) = validity(certificate) else { return false };
    let certificate = CertificateDer::from(certificate);
    check_chain(&certificate, &[], &roots, UnixTime::since_unix_epoch(from)).is_ok()
}

fn member_verifier(identity: &NodeIdentity, expected: ExpectedPeer) -> Result<ServerVerifier, TlsError> {
    let NodeIdentity { cluster, epoch, .. } = *identity;
    Ok(ServerVerifier::Member { roots: roots(&identity.issued.authorities)?, cluster, epoch, expected })
}

/// Returns why this side rejected the peer's certificate, if that caused the handshake failure.
pub fn refusal(error: &std::io::Error) -> Option<PeerError> {
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other)) => {
            other.0.downcast_ref::<PeerError>().cloned()
        }
        _ => None,
    }
}

pub(super) fn refused(error: PeerError) -> rustls::Error {
    rustls::Error::InvalidCertificate(rustls::CertificateError::Other(rustls::OtherError(Arc::new(error))))
}

pub(super) fn roots(authorities: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(CertificateDer::from(authority.as_ref().to_vec())).map_err(TlsError::Root)?;
    }
    Ok(Arc::new(roots))
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but with AWS-LC every user compiles a large C library"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: std::sync::OnceLock<Arc<CryptoProvider>> = std::sync::OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())).clone()
}

pub(super) fn client_builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the ring provider has TLS 1.3")
}

pub(super) fn server_builder() -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the ring provider has TLS 1.3")
}

/// Selects HTTP/2, and disables SNI and session resumption so that every connection verifies its peer.
pub(super) fn finish_client(config: &mut ClientConfig) {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
}

pub(super) fn finish_server(mut config: ServerConfig, certificate: &[u8]) -> ServerTls {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    ServerTls { config: Arc::new(config), leaf: Hash::of(certificate) }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::ServerName;

    use super::*;
    use crate::pki::{Authority, NodeKey, generate_cluster_id};

    fn handshake(client: ClientConfig, server: ServerTls) -> Result<(), rustls::Error> {
        let name = ServerName::try_from("blixard").unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(client), name)?;
        let mut server = rustls::ServerConnection::new(server.config)?;
        while client.is_handshaking() || server.is_handshaking() || client.wants_write() || server.wants_write() {
            let mut wire = Vec::new();
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut wire.as_slice()).unwrap();
            server.process_new_packets()?;
            let mut wire = Vec::new();
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut wire.as_slice()).unwrap();
            client.process_new_packets()?;
        }
        assert_eq!(client.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
        assert_eq!(client.alpn_protocol(), Some(&b"h2"[..]));
        Ok(())
    }

    #[test]
    fn members_accept_each_other_and_nobody_else() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let one = authority.identify(NodeId(1)).unwrap();
        let two = authority.identify(NodeId(2)).unwrap();
        let foreign = Authority::create(generate_cluster_id()).unwrap().identify(NodeId(2)).unwrap();
        // A forged name: the same cluster id from another CA.
        let forged = Authority::create(authority.cluster()).unwrap().identify(NodeId(2)).unwrap();
        let server = || member_server(&two).unwrap();
        handshake(member_client(&one, ExpectedPeer::Node(NodeId(2))).unwrap(), server()).unwrap();
        handshake(member_client(&one, ExpectedPeer::AnyMember).unwrap(), server()).unwrap();
        handshake(unverified_client(), server()).unwrap();
        handshake(unverified_client(), self_signed_server().unwrap()).unwrap();

        let error = handshake(member_client(&one, ExpectedPeer::Node(NodeId(3))).unwrap(), server()).unwrap_err();
        let error = refusal(&std::io::Error::other(error)).unwrap();
        assert_eq!(error, PeerError::OtherNode { found: NodeId(2), expected: NodeId(3) });
        for server in [&foreign, &forged] {
            let server = member_server(server).unwrap();
            handshake(member_client(&one, ExpectedPeer::Node(NodeId(2))).unwrap(), server).unwrap_err();
        }
        for client in [&foreign, &forged] {
            // The client accepts any server, so the refusal must come from the server.
            let mut config = unverified_client();
            config.client_auth_cert_resolver =
                member_client(client, ExpectedPeer::AnyMember).unwrap().client_auth_cert_resolver;
            handshake(config, server()).unwrap_err();
        }
        handshake(member_client(&one, ExpectedPeer::AnyMember).unwrap(), self_signed_server().unwrap()).unwrap_err();
    }

    #[test]
    fn a_certificate_needs_renewal_after_60_days_and_both_sides_refuse_it_after_90() {
        let day = |days: u64| CertificateClock { ahead: Duration::from_secs(days * 24 * 3600) };
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let one = authority.identify(NodeId(1)).unwrap();
        let two = authority.identify(NodeId(2)).unwrap();
        let request = one.request().unwrap();
        assert!(!one.needs_renewal(day(0)) && !one.needs_renewal(day(58)) && one.needs_renewal(day(61)));
        let meet = |client: &NodeIdentity, server: &NodeIdentity, clock: CertificateClock| {
            let mut config = member_client(client, ExpectedPeer::AnyMember).unwrap();
            config.time_provider = Arc::new(clock);
            let met = handshake(config, member_server(server).unwrap().with_clock(clock));
            met.map_err(|error| refusal(&std::io::Error::other(error)).unwrap())
        };
        assert_eq!(meet(&one, &two, day(89)), Ok(()));
        let certificate = authority.with_clock(day(80)).issue(&request, ClusterEpoch::FIRST, NodeId(1)).unwrap();
        let renewed = one.renewed(certificate, day(80)).unwrap();
        assert!(one.is_same_node(&renewed) && !renewed.needs_renewal(day(91)) && !one.is_same_node(&two));
        assert!(renewed.needs_renewal(day(0)), "the clock was ahead");
        // Only node 2's certificate has expired. The handshake fails in both directions.
        assert_eq!(meet(&renewed, &two, day(91)), Err(PeerError::Expired));
        assert_eq!(meet(&two, &renewed, day(91)), Err(PeerError::Expired));
        assert!(PeerError::Expired.to_string().contains("cluster secret"));
        let foreign = two.renewed(renewed.issued.certificate.clone(), day(80));
        assert!(foreign.is_err(), "the certificate belongs to another host");
    }

    #[test]
    fn a_joining_host_accepts_only_certificates_from_the_pinned_ca() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let cluster = authority.cluster();
        let anchor = TrustAnchor { cluster, authority: key_of(authority.certificate()).unwrap() };
        let refused = |server: ServerTls| {
            let error = handshake(joining_client(anchor), server).unwrap_err();
            refusal(&std::io::Error::other(error)).unwrap()
        };
        let member = authority.identify(NodeId(1)).unwrap();
        handshake(joining_client(anchor), member_server(&member).unwrap()).unwrap();
        // An attacker forges the name, first with its own CA and then with the real CA in the chain.
        let mut forged = Authority::create(cluster).unwrap().identify(NodeId(1)).unwrap();
        assert_eq!(refused(member_server(&forged).unwrap()), PeerError::OtherAuthority);
        forged.issued.authorities = vec![authority.certificate().to_vec()];
        assert!(matches!(refused(member_server(&forged).unwrap()), PeerError::Chain(_)));
        let foreign = Authority::create(generate_cluster_id()).unwrap().identify(NodeId(1)).unwrap();
        assert!(matches!(refused(member_server(&foreign).unwrap()), PeerError::OtherCluster { .. }));
        assert_eq!(refused(self_signed_server().unwrap()), PeerError::NoNode);
    }

    #[test]
    fn a_certificate_of_another_cluster_or_epoch_names_no_peer() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let identity = authority.identify(NodeId(7)).unwrap();
        let found = authority.cluster();
        let first = ClusterEpoch::FIRST;
        let second = ClusterEpoch::FIRST.next(7);
        assert_eq!(peer_of(&identity.issued.certificate, found, first), Ok(NodeId(7)));
        let own = generate_cluster_id();
        assert_eq!(peer_of(&identity.issued.certificate, own, first), Err(PeerError::OtherCluster { found, own }));
        let other = PeerError::OtherEpoch { found: first, own: second };
        assert_eq!(peer_of(&identity.issued.certificate, found, second), Err(other));
        assert_eq!(peer_of(authority.certificate(), found, first), Err(PeerError::NoNode));
        assert_eq!(peer_of(b"garbage", found, first), Err(PeerError::Read));
    }

    #[test]
    fn members_of_different_epochs_refuse_each_other() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let of = |epoch, node| {
            let key = NodeKey::generate().unwrap();
            let node = NodeId(node);
            let issued = authority.issue_with_own_ca(&key.request().unwrap(), epoch, node).unwrap();
            key.identify(authority.cluster(), epoch, node, issued).unwrap()
        };
        let first = ClusterEpoch::FIRST;
        let second = first.next(7);
        let another = first.next(8);
        let server = member_server(&of(second, 2)).unwrap();
        handshake(member_client(&of(second, 1), ExpectedPeer::AnyMember).unwrap(), server).unwrap();
        for (own, found) in [(first, second), (second, first), (second, another)] {
            let own = of(own, 1);
            let found = of(found, 2);
            let client = member_client(&own, ExpectedPeer::AnyMember).unwrap();
            let error = handshake(client, member_server(&found).unwrap()).unwrap_err();
            let expected = PeerError::OtherEpoch { found: found.epoch, own: own.epoch };
            assert_eq!(refusal(&std::io::Error::other(error)), Some(expected));
            // The client accepts any server, so the refusal must come from the server.
            let mut config = unverified_client();
            config.client_auth_cert_resolver =
                member_client(&own, ExpectedPeer::AnyMember).unwrap().client_auth_cert_resolver;
            handshake(config, member_server(&found).unwrap()).unwrap_err();
        }
    }

    #[test]
    fn only_the_canonical_node_uri_is_parsed() {
        let cluster = generate_cluster_id();
        let epoch = ClusterEpoch { number: 34, tag: 7 };
        let good = node_uri(cluster, epoch, NodeId(12));
        assert_eq!(parse_node_uri(&good), Some((cluster, epoch, NodeId(12))));
        for bad in [
            format!("{good}/"),
            good.replace("12", "012"),
            good.replace("12", "+12"),
            good.replace("12", ""),
            good.replace("34", "034"),
            good.replace("/epoch/34", ""),
            good.replace("blixard", "https"),
            good.replace("/node/", "/user/"),
        ] {
            assert_eq!(parse_node_uri(&bad), None, "{bad}");
        }
    }
}
