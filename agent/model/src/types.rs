//! Newtypes that validate on construction, so that other modules need not validate again.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

mod address;
mod availability;
mod check_timing;
mod epoch;
mod exit;
mod firewall;
mod hash;
mod health_check;
mod intervals;
mod lease;
mod need;
mod network;
mod priority;
mod public_key;
mod range;
mod resources;
mod role;
mod rotation;
mod secret;
mod task;
mod token;
mod trust_anchor;
mod usb;
mod user;

pub use address::{Address, ServerEntry};
pub use availability::Availability;
pub use check_timing::{CheckTiming, CheckTimings};
pub use epoch::ClusterEpoch;
pub use exit::{Exit, ExitCause, RestartPolicy};
pub use firewall::{Ports, Prefix, RulePeer};
pub use hash::Hash;
pub use health_check::{CheckMethod, HealthCheck};
pub use intervals::{AddressSet, Interval, IntervalSet};
pub use lease::{BootTime, Failover, InvalidLease, LeaseTerms, NodeEpoch, Nonce};
pub use need::Need;
pub use network::{HostSlot, NetworkName, Subnet, TunnelKey};
pub use priority::{InvalidPriority, Priority};
pub use public_key::PublicKey;
pub use range::AddressRange;
pub use resources::{Hypervisor, Labels, Resources};
pub use role::NodeRole;
pub use rotation::RotationStep;
pub use secret::{SecretId, SecretIds};
pub use task::{TaskId, TaskName};
pub use token::TokenId;
pub use trust_anchor::TrustAnchor;
pub use usb::UsbSelector;
pub use user::{UserName, UserRole};

/// Maximum length of a VM name. With `-` and a replica number of up to five digits, it is still a DNS label.
pub const MAX_VM_NAME: usize = 57;
/// Maximum length of a DNS label (RFC 1035, 2.3.4), and therefore of a node name.
pub const MAX_LABEL: usize = 63;

/// Why a string cannot be parsed as the expected value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    #[error(
        "{kind} {text:?} is not a DNS label: expected 1 to {max} characters from a-z, 0-9 and '-', with no '-' at the \
         start or end"
    )]
    Label { kind: &'static str, text: String, max: usize },
    #[error("{text:?} is not an instance name: expected VM-REPLICA, such as web-0")]
    Instance { text: String },
    #[error("{text:?} is not a task ID: expected a number or task-NUMBER, such as 7 or task-7")]
    Task { text: String },
    #[error("{text:?} is not a valid task name: it looks like a task ID")]
    TaskName { text: String },
    #[error("{text:?} is not a store path: expected /nix/store/HASH-NAME, with nothing after the name")]
    StorePath { text: String },
    #[error("{text:?} is a derivation: expected its output path")]
    Derivation { text: String },
    #[error("{text:?} is not a hash: expected 64 hexadecimal digits")]
    Hash { text: String },
    #[error(
        "{text:?} is not an Ed25519 public key: expected the line that `openssl pkey -pubout` prints between BEGIN \
         and END, such as MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE="
    )]
    PublicKey { text: String },
    #[error("{text:?} is not a token ID: expected 16 hexadecimal digits, as shown by `blixard token ls`")]
    Token { text: String },
    #[error(
        "{text:?} is not a cluster authority: expected the output of `blixard cluster authority` on a cluster member"
    )]
    TrustAnchor { text: String },
    #[error("{text:?} is not a cluster ID: expected 32 hexadecimal digits")]
    Cluster { text: String },
    #[error("{text:?} is not a cluster epoch: expected a value such as 2-1f3a9c04")]
    Epoch { text: String },
    #[error("{text:?} is not an address: expected HOST:PORT, such as 192.168.1.1:7420 or [fd00::1]:7420")]
    Address { text: String },
    #[error(
        "{text:?} is not a health check: expected tcp://ADDRESS:PORT, http://ADDRESS:PORT/PATH or exec:COMMAND, where \
         ADDRESS is the guest's IP address or empty, such as http://192.168.1.21/health or tcp://:22"
    )]
    Check { text: String },
    #[error(
        "{text:?} is not a host requirement: expected bridge:NAME, link:NAME, file:/PATH, directory:/PATH, \
         mount:/PATH, network:NAME, usb:VENDOR:PRODUCT[:SERIAL,…] or fence:reset"
    )]
    Need { text: String },
    #[error("{text:?} is not a range of addresses in one network: expected a value such as 10.0.0.100-10.0.0.199/24")]
    Range { text: String },
    #[error(
        "{text:?} is not a subnet for a private network: expected a /16 to /24 within 10.0.0.0/8, 172.16.0.0/12 or \
         192.168.0.0/16, such as 10.80.0.0/24"
    )]
    Subnet { text: String },
    #[error("{text:?} is not an IP address such as 192.0.2.7, or a prefix without host bits such as 192.0.2.0/24")]
    Prefix { text: String },
    #[error("{text:?} is not a VM name, an IP address, a prefix, @any, @internet or @hosts")]
    RulePeer { text: String },
    #[error("{text:?} is not a port from 1 to 65535, or a range such as 8000-8099")]
    Ports { text: String },
    #[error("{text:?} is not tcp/PORT, udp/PORT or icmp")]
    Traffic { text: String },
    #[error("{text:?} is not a WireGuard public key")]
    TunnelKey { text: String },
    #[error("{text:?} is not a host role: expected auto, server or worker")]
    Role { text: String },
    #[error("{text:?} is not a user role: expected viewer, operator or admin")]
    UserRole { text: String },
    #[error("{text:?} is not a server: expected NAME@HOST:PORT, such as alpha@192.168.1.1:7420")]
    Server { text: String },
}

