//! The limits on all input. docs/reference/limits.md lists them, and a test compares the two.
//!
//! Limits are checked before a command enters the log, and never in `apply` or when stored data is decoded. They can
//! therefore change without a feature level, and data that exceeds them still loads.

use std::fmt;

use crate::types::{self, Labels};
use crate::untrusted::abbreviate;
use crate::{command, manifest};

mod commands;
mod manifests;

pub use commands::{check_command, check_proposal};
pub use manifests::{check_manifest, check_vm};

/// Larger entries are applied in the background. Corresponds to roughly a thousand instances.
pub const BACKGROUND_APPLY_BYTES: usize = 128 << 10;

/// The maximum size of one kind of input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit {
    pub max: usize,
    /// What is counted, in the plural.
    pub unit: &'static str,
    /// The input, as docs/reference/limits.md names it.
    pub item: &'static str,
}

macro_rules! limits {
    ($($name:ident = $max:expr, $unit:literal, $item:literal;)*) => {
        $(#[doc = concat!("Limits: ", $item, ".")]
        pub const $name: Limit = Limit { max: $max, unit: $unit, item: $item };)*
        /// Every limit, in the order of docs/reference/limits.md.
        pub const ALL: &[Limit] = &[$($name),*];
    };
}

limits! {
    MANIFEST_FILE = manifest::MAX_BYTES, "bytes", "manifest file";
    MANIFEST_ENTRIES = 2_500_000, "entries", "all lists and maps of a manifest together";
    MANIFEST_STRING = 1 << 20, "bytes", "string or key in a manifest";
    VMS = manifest::MAX_VMS, "VMs", "`vms`";
    INSTANCES = manifest::MAX_VMS, "instances", "replicas of all VMs";
    ADDRESSED_INTERFACES = 10_000, "interfaces", "`addresses` of all replicas of all VMs";
    RANGE_COPIES = 500_000, "ranges", "address ranges times replicas with `addresses`";
    MANIFEST_COPIES = 64 << 20, "bytes", "copied settings of all replicas of all VMs";
    DECLARED_HOSTS = 10_000, "hosts", "`nodes`";
    NETWORKS = 256, "networks", "`networks`";
    NETWORK_NAME = 63, "bytes", "network name";
    RANGES = 2, "ranges", "address ranges of a network";
    GATEWAYS = 16, "addresses", "gateways of a network in `antiSpoofing`";
    PRIVATE_NETWORKS = 32, "networks", "`privateNetworks`";
    PRIVATE_NETWORK_NAME = types::NetworkName::MAX_CHARS, "characters", "name of a private network";
    TUNNEL_HOSTS = types::HostSlot::COUNT as usize, "hosts", "hosts with private networks";
    SERVICES = 256, "services", "`services`";
    PUBLISHED_PORTS = 1024, "ports", "`publish` of all services, where a range counts once; `hostPorts` of a network";
    FLOATING_ADDRESSES = 64, "addresses", "floating addresses";
    SERVICE_TARGETS = 10_000, "targets", "replicas times the published ports and internal addresses of their services";
    LEAVE_TIME = manifest::services::MAX_LEAVE_SECONDS as usize, "seconds", "`leaveSeconds`";
    FIREWALLS = 2000, "firewalls", "`firewalls`";
    FIREWALL_RULES = 256, "rules", "`inbound`, `outbound`";
    FIREWALL_ENTRIES = 4096, "entries", "peers, prefixes and ports of one firewall";
    ALL_FIREWALL_RULES = 2048, "rules", "rules of all firewalls";
    ALL_FIREWALL_ENTRIES = 20_000, "entries", "peers, prefixes and ports of all firewalls, where a name counts once per replica";

    VM_NAME = types::MAX_VM_NAME, "characters", "VM or task name";
    REPLICAS = 1000, "replicas", "`runners`";
    SYSTEM = 64, "bytes", "`system`";
    USES = manifest::MAX_USES, "entries", "`uses`, `needs`";
    USE = manifest::MAX_USE_BYTES, "bytes", "entry of `uses`, path in `needs`";
    INTERFACES = manifest::networks::MAX_INTERFACES, "interfaces", "`addresses`";
    HEALTH_CHECK = 4096, "bytes", "`ready`, `live`";
    RULE_ENTRIES = 64, "entries", "list in `placement`";
    RELATED_INSTANCES = 2000, "instances", "replicas of the VMs that one VM's `placement` names, or whose `placement` names it";
    VM_COPIES = 1 << 20, "bytes", "copied settings of all replicas";

    LABELS = 256, "labels", "labels of a host, `requires` of a VM or task";
    LABEL_KEY = manifest::MAX_LABEL_KEY_BYTES, "bytes", "label key";
    LABEL_VALUE = 1024, "bytes", "label value";

    CONFIG_FILE = 1 << 20, "bytes", "configuration file";
    CONFIG_ENTRIES = 1000, "entries", "list or table";
    CONFIG_STRING = 4096, "bytes", "string or path";
    HOST_NAME = types::MAX_LABEL, "characters", "host or user name";
    ADDRESS = 300, "bytes", "host address";

    NOTIFICATION_TARGETS = 16, "targets", "`notifications.targets`";
    NOTIFICATION_SECRET = 4096, "bytes", "URL file or token file of a notification target";
    NOTIFICATION_HEADERS = 4096, "bytes", "`headers` of a webhook";
    NOTIFICATION_TEMPLATE = 4096, "bytes", "`body` of a webhook";
    NOTIFICATION_WEB_URL = 200, "bytes", "`notifications.web_url`";

    SECRET_FILE = 64 << 10, "bytes", "cluster secret";
    KEY_FILE = 64 << 10, "bytes", "join token, host key, user identity, restic repository file";
    PEM_FILE = 1 << 20, "bytes", "certificate or key of the web UI or of a CA";
    GUEST_SECRETS = 700 << 10, "bytes", "secrets of one VM";
    CLOUD_INIT = 1 << 20, "bytes", "cloud-init files of one VM";
    GUEST_AGENT_RESPONSE = 1 << 20, "bytes", "response of qemu-guest-agent";
    GUEST_ADDRESSES = 16, "addresses", "addresses that `status` shows from one guest agent";
    SAVED_FILES = command::MAX_SAVED_BYTES, "bytes", "saved files of one instance, packed";
    RUNNER_FILE = 16 << 20, "bytes", "script or metadata file of a runner";
    STALE_BIND_MOUNT = 16 << 20, "bytes", "deleted file that a VM sees through a bind mount";
    STORE_PATHS_FILE = 256 << 20, "bytes", "file in `manifest.store_paths`";
    ANSWER = 1024, "bytes", "answer to a prompt";

    REQUEST = 4160 << 10, "bytes", "API request";
    MANIFEST_REQUEST = manifest::MAX_BYTES + (64 << 10), "bytes", "API request with a manifest, from an operator or admin";
    NAME = 256, "bytes", "name, filter or origin in a request";
    AUTHOR = crate::author::MAX_AUTHOR_CHARS, "characters", "recorded part of a revision, or of the person who deployed it";
    AUTHOR_VMS = crate::author::MAX_AUTHOR_VMS, "VMs", "VMs of one `deploy --vm` whose revision is recorded";
    USER_VMS = 100, "VMs", "VMs to which a user is limited";
    REBOOT_HOSTS = 10_000, "hosts", "hosts of a rolling reboot";
    TASK_ARGUMENTS = 10_000, "arguments", "arguments of a task";
    TASK_COMMAND = command::MAX_TASK_COMMAND_BYTES, "bytes", "command line of a task";
    LOG_SOURCES = 1000, "sources", "instances and tasks of a log request to one host";
    BACKUP_NAME = 64, "bytes", "backup or snapshot name";
    VOLUME_JOBS = 1000, "entries", "peers of a volume job, jobs, problems or copies in a host report";
    REBALANCE_MOVES = 100, "moves", "`blixard rebalance --max-moves`";
    STORE_PATHS = 50_000, "paths", "store paths of one copy request";

    LOG_ENTRY = command::MAX_BYTES, "bytes", "command in the Raft log";
    MANIFEST_PART = 120 << 10, "bytes", "part of a manifest";
    MANIFEST_PARTS = 8192, "parts", "parts of one manifest";
    REPORTED = 20_000, "entries", "instances, tasks or volume directories in a report";
    MESSAGE = 16 << 10, "bytes", "message, reason or directory name";
    HOST_FACTS = command::MAX_HOST_ADDRESSES, "entries", "IP addresses or port errors of a host";
    CAPABILITIES = 200_000, "entries", "needs that a host meets";
    EXAMINED_RUNNERS = 10_000, "runners", "runners whose presence on each host is tracked";
    SEALED_KEYS = 16, "keys", "keys in a secret rotation";
    AUDIT_TEXT = 16 << 10, "bytes", "user or description of an audit event";
}

