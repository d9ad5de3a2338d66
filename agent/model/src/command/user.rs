//! User records. The cluster stores only hashes of credentials.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{Hash, Timestamp, UserRole, VmName};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct User {
    pub role: UserRole,
    /// SHA-256 of the certificate (DER) that the user's CLI presents.
    pub certificate: Hash,
    /// SHA-256 of the web UI password. The password is randomly generated, so a slow hash is unnecessary.
    pub password: Hash,
    pub expires: Timestamp,
    /// The VMs to which the user is limited. Empty for no limit.
    #[serde(default, with = "format::since_8")]
    pub vms: BTreeSet<VmName>,
    /// Who added the user, as in the audit event. `apply` sets it, from feature level 12 on.
    #[serde(default, with = "format::since_12")]
    pub creator: String,
}
