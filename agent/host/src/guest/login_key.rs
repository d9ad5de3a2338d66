//! The key by which the hosts of a cluster log in to the guest of a VM. Each start of the VM has another one.

use data_encoding::BASE64;
use ring::error::Unspecified;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};

/// The type of key that every version of OpenSSH reads from PKCS#8, which is as ring writes it.
const KIND: &str = "ecdsa-sha2-nistp256";
const CURVE: &str = "nistp256";
/// The width of lines in PEM.
const WIDTH: usize = 64;

/// A pair of keys, as OpenSSH reads them.
pub struct LoginKey {
    /// In PEM.
    pub private: String,
    /// A line of `authorized_keys`.
    pub public: String,
}

impl LoginKey {
    /// Makes one.
    ///
    /// # Errors
    /// The kernel gives no random numbers.
    pub fn generate() -> Result<Self, Unspecified> {
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random)?;
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.as_ref(), &random)
            .map_err(|_| Unspecified)?;
        let text = BASE64.encode(pkcs8.as_ref());
        let lines: Vec<_> = text.as_bytes().chunks(WIDTH).map(String::from_utf8_lossy).collect();
        let private = format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", lines.join("\n"));
        let parts = [KIND.as_bytes(), CURVE.as_bytes(), key.public_key().as_ref()];
        let wire = parts.iter().flat_map(|part| {
            let length = u32::try_from(part.len()).expect("a part has some bytes").to_be_bytes();
            length.into_iter().chain(part.iter().copied())
        });
        let public = format!("{KIND} {} blixard\n", BASE64.encode(&wire.collect::<Vec<_>>()));
        Ok(Self { private, public })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn openssh_reads_both_halves_and_finds_that_they_belong_together() {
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
