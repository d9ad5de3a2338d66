//! User records. The cluster stores only hashes of credentials.

use serde::{Deserialize, Serialize};

use crate::types::{Hash, Timestamp, UserRole};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    pub role: UserRole,
    /// SHA-256 of the certificate (DER) that the user's CLI presents.
    pub certificate: Hash,
    /// SHA-256 of the web UI password. The password is randomly generated, so a slow hash is unnecessary.
    pub password: Hash,
    pub expires: Timestamp,
}
