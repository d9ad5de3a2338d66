//! Generates the SSH key pair that hosts use to log in to a guest. Each start of a VM has a new key pair.

use data_encoding::BASE64;
use pem::{EncodeConfig, LineEnding, Pem};
use ring::error::Unspecified;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};

/// The key type that every OpenSSH version can read from PKCS#8, the format that ring writes.
const KEY_TYPE: &str = "ecdsa-sha2-nistp256";
const CURVE: &str = "nistp256";

/// A key pair in formats that OpenSSH reads.
pub struct LoginKey {
    /// PEM-encoded PKCS#8.
    pub private: String,
    /// A line of `authorized_keys`.
    pub public: String,
}

impl LoginKey {
    /// Generates a random key pair.
    ///
    /// # Errors
    /// The kernel's random number generator is unavailable.
    pub fn generate() -> Result<Self, Unspecified> {
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random)?;
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.as_ref(), &random)
            .map_err(|_| Unspecified)?;
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let private = pem::encode_config(&Pem::new("PRIVATE KEY", pkcs8.as_ref()), config);
        let parts = [KEY_TYPE.as_bytes(), CURVE.as_bytes(), key.public_key().as_ref()];
        let wire = parts.iter().flat_map(|part| {
            let length = u32::try_from(part.len()).expect("a key part is shorter than 4 GiB").to_be_bytes();
            length.into_iter().chain(part.iter().copied())
        });
        let public = format!("{KEY_TYPE} {} blixard\n", BASE64.encode(&wire.collect::<Vec<_>>()));
        Ok(Self { private, public })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn openssh_derives_the_same_public_key_from_the_private_key() {
        let key = LoginKey::generate().unwrap();
        assert_ne!(key.public, LoginKey::generate().unwrap().public);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, &key.private).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        let printed = Command::new("ssh-keygen").args(["-y", "-f"]).arg(&path).output().expect("OpenSSH is installed");
        let public = String::from_utf8_lossy(&printed.stdout).trim().to_owned();
        assert!(!public.is_empty() && key.public.starts_with(&public), "{printed:?} {}", key.public);
    }
}