/// Truncates untrusted text to 100 characters for an error message.
pub fn excerpt(text: &str) -> String {
    match text.char_indices().nth(100) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn label(kind: &'static str, text: &str, max: usize) -> Result<String, InvalidValue> {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let valid =
        (1..=max).contains(&text.len()) && text.bytes().all(inner) && !text.starts_with('-') && !text.ends_with('-');
    if valid { Ok(text.to_owned()) } else { Err(InvalidValue::Label { kind, text: excerpt(text), max }) }
}

/// Implements string conversions for a type that is text everywhere: on the wire, in JSON and on a terminal.
macro_rules! text_newtype {
    ($type:ident) => {
        impl TryFrom<String> for $type {
            type Error = InvalidValue;
            fn try_from(text: String) -> Result<Self, InvalidValue> {
                text.parse()
            }
        }
        impl From<$type> for String {
            fn from(value: $type) -> String {
                value.to_string()
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }
    };
}

use text_newtype;

/// Defines a `u64` newtype for a counter whose values are never reused.
macro_rules! number_newtype {
    ($(#[$doc:meta])* $type:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $type(pub u64);
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($type), self.0)
            }
        }
    };
}

number_newtype!(
    /// Identifies a node for its lifetime. A reinstalled host is a new node.
    NodeId
);
number_newtype!(
    /// Identifies a server in Raft messages. Unlike the node ID, it is new at each promotion to server.
    RaftId
);
number_newtype!(
    /// Counts the placements of an instance. A message with an older generation is rejected.
    Generation
);
number_newtype!(
    /// Identifies a standby's copy, a migration, or an assignment of a floating address. It derives from the log entry that
    /// began it, and has no order.
    Attempt
);
number_newtype!(
    /// The feature level, which determines how `apply` handles each command and which rows it writes. All servers
    /// operate at the level stored in the state. An agent supports every level up to [`Level::NEWEST`].
    Level
);

impl Level {
    /// The level of the oldest stored data.
    pub const OLDEST: Self = Self(1);
    /// The newest level of the previous release. An agent runs VMs only from this level on, so only the code for stored
    /// data knows earlier ones.
    pub const PREVIOUS_RELEASE: Self = Self(11);
    /// The newest level that this agent supports.
    pub const NEWEST: Self = Self(if cfg!(feature = "next-level") { 13 } else { 12 });
}
number_newtype!(
    /// A Raft term. Each term has at most one leader.
    Term
);
number_newtype!(
    /// Milliseconds since the Unix epoch, as stamped into a command by the leader.
    Timestamp
);

/// A host's name: a DNS label.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

impl FromStr for NodeName {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        label("host name", text, MAX_LABEL).map(Self)
    }
}
impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
text_newtype!(NodeName);

/// A declared VM's name: a DNS label short enough to append a replica number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct VmName(Arc<str>);

impl FromStr for VmName {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        label("VM name", text, MAX_VM_NAME).map(|name| Self(name.into()))
    }
}
impl fmt::Display for VmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl VmName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
text_newtype!(VmName);

/// One replica of a VM, written `web-0`. Names the systemd unit instance, the directories and the GC root.
///
/// The text is unambiguous because only what follows the last `-` is the replica.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InstanceId {
    pub vm: VmName,
    pub replica: u16,
}

impl FromStr for InstanceId {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parsed = text.rsplit_once('-').and_then(|(vm, replica)| {
            let is_canonical = replica == "0" || !replica.starts_with(['0', '+']);
            if !is_canonical {
                return None;
            }
            Some(Self { vm: vm.parse().ok()?, replica: replica.parse().ok()? })
        });
        parsed.ok_or_else(|| InvalidValue::Instance { text: excerpt(text) })
    }
}
impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}-{}", self.vm, self.replica))
    }
}
text_newtype!(InstanceId);

