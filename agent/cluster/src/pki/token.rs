//! The text form of single-use join tokens: `blx1.` followed by the trust anchor and credential in base64url.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use blixard_model::limits;
use blixard_model::types::{ClusterId, Hash, Timestamp, TokenId, TrustAnchor};
use blixard_sys::input;
use data_encoding::BASE64URL_NOPAD;

use super::random;

const PREFIX: &str = "blx1.";
/// Body length: cluster id, CA key hash, token id, secret, expiry. A truncated SHA-256 follows to detect typos.
const BODY: usize = 16 + 32 + 8 + SECRET + 8;
const CHECK: usize = 4;
const SECRET: usize = 32;

/// An error while reading a token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cannot read the join token {}\nhint: check cluster.token_file and the file's permissions", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(
        "{} does not contain a valid join token\nhint: copy the entire output of `blixard token create` ({PREFIX}…)",
        path.display()
    )]
    Malformed { path: PathBuf },
}

/// The secret part of a token. Only ever printed as part of the token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenSecret([u8; SECRET]);

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(…)")
    }
}

impl TokenSecret {
    /// Generates a random secret.
    pub fn generate() -> Self {
        Self(random())
    }

    /// Returns the hash that the cluster stores in place of the secret.
    pub fn hash(&self) -> Hash {
        Hash::of(&self.0)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A join token, including its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub anchor: TrustAnchor,
    pub id: TokenId,
    pub secret: TokenSecret,
    pub expires: Timestamp,
}

impl JoinToken {
    /// Reads a token from `path`.
    ///
    /// # Errors
    /// `Read` or `Malformed`, each naming the file.
    pub fn read(path: &Path) -> Result<Self, TokenError> {
        let file = input::read_decoded(path, limits::KEY_FILE);
        let file = file.map_err(|source| TokenError::Read { path: path.to_owned(), source })?;
        let token = String::from_utf8_lossy(&file).trim().parse();
        token.map_err(|MalformedToken| TokenError::Malformed { path: path.to_owned() })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [
            &self.anchor.cluster.to_bytes()[..],
            &self.anchor.authority.to_bytes(),
            &self.id.0.to_be_bytes(),
            &self.secret.0,
            &self.expires.0.to_be_bytes(),
        ]
        .concat();
        bytes.extend_from_slice(&check(&bytes));
        write!(f, "{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes))
    }
}

/// The text is not a valid token.
#[derive(Debug, PartialEq, Eq)]
pub struct MalformedToken;

impl FromStr for JoinToken {
    type Err = MalformedToken;
    fn from_str(text: &str) -> Result<Self, MalformedToken> {
        let encoded = text.strip_prefix(PREFIX).ok_or(MalformedToken)?;
        let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_| MalformedToken)?;
        let (body, end) = bytes.split_at_checked(BODY).ok_or(MalformedToken)?;
        if end != check(body) {
            return Err(MalformedToken);
        }
        let mut rest = body;
        Ok(Self {
            anchor: TrustAnchor {
                cluster: ClusterId::from_bytes(take(&mut rest)),
                authority: Hash::from_bytes(take(&mut rest)),
            },
            id: TokenId(u64::from_be_bytes(take(&mut rest))),
            secret: TokenSecret(take(&mut rest)),
            expires: Timestamp(u64::from_be_bytes(take(&mut rest))),
        })
    }
}

fn check(body: &[u8]) -> [u8; CHECK] {
    *Hash::of(body).to_bytes().first_chunk().expect("a hash is longer than the prefix")
}

fn take<const N: usize>(rest: &mut &[u8]) -> [u8; N] {
    let (taken, after) = rest.split_first_chunk().expect("the body length was checked");
    *rest = after;
    *taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            anchor: TrustAnchor { cluster: ClusterId::from_bytes([1; 16]), authority: Hash::of(b"a key") },
            id: TokenId(7),
            secret: TokenSecret::generate(),
            expires: Timestamp(1_700_000_000_000),
        }
    }

    fn read(content: &[u8]) -> Result<JoinToken, TokenError> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), content).unwrap();
        JoinToken::read(&dir.path().join("token"))
    }

    #[test]
    fn a_token_round_trips_and_debug_output_omits_its_secret() {
        let token = token();
        let text = token.to_string();
        assert!(text.starts_with("blx1.") && text.len() == 139, "{text}");
        assert_eq!(read(format!("  {text}\n").as_bytes()).unwrap(), token);
        assert!(format!("{token:?}").contains("TokenSecret(…)"));
    }

    #[test]
    fn a_token_with_one_character_changed_removed_or_added_is_invalid() {
        let text = token().to_string();
        for at in 0..text.len() {
            let other = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let mut changed = text.clone();
            changed.replace_range(at..=at, other);
            let mut shorter = text.clone();
            shorter.remove(at);
            let mut longer = text.clone();
            longer.insert(at, 'A');
            for garbled in [changed, shorter, longer] {
                assert_eq!(garbled.parse::<JoinToken>(), Err(MalformedToken), "{garbled}");
            }
        }
    }

    #[test]
    fn a_missing_or_malformed_token_file_is_reported_with_path_and_hint() {
        for content in [&b""[..], b"blx1.", b"blx2.AAAA", &[0xff; 9], &[b'a'; 10_000]] {
            let error = read(content).unwrap_err().to_string();
            assert!(error.contains("/token") && error.contains("blixard token create"), "{error}");
        }
        let error = JoinToken::read(Path::new("/nowhere/token")).unwrap_err().to_string();
        assert!(error.contains("/nowhere/token") && error.contains("cluster.token_file"), "{error}");
    }
}
