//! IDs of cluster secrets, for use where the secret itself must not appear.

use serde::{Deserialize, Serialize};

/// Identifies a secret. The ID is a one-way derivation of the secret, is used for nothing else, and is never displayed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretId(pub [u8; 8]);

impl SecretId {
    /// Returns the ID of the secret that unseals `sealed`. The ID is the prefix of the sealed bytes.
    pub fn of_sealed(sealed: &[u8]) -> Option<Self> {
        sealed.first_chunk().copied().map(Self)
    }
}

/// The cluster secrets that a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecretIds {
    pub current: SecretId,
    /// The secret that will replace the current one.
    pub next: Option<SecretId>,
}

impl SecretIds {
    pub fn contains(&self, id: SecretId) -> bool {
        self.current == id || self.next == Some(id)
    }
}
