//! The cluster secret: a file shared by hosts, knowledge of which a host can prove to an unauthenticated peer.

use std::fmt;
use std::path::{Path, PathBuf};

use blixard_model::limits::SECRET_FILE;
use blixard_model::types::SecretId;
use blixard_sys::input::read_bounded;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};

use super::random;

/// Minimum secret length in bytes, to resist guessing.
pub const MIN_SECRET: usize = 32;
/// Maximum secret length in bytes.
const MAX_SECRET: usize = SECRET_FILE.max;

/// An error while reading a cluster secret or opening data sealed with it.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(
        "cannot read the cluster secret {}\nhint: check cluster.secret_file, cluster.next_secret_file and the \
         files' permissions",
        path.display()
    )]
    Read { path: PathBuf, source: std::io::Error },
    #[error(
        "the cluster secret {} has {} bytes, but must have {MIN_SECRET} to {MAX_SECRET}\nhint: generate a \
         secret with `openssl rand -hex 32`, and use the same secret on every host",
        path.display(),
        if *length > MAX_SECRET { "too many".to_owned() } else { length.to_string() }
    )]
    Length { path: PathBuf, length: usize },
    #[error(
        "cannot decrypt {what}: it was encrypted with a different cluster secret\nhint: put the current cluster \
         secret in cluster.secret_file (a cluster that began on one host may have generated it there, in \
         /var/lib/blixard/cluster-secret); for an older backup, use the secret from the time of the backup; a byte \
         order mark or blanks in the file also make it differ"
    )]
    Other { what: &'static str },
    #[error("cannot decrypt {what}: the data is corrupt")]
    Damaged { what: &'static str },
}

/// The secret shared by the hosts of a cluster. Never printed or sent.
#[derive(Clone)]
pub struct ClusterSecret(Vec<u8>);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(…)")
    }
}

impl ClusterSecret {
    /// Reads the secret from `path`, ignoring trailing newlines. The file is never decoded, because existing clusters
    /// derive their keys from its bytes.
    ///
    /// # Errors
    /// `Read` or `Length`, each naming the file.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let failed = |source| SecretError::Read { path: path.to_owned(), source };
        let mut bytes = std::fs::File::open(path).and_then(|file| read_bounded(file, SECRET_FILE)).map_err(failed)?;
        while bytes.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
            bytes.pop();
        }
        if !(MIN_SECRET..=MAX_SECRET).contains(&bytes.len()) {
            return Err(SecretError::Length { path: path.to_owned(), length: bytes.len() });
        }
        Ok(Self(bytes))
    }

    /// Computes an HMAC-SHA256 over `parts`.
    ///
    /// `label` provides domain separation: a proof for one purpose is invalid for any other.
    pub fn prove(&self, label: &str, parts: &[&[u8]]) -> [u8; 32] {
        let tag = hmac::sign(&self.proof_key(), &transcript(label, parts));
        tag.as_ref().try_into().expect("an HMAC-SHA256 has 32 bytes")
    }

    /// Returns whether `proof` matches [`Self::prove`] for `label` and `parts`, in constant time.
    pub fn verify(&self, label: &str, parts: &[&[u8]], proof: &[u8]) -> bool {
        hmac::verify(&self.proof_key(), &transcript(label, parts), proof).is_ok()
    }

    /// Returns a public identifier of the secret.
    pub fn id(&self) -> SecretId {
        SecretId(*self.derive("id").first_chunk().expect("a key is longer than the prefix"))
    }

    /// Encrypts and authenticates `plain` with a key derived for `purpose`. The result is the secret's id, the nonce
    /// and the ciphertext.
    pub fn seal(&self, purpose: &'static str, plain: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = random();
        let mut sealed = plain.to_vec();
        self.seal_key(purpose)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut sealed)
            .expect("chacha20poly1305 seals anything that fits in memory");
        sealed.splice(0..0, self.id().0.into_iter().chain(nonce));
        sealed
    }

    /// Decrypts the output of [`Self::seal`].
    ///
    /// # Errors
    /// `Other` if it was sealed with another secret. `Damaged` if it was sealed for another purpose or modified.
    pub fn open(&self, purpose: &'static str, sealed: &[u8]) -> Result<Vec<u8>, SecretError> {
        if SecretId::of_sealed(sealed) != Some(self.id()) {
            return Err(SecretError::Other { what: purpose });
        }
        let failed = || SecretError::Damaged { what: purpose };
        let sealed = &sealed[self.id().0.len()..];
        let (nonce, ciphertext) = sealed.split_at_checked(NONCE_LEN).ok_or_else(failed)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| failed())?;
        let mut buffer = ciphertext.to_vec();
        let plain =
            self.seal_key(purpose).open_in_place(nonce, Aad::from(purpose), &mut buffer).map_err(|_| failed())?;
        Ok(plain.to_vec())
    }

    fn proof_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.derive("join proof"))
    }

    fn seal_key(&self, purpose: &str) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.derive(purpose)).expect("the key has 32 bytes");
        LessSafeKey::new(key)
    }

    /// Derives one key per purpose with HKDF-SHA256.
    fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let info = [purpose.as_bytes()];
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"blixard cluster secret 1")
            .extract(&self.0)
            .expand(&info, hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut key))
            .expect("HKDF can expand to the length of one SHA-256 hash");
        key
    }
}

