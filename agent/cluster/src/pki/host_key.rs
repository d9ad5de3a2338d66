//! The key by which a host is declared. The host signs its join request, including its node key, with it.

use std::fmt;
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::types::PublicKey;
use blixard_sys::input;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;

use super::secret::transcript;

/// An error while reading a host key.
#[derive(Debug, thiserror::Error)]
pub enum HostKeyError {
    #[error("cannot read this host's key {}\nhint: check node.key_file and the file's permissions", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(
        "{} does not contain an Ed25519 private key in PEM format\nhint: generate a key with `openssl genpkey \
         -algorithm ed25519`, and declare the public key that `openssl pkey -pubout` prints",
        path.display()
    )]
    Unusable { path: PathBuf },
}

/// A host's private key, provisioned externally. It is distinct from the node key, which the node generates itself.
pub struct HostKey(Ed25519KeyPair);

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostKey(…)")
    }
}

impl HostKey {
    /// Reads a PKCS#8 PEM key from `path`.
    ///
    /// # Errors
    /// `Read` or `Unusable`, each naming the file.
    pub fn read(path: &Path) -> Result<Self, HostKeyError> {
        let failed = |source| HostKeyError::Read { path: path.to_owned(), source };
        let pem = input::read_decoded(path, limits::KEY_FILE).map_err(failed)?;
        let der = PrivatePkcs8KeyDer::from_pem_slice(&pem).ok();
        // openssl omits the public key, so there is nothing to check the private key against.
        let key = der.and_then(|der| Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der()).ok());
        key.map(Self).ok_or_else(|| HostKeyError::Unusable { path: path.to_owned() })
    }

    pub fn public(&self) -> PublicKey {
        let key = self.0.public_key().as_ref().try_into();
        PublicKey::from_bytes(key.expect("an Ed25519 public key has 32 bytes"))
    }

    /// Signs `parts`. `label` provides domain separation: a signature for one purpose is invalid for any other.
    pub fn sign(&self, label: &str, parts: &[&[u8]]) -> Vec<u8> {
        self.0.sign(&transcript(label, parts)).as_ref().to_vec()
    }
}

/// Returns whether `signature` is a [`HostKey::sign`] signature of `label` and `parts` under the public `key`.
pub fn verify_signature(key: &PublicKey, label: &str, parts: &[&[u8]], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, key.as_bytes()).verify(&transcript(label, parts), signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key from RFC 8410, section 10.3, as `openssl genpkey` would write it.
    const PEM: &str = "-----BEGIN PRIVATE KEY-----\n\
        MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n\
        -----END PRIVATE KEY-----\n";
    const PUBLIC: &str = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";

    fn read(content: &[u8]) -> Result<HostKey, HostKeyError> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), content).unwrap();
        HostKey::read(&dir.path().join("key"))
    }

    #[test]
    fn an_openssl_key_is_read_and_only_its_public_part_is_printed() {
        let key = read(PEM.as_bytes()).unwrap();
        assert_eq!(key.public().to_string(), PUBLIC);
        assert_eq!(format!("{key:?}"), "HostKey(…)");
    }

    #[test]
    fn a_signature_is_bound_to_its_label_parts_and_key() {
        let key = read(PEM.as_bytes()).unwrap().public();
        let other = PublicKey::from_bytes([7; 32]);
        let signature = read(PEM.as_bytes()).unwrap().sign("join", &[b"ab", b"c"]);
        assert!(verify_signature(&key, "join", &[b"ab", b"c"], &signature));
        assert!(!verify_signature(&other, "join", &[b"ab", b"c"], &signature));
        assert!(!verify_signature(&key, "leave", &[b"ab", b"c"], &signature));
        assert!(!verify_signature(&key, "join", &[b"a", b"bc"], &signature));
        assert!(!verify_signature(&key, "join", &[b"ab", b"c"], &signature[1..]));
    }

    #[test]
    fn a_missing_or_unusable_key_file_is_reported_with_path_and_hint() {
        let p256 = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        let public = format!("-----BEGIN PUBLIC KEY-----\n{PUBLIC}\n-----END PUBLIC KEY-----\n");
        let long = [vec![b'\n'; limits::KEY_FILE.max], PEM.as_bytes().to_vec()].concat();
        for content in [&b""[..], b"secret", &[0xff; 9], &PEM.as_bytes()[..60], p256.as_bytes(), public.as_bytes()] {
            let error = read(content).unwrap_err().to_string();
            assert!(error.contains("/key") && error.contains("openssl genpkey"), "{error}");
        }
        let error = blixard_sys::error_chain(&read(&long).unwrap_err());
        assert!(error.contains("/key") && error.contains("the limit is 65536 bytes"), "{error}");
        let error = HostKey::read(Path::new("/nowhere/key")).unwrap_err().to_string();
        assert!(error.contains("/nowhere/key") && error.contains("node.key_file"), "{error}");
    }
}
