//! A user's credentials and the identity file that contains them.
//!
//! A user's certificate is self-signed. The cluster trusts it by its hash, and only on the user port. No host therefore
//! has a key that can create users, and no connection between hosts accepts a user.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_model::limits;
use blixard_model::types::{Hash, TrustAnchor, UserName};
use blixard_sys::input;
use data_encoding::BASE32_NOPAD;
use rcgen::ExtendedKeyUsagePurpose;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::verify::ServerVerifier;
use super::{CertificateClock, authority, generate_key, random, tls};

/// Prefix of the line in the identity file that names the cluster and its CA.
const CLUSTER: &str = "Cluster:";

#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("cannot create a certificate for the user")]
    Make(#[source] rcgen::Error),
    #[error(
        "cannot read the identity file {path}\nhint: create an identity with `blixard user add` on a host, or \
         select another file with --identity"
    )]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{path} is not a valid identity file: {reason}\nhint: copy the entire file that `blixard user add` wrote")]
    Malformed { path: PathBuf, reason: &'static str },
}

/// The credentials of a new user, generated where `blixard user add` runs.
pub struct UserSecrets {
    /// The content of the identity file.
    pub file: String,
    pub password: String,
    pub certificate: Hash,
}

impl UserSecrets {
    /// # Errors
    /// `Make`.
    pub fn generate(name: &UserName, cluster: TrustAnchor, validity: Duration) -> Result<Self, UserError> {
        let key = generate_key().map_err(UserError::Make)?;
        let mut params = authority::params(&format!("Blixard user {name}"), CertificateClock::default(), validity);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.self_signed(&key).map_err(UserError::Make)?;
        let password = generate_password();
        let file = format!(
            "User: {name}\nPassword: {password}\n{CLUSTER} {cluster}\n{}{}",
            certificate.pem(),
            key.serialize_pem()
        );
        Ok(Self { file, password, certificate: Hash::of(certificate.der()) })
    }
}

/// Generates a password of 120 random bits, in groups that are easy to type on a phone.
pub fn generate_password() -> String {
    let letters = BASE32_NOPAD.encode(&random::<15>()).to_lowercase();
    [&letters[..6], &letters[6..12], &letters[12..18], &letters[18..]].join("-")
}

/// Hashes a password, ignoring case and separators.
pub fn password_hash(typed: &str) -> Hash {
    let letters = typed.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase());
    Hash::of(&letters.collect::<Vec<_>>())
}

/// Returns the TLS client configuration for the identity file at `path`. It accepts any host of the user's cluster.
///
/// # Errors
/// `Read` or `Malformed`.
pub fn client(path: &Path) -> Result<ClientConfig, UserError> {
    let read = input::read_decoded(path, limits::KEY_FILE);
    let bytes = read.map_err(|source| UserError::Read { path: path.to_owned(), source })?;
    // The credentials are ASCII, so a note beside them may have any encoding.
    client_of(&String::from_utf8_lossy(&bytes)).map_err(|reason| UserError::Malformed { path: path.to_owned(), reason })
}

fn client_of(text: &str) -> Result<ClientConfig, &'static str> {
    // Mail clients and password managers may indent lines and change line endings.
    let lines: Vec<_> = text.split(['\r', '\n']).map(str::trim).collect();
    let cluster = lines.iter().find_map(|line| line.strip_prefix(CLUSTER)?.trim().parse().ok());
    let cluster = cluster.ok_or("the `Cluster:` line is missing or invalid")?;
    let pem = lines.join("\n");
    let certificate =
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| "the certificate is missing or incomplete")?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "the private key is missing or incomplete")?;
    let mut config = tls::client_builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::ByAuthority(cluster)))
        .with_client_auth_cert(vec![certificate], key)
        .map_err(|_| "the private key does not match the certificate")?;
    tls::finish_client(&mut config);
    // The user port distinguishes API clients from browsers by SNI.
    config.enable_sni = true;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::generate_cluster_id;
    use crate::pki::secret::tests::in_file;

    fn secrets() -> UserSecrets {
        let cluster = TrustAnchor { cluster: generate_cluster_id(), authority: Hash::of(b"key") };
        UserSecrets::generate(&"oncall".parse().unwrap(), cluster, Duration::from_secs(60)).unwrap()
    }

    #[test]
    fn credentials_tolerate_changes_in_whitespace_and_case() {
        let UserSecrets { file, password, .. } = secrets();
        for text in [file.replace('\n', "\r\n"), file.replace('\n', " \n\t"), format!("\u{feff}{}", file.trim_end())] {
            assert_eq!(client(in_file(text.as_bytes()).path()).err().map(|error| error.to_string()), None, "{text}");
        }
        assert!(client(in_file(&[b"J\xf6rg's laptop\n", file.as_bytes()].concat()).path()).is_ok());
        assert_eq!(password_hash(&password.to_uppercase().replace('-', " ")), password_hash(&password));
        assert_ne!(password_hash(&password[1..]), password_hash(&password));
    }

    #[test]
    fn a_truncated_identity_file_is_refused_and_corruption_never_panics() {
        let file = secrets().file;
        let mut random = fastrand::Rng::with_seed(7);
        for end in 0..file.len() - 1 {
            assert!(client_of(&file[..end]).is_err(), "{end}");
            let mut damaged = file.clone().into_bytes();
            damaged[end] = random.u8(..);
            drop(client_of(&String::from_utf8_lossy(&damaged)));
        }
    }
}