/// Returns the bytes to authenticate or sign. Each part is length-prefixed, so the encoding is unambiguous.
pub(super) fn transcript(label: &str, parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in std::iter::once(&label.as_bytes()).chain(parts) {
        bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write as _;

    use super::*;

    pub fn in_file(content: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::Builder::new().prefix("secret").tempfile().unwrap();
        file.write_all(content).unwrap();
        file
    }

    fn secret(content: &[u8]) -> Result<ClusterSecret, SecretError> {
        ClusterSecret::read(in_file(content).path())
    }

    #[test]
    fn trailing_newlines_are_not_part_of_the_secret() {
        let plain = secret(&[b'a'; 32]).unwrap();
        let edited = secret(format!("{}\r\n\n", "a".repeat(32)).as_bytes()).unwrap();
        assert_eq!(plain.prove("x", &[]), edited.prove("x", &[]));
        assert_eq!(format!("{plain:?}"), "ClusterSecret(…)");
    }

    #[test]
    fn a_byte_order_mark_or_blanks_stay_part_of_the_secret_and_the_hint_names_them() {
        let text = "a".repeat(32);
        let sealed = secret(text.as_bytes()).unwrap().seal("a key", b"");
        for edited in [format!("\u{feff}{text}\n"), format!("{text} \n"), format!("\t{text}")] {
            let error = secret(edited.as_bytes()).unwrap().open("a key", &sealed).unwrap_err().to_string();
            assert!(error.contains("a byte order mark or blanks"), "{error}");
        }
    }

    #[test]
    fn a_short_oversized_or_missing_secret_is_refused_with_its_path() {
        for content in [vec![], vec![b'a'; 31], [vec![b'a'; 31], vec![b'\n'; 9]].concat(), vec![b'a'; MAX_SECRET + 1]] {
            let error = secret(&content).unwrap_err().to_string();
            assert!(error.contains("/secret") && error.contains("openssl rand"), "{error}");
        }
        let error = ClusterSecret::read(Path::new("/nowhere/secret")).unwrap_err().to_string();
        assert!(error.contains("/nowhere/secret") && error.contains("cluster.secret_file"), "{error}");
    }

    #[test]
    fn a_proof_is_bound_to_its_label_parts_and_secret() {
        let one = secret(&[1; 32]).unwrap();
        let other = secret(&[2; 32]).unwrap();
        let proof = one.prove("server", &[b"ab", b"c"]);
        assert!(one.verify("server", &[b"ab", b"c"], &proof));
        assert!(!one.verify("server", &[b"a", b"bc"], &proof));
        assert!(!one.verify("joiner", &[b"ab", b"c"], &proof));
        assert!(!one.verify("server", &[b"ab", b"c"], &proof[..31]));
        assert!(!one.verify("server", &[b"ab", b"c"], b""));
        assert!(!other.verify("server", &[b"ab", b"c"], &proof));
    }

    #[test]
    fn sealed_data_opens_only_unmodified_and_with_the_same_secret() {
        let one = secret(&[1; 32]).unwrap();
        let other = secret(&[2; 32]).unwrap();
        let sealed = one.seal("a key", b"plain");
        assert_eq!(one.open("a key", &sealed).unwrap(), b"plain");
        assert_ne!(sealed, one.seal("a key", b"plain"), "each encryption uses a new nonce");
        assert!(matches!(other.open("a key", &sealed), Err(SecretError::Other { .. })));
        assert!(matches!(one.open("another", &sealed), Err(SecretError::Damaged { .. })));
        for length in 0..sealed.len() {
            assert!(one.open("a key", &sealed[..length]).is_err());
        }
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(one.open("a key", &changed).is_err(), "byte {at}");
        }
    }
}
