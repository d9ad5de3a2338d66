//! Host resources that a VM requires and that not every host has.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, NetworkName, UsbSelector, excerpt, text_newtype};

/// Maximum lengths of an interface name and of a path, in bytes.
const MAX_LINK: usize = 15;
const MAX_PATH: usize = 1024;

/// A host resource that a VM requires: `bridge:br-dmz`, `link:eno1`, `file:/run/secrets/db-password`,
/// `directory:/srv/www`, `mount:/mnt/vms`, `network:backend`, `usb:10c4:ea60` or `fence:reset`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Need {
    /// A bridge of this name.
    Bridge(String),
    /// A file that the VMs' system user can read.
    File(String),
    /// A network interface of this name, for a macvtap.
    Link(String),
    /// Shared storage that is mounted at this path and responds.
    Mount(String),
    /// A fence that resets the host if writes to shared storage outlast its lease.
    Reset,
    /// A directory that the VMs' system user can list and enter, for a read-only share.
    Directory(String),
    /// A private network that the host has set up.
    Network(NetworkName),
    /// A USB device that is plugged in, and that the VMs' system user can open.
    Usb(UsbSelector),
}

impl Need {
    pub const fn is_network(&self) -> bool {
        matches!(self, Self::Network(_))
    }

    /// Returns the name of a bridge, or of the link of a macvtap.
    pub fn lan(&self) -> Option<&str> {
        if let Self::Bridge(name) | Self::Link(name) = self { Some(name) } else { None }
    }

    /// Returns the mount point of the first shared storage among `needs`.
    pub fn mount_point(needs: &[Self]) -> Option<&str> {
        needs.iter().find_map(|need| if let Self::Mount(path) = need { Some(path.as_str()) } else { None })
    }

    /// Returns whether a VM with these needs uses shared storage on which a fenced host may still write.
    pub fn has_unfenced_storage(needs: &[Self]) -> bool {
        Self::mount_point(needs).is_some() && !needs.contains(&Self::Reset)
    }
}

impl FromStr for Need {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text.split_once(':') {
            Some(("bridge", name)) if is_interface_name(name) => Ok(Self::Bridge(name.to_owned())),
            Some(("link", name)) if is_interface_name(name) => Ok(Self::Link(name.to_owned())),
            Some(("file", path)) if is_path_without_spaces(path) => Ok(Self::File(path.to_owned())),
            Some(("mount", path)) if is_path_without_spaces(path) => Ok(Self::Mount(path.to_owned())),
            Some(("directory", path)) if is_absolute_path(path) => Ok(Self::Directory(path.to_owned())),
            Some(("network", name)) => name.parse().map(Self::Network),
            Some(("usb", device)) => {
                UsbSelector::parse(device).map(Self::Usb).ok_or_else(|| InvalidValue::Need { text: excerpt(text) })
            }
            Some(("fence", "reset")) => Ok(Self::Reset),
            _ => Err(InvalidValue::Need { text: excerpt(text) }),
        }
    }
}

fn is_interface_name(name: &str) -> bool {
    let has_valid_characters = name.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:".contains(&byte));
    (1..=MAX_LINK).contains(&name.len()) && has_valid_characters && name != "." && name != ".."
}

/// Returns whether `path` is absolute, not too long, and free of control characters.
fn is_absolute_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= MAX_PATH && !path.contains(char::is_control)
}

fn is_path_without_spaces(path: &str) -> bool {
    is_absolute_path(path) && !path.contains(' ')
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge(name) => write!(f, "bridge:{name}"),
            Self::File(path) => write!(f, "file:{path}"),
            Self::Link(name) => write!(f, "link:{name}"),
            Self::Mount(path) => write!(f, "mount:{path}"),
            Self::Directory(path) => write!(f, "directory:{path}"),
            Self::Network(name) => write!(f, "network:{name}"),
            Self::Usb(device) => write!(f, "usb:{device}"),
            Self::Reset => f.write_str("fence:reset"),
        }
    }
}

text_newtype!(Need);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_need_is_parsed() {
        for text in [
            "bridge:br-dmz",
            "bridge:br0.20",
            "link:eno1",
            "file:/run/secrets/db",
            "mount:/mnt",
            "fence:reset",
            "network:backend",
            "usb:10c4:ea60",
            "usb:303a:1001:F4:12:FA,b 2",
            "directory:/srv/my films",
        ] {
            assert_eq!(text.parse::<Need>().unwrap().to_string(), text);
        }
        for text in ["", "br-dmz", "bridge:", "bridge:..", "bridge:a/b", "bridge:a-name-of-16-char", "file:secrets/db"]
        {
            let error = text.parse::<Need>().unwrap_err().to_string();
            assert!(error.contains("bridge:NAME"), "{text}: {error}");
        }
        assert!(
            [
                "file:/a\nb",
                "mount:mnt",
                "fence:off",
                "usb:10c4",
                "usb:10C4:ea60",
                "usb:10c4:ea60:",
                "usb:10c4:ea60:\x1b",
                "directory:srv",
                "directory:/a\nb"
            ]
            .iter()
            .all(|text| text.parse::<Need>().is_err())
        );
    }
}
