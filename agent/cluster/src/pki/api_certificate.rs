//! The certificate that a host presents to stock gRPC clients.
//!
//! Such clients verify a DNS name, which a node certificate cannot have: released agents and CLIs reject any name other
//! than the node's URI. A host therefore gets a second certificate for the same key, valid only for server
//! authentication. It uses the renewal RPC, with [`API_NAME`] in the request. An older agent ignores the name, and the
//! host retries later.

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{CertificateParams, SanType};
use x509_parser::extensions::GeneralName;

use super::user_port::API_NAME;
use super::{CertificateClock, IdentityError, Issued, NodeIdentity};

/// Returns whether a name in a certificate request is [`API_NAME`].
pub(super) fn is_api_name(name: &SanType) -> bool {
    matches!(name, SanType::DnsName(name) if name.as_str() == API_NAME)
}

impl NodeIdentity {
    /// Returns the request (PKCS#10, DER) for this node's API certificate.
    ///
    /// # Errors
    /// `ReadKey`, `MakeKey`.
    pub fn api_request(&self) -> Result<Vec<u8>, IdentityError> {
        let params = CertificateParams::new([API_NAME.to_owned()]).map_err(IdentityError::MakeKey)?;
        Ok(params.serialize_request(&self.key()?.0).map_err(IdentityError::MakeKey)?.der().to_vec())
    }

    /// Returns this identity with `certificate` in place of its own, for use on the user port.
    ///
    /// # Errors
    /// `NoApiName`, or as [`Self::reissued`]: the certificate must be valid now and issued by the node's current CA.
    pub fn for_api(&self, certificate: Vec<u8>, clock: CertificateClock) -> Result<Self, IdentityError> {
        if !has_api_name(&certificate) {
            return Err(IdentityError::NoApiName);
        }
        self.reissued(Issued { authorities: self.issued.authorities.clone(), certificate }, clock)
    }

    /// Returns the certificates of the trusted CAs as PEM. There are two during a rotation.
    pub fn authorities_pem(&self) -> String {
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let certificates = self.issued.authorities.iter().map(|der| Pem::new("CERTIFICATE", der.as_slice()));
        certificates.map(|certificate| pem::encode_config(&certificate, config)).collect()
    }
}

fn has_api_name(certificate: &[u8]) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let names = parsed.subject_alternative_name().ok().flatten();
    names.is_some_and(|names| names.value.general_names.contains(&GeneralName::DNSName(API_NAME)))
}

#[cfg(test)]
mod tests {
    use blixard_model::types::NodeId;

    use super::*;
    use crate::pki::{Authority, generate_cluster_id};

    fn names(certificate: &[u8]) -> Vec<String> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).unwrap();
        let names = parsed.subject_alternative_name().unwrap().unwrap();
        names.value.general_names.iter().map(|name| name.to_string()[..3].to_owned()).collect()
    }

    #[test]
    fn only_the_api_name_is_taken_from_a_request() {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let identity = authority.identify(NodeId(1)).unwrap();
        let issue = |request: &[u8]| authority.issue(request, identity.epoch, identity.node).unwrap();
        let api = issue(&identity.api_request().unwrap());
        assert_eq!(names(&api), ["URI", "DNS"]);
        identity.for_api(api, CertificateClock::default()).unwrap();

        let other = CertificateParams::new(["example.org".to_owned()]).unwrap();
        let other = other.serialize_request(&identity.key().unwrap().0).unwrap();
        for request in [identity.request().unwrap(), other.der().to_vec()] {
            assert_eq!(names(&issue(&request)), ["URI"], "released agents reject any further name");
            assert!(matches!(
                identity.for_api(issue(&request), CertificateClock::default()),
                Err(IdentityError::NoApiName)
            ));
        }
    }
}
