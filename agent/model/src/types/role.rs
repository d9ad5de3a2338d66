//! Node roles: server and worker.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, excerpt};

/// The role that a host's configuration requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// A server if the cluster needs one, else a worker.
    #[default]
    Auto,
    /// A server, preferred over `Auto` hosts. It replicates the log even while it is not a voter.
    Server,
    /// Never a server.
    Worker,
}

impl FromStr for NodeRole {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text {
            "auto" => Ok(Self::Auto),
            "server" => Ok(Self::Server),
            "worker" => Ok(Self::Worker),
            _ => Err(InvalidValue::Role { text: excerpt(text) }),
        }
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Server => "server",
            Self::Worker => "worker",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_round_trips() {
        for role in [NodeRole::Auto, NodeRole::Server, NodeRole::Worker] {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        assert!("leader".parse::<NodeRole>().unwrap_err().to_string().contains("auto, server or worker"));
    }
}