/// The absolute path of an output in `/nix/store`. The host's `nix` module checks that it exists and is valid. Parsed
/// with `nix-derivation`, because the crate published as `nix-compat` is an empty placeholder.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StorePath(Arc<str>);

impl FromStr for StorePath {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let path = nix_derivation::store_path::StorePath::from_absolute_path(text.as_bytes())
            .map_err(|_| InvalidValue::StorePath { text: excerpt(text) })?;
        if path.is_derivation() {
            return Err(InvalidValue::Derivation { text: excerpt(text) });
        }
        Ok(Self(text.into()))
    }
}
impl fmt::Display for StorePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
impl StorePath {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
text_newtype!(StorePath);

/// Identifies a cluster for its lifetime: 128 random bits, written as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterId(u128);

impl ClusterId {
    /// Creates an ID from the random bytes generated by the node that bootstraps the cluster.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(u128::from_be_bytes(bytes))
    }
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}
impl FromStr for ClusterId {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let valid = text.len() == 32 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        let parsed = if valid { u128::from_str_radix(text, 16).ok() } else { None };
        parsed.map(Self).ok_or_else(|| InvalidValue::Cluster { text: excerpt(text) })
    }
}
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:032x}", self.0))
    }
}
text_newtype!(ClusterId);

/// Identifies a client that sends requests to the cluster. The client generates a random ID at every start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClientId(pub u128);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_not_dns_labels_are_refused() {
        for text in ["", "../x", "Web", "a_b", "-a", "a-", "é", "a.b", "a b", &"a".repeat(300)] {
            assert!(text.parse::<VmName>().is_err(), "{text:?}");
            assert!(text.parse::<NodeName>().is_err(), "{text:?}");
        }
        assert!("a".repeat(MAX_VM_NAME).parse::<VmName>().is_ok());
        assert!("a".repeat(MAX_VM_NAME + 1).parse::<VmName>().is_err());
    }

    #[test]
    fn a_long_invalid_name_is_truncated_in_the_error() {
        let error = "é".repeat(300).parse::<VmName>().unwrap_err().to_string();
        assert!(error.len() < 450 && error.contains('…'), "{error}");
    }

    #[test]
    fn an_instance_id_round_trips() {
        for text in ["web-0", "web-12", "a-0-3", "web-65535"] {
            assert_eq!(text.parse::<InstanceId>().unwrap().to_string(), text);
        }
        for text in ["web", "web-", "web-00", "web--1", "web-65536", "-0", "web-+1"] {
            assert!(text.parse::<InstanceId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn store_paths_are_outputs_directly_in_the_store() {
        let hash = "0c6kzph7l0dcbfmjap64f0czdafn3b7x";
        assert!(format!("/nix/store/{hash}-runner").parse::<StorePath>().is_ok());
        for text in [
            "/nix/store".to_owned(),
            format!("/nix/store/{hash}-runner/bin"),
            format!("/nix/store/../{hash}-runner"),
            format!("/gnu/store/{hash}-runner"),
            format!("/nix/store/{hash}"),
            format!("/nix/store/{}-runner", "e".repeat(32)),
            format!("/nix/store/{hash}-runner.drv"),
            String::new(),
        ] {
            assert!(text.parse::<StorePath>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_task_is_named_with_or_without_its_prefix() {
        assert_eq!("7".parse::<TaskId>().unwrap(), TaskId(7));
        assert_eq!("task-7".parse::<TaskId>().unwrap(), TaskId(7));
        for text in ["", "task-", "+7", "task-task-7", "99999999999999999999"] {
            assert!(text.parse::<TaskId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_cluster_id_round_trips() {
        let id = ClusterId::from_bytes([7; 16]);
        assert_eq!(id.to_string().parse::<ClusterId>().unwrap(), id);
        for text in ["", "07", &"g".repeat(32), &"A".repeat(32), &"0".repeat(33)] {
            assert!(text.parse::<ClusterId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_server_is_a_name_at_an_address_with_a_port() {
        for text in ["alpha@192.168.1.1:7420", "a@host.example:1", "a@[fd00::1]:7420"] {
            assert_eq!(text.parse::<ServerEntry>().unwrap().to_string(), text);
        }
        for text in
            ["alpha", "@h:1", "a@h", "a@h:0", "a@h:65536", "a@h:+1", "a@:1", "a@fd00::1:7420", "A@h:1", "a@h/x:1"]
        {
            assert!(text.parse::<ServerEntry>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn resource_overflow_is_detected() {
        let most = Resources { cpus: 1, memory_mib: u64::MAX, disk_mib: 0 };
        assert_eq!(most.checked_add(Resources { memory_mib: 1, ..Resources::default() }), None);
    }
}