/// An input that exceeds its limit. The message names the field and never quotes its value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{field}: {}", self.reason())]
pub struct Excess {
    pub field: String,
    /// The size of the input, unless reading stopped at the limit.
    pub found: Option<usize>,
    pub limit: Limit,
}

impl Excess {
    /// Returns the message without the field.
    pub fn reason(&self) -> String {
        let Limit { max, unit, .. } = self.limit;
        let found = self.found.map_or_else(|| "too large".to_owned(), |found| format!("{found} {unit}"));
        format!(
            "{found}, but the limit is {max} {unit}\nhint: reduce the input; docs/reference/limits.md lists all limits"
        )
    }
}

impl Limit {
    /// Checks the size of `field`, whose name is formatted only on failure.
    ///
    /// # Errors
    /// Fails if `found` exceeds the limit.
    pub fn check(self, field: impl fmt::Display, found: usize) -> Result<(), Excess> {
        const MAX_FIELD_BYTES: usize = 400;
        if found <= self.max {
            return Ok(());
        }
        Err(Excess { field: abbreviate(&field.to_string(), MAX_FIELD_BYTES), found: Some(found), limit: self })
    }
}

/// Checks the labels of a host, or those that a VM or task requires.
///
/// # Errors
/// Returns the first excess.
pub fn check_labels(field: impl fmt::Display, labels: &Labels) -> Result<(), Excess> {
    LABELS.check(&field, labels.len())?;
    labels.iter().try_for_each(|(key, value)| {
        LABEL_KEY.check(format_args!("a key of {field}"), key.len())?;
        LABEL_VALUE.check(format_args!("{field}.{key}"), value.len())
    })
}
