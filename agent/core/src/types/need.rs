//! Host resources that a VM requires and that not every host has.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, excerpt, text_newtype};

/// Maximum lengths of an interface name and of a path, in bytes.
const MAX_LINK: usize = 15;
const MAX_PATH: usize = 1024;

/// A host resource that a VM requires: `bridge:br-dmz`, `link:eno1`, or `file:/run/secrets/db-password`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Need {
    /// A bridge of this name.
    Bridge(String),
    /// A file that the VMs' system user can read.
    File(String),
    /// A network interface of this name, for a macvtap.
    Link(String),
}

impl FromStr for Need {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let is_link = |name: &&str| {
            let known = |b: u8| b.is_ascii_graphic() && !b"/:".contains(&b);
            (1..=MAX_LINK).contains(&name.len()) && name.bytes().all(known) && *name != "." && *name != ".."
        };
        let is_path = |path: &&str| {
            path.starts_with('/') && path.len() <= MAX_PATH && !path.contains(|c: char| c.is_control() || c == ' ')
        };
        let bridge = text.strip_prefix("bridge:").filter(is_link).map(|name| Self::Bridge(name.to_owned()));
        let file = || text.strip_prefix("file:").filter(is_path).map(|path| Self::File(path.to_owned()));
        let link = || text.strip_prefix("link:").filter(is_link).map(|name| Self::Link(name.to_owned()));
        bridge.or_else(file).or_else(link).ok_or_else(|| InvalidValue::Need { text: excerpt(text) })
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge(name) => write!(f, "bridge:{name}"),
            Self::File(path) => write!(f, "file:{path}"),
            Self::Link(name) => write!(f, "link:{name}"),
        }
    }
}

text_newtype!(Need);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_need_is_a_bridge_a_file_or_a_link() {
        for text in ["bridge:br-dmz", "bridge:br0.20", "link:eno1", "file:/run/secrets/db-password"] {
            assert_eq!(text.parse::<Need>().unwrap().to_string(), text);
        }
        for text in ["", "br-dmz", "bridge:", "bridge:..", "bridge:a/b", "bridge:a-name-of-16-char", "file:secrets/db"]
        {
            let error = text.parse::<Need>().unwrap_err().to_string();
            assert!(error.contains("bridge:NAME"), "{text}: {error}");
        }
        assert!("file:/a\nb".parse::<Need>().is_err());
    }
}
