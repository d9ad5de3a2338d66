//! A user, as the cluster knows one: by hashes alone.

use serde::{Deserialize, Serialize};

use crate::types::{Hash, Timestamp, UserRole};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    pub role: UserRole,
    /// SHA-256 of the certificate (DER) that the user's command line shows.
    pub certificate: Hash,
    /// SHA-256 of the password for the page. The password is drawn, so no slower hash is needed.
    pub password: Hash,
    pub expires: Timestamp,
}
