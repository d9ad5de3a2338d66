//! The unit of a VM or a task: how it is to run, and what systemd reports of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{
    AddressRange, Check, Exit, ExitCause, Failover, Generation, InstanceId, NodeEpoch, RestartPolicy, StorePath, TaskId,
};

/// A start that takes longer is reported as slow.
pub const SLOW_START: Duration = Duration::from_secs(5 * 60);
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(150);
/// The longest stop timeout that a VM may declare: drains and host shutdowns wait for it.
pub const MAX_STOP_TIMEOUT_SECONDS: u16 = 3600;

/// The unit of a VM as it is to run: its file under the run directory, which the gate reads, and its limits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VmUnit {
    pub instance: InstanceId,
    pub generation: Generation,
    pub runner: StorePath,
    pub restart: RestartPolicy,
    /// Whether its node's fence stops it when the node isn't heard any more.
    pub failover: Failover,
    /// Whether the runner itself says READY=1.
    pub notifies: bool,
    /// The unit's `CPUQuota`, in CPUs.
    pub cpus: u32,
    /// The unit's `MemoryMax`: the memory that it was placed by, and a little more.
    pub memory_max_mib: u64,
    /// The question that its guest answers once it is ready.
    #[serde(default, with = "format::grown_since_3")]
    pub ready: Option<Check>,
    /// The question that its guest answers for as long as it lives.
    #[serde(default, with = "format::since_4")]
    pub live: Option<Check>,
    /// Nothing in a cluster that gives no addresses. Every server has all units in memory, so it is in a box.
    #[serde(default, with = "format::since_5")]
    pub addresses: Option<Box<UnitAddresses>>,
    /// See [`Self::start_timeout`].
    #[serde(default, with = "format::since_7")]
    pub start_timeout_seconds: Option<NonZeroU16>,
    /// See [`Self::stop_timeout`].
    #[serde(default, with = "format::since_7")]
    pub stop_timeout_seconds: Option<NonZeroU16>,
}

/// The addresses of a VM, where the cluster gives some.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnitAddresses {
    /// Those of each interface that gets some, as `10.0.0.100/24 fd00::100/64`.
    pub own: Vec<String>,
    /// Those of all VMs: it can take none of them but its own.
    pub guarded: Vec<AddressRange>,
}

impl VmUnit {
    /// The first unit of this instance: manual, with one processor and little memory, and the defaults for all else.
    pub fn new(instance: InstanceId, runner: StorePath) -> Self {
        Self {
            instance,
            generation: Generation(1),
            runner,
            restart: RestartPolicy::Always,
            failover: Failover::Manual,
            notifies: false,
            cpus: 1,
            memory_max_mib: 224,
            ready: None,
            live: None,
            addresses: None,
            start_timeout_seconds: None,
            stop_timeout_seconds: None,
        }
    }

    /// Returns how long the guest may take to become ready before it is killed.
    ///
    /// The default applies only while a boot notification is awaited. A readiness check also fails for reasons outside
    /// the guest, so a guest is killed for its check alone only if its VM declares a timeout.
    pub fn start_timeout(&self, awaits_notification: bool) -> Option<Duration> {
        self.start_timeout_seconds.map(seconds).or(awaits_notification.then_some(DEFAULT_START_TIMEOUT))
    }

    /// Returns how long the guest may take to shut down before it is killed.
    pub fn stop_timeout(&self) -> Duration {
        self.stop_timeout_seconds.map_or(DEFAULT_STOP_TIMEOUT, seconds)
    }

    /// The addresses that the cluster has given to it.
    pub fn ips(&self) -> Vec<IpAddr> {
        self.addresses.iter().flat_map(|addresses| &addresses.own).flat_map(|own| ips_in(own)).collect()
    }
}

fn seconds(seconds: NonZeroU16) -> Duration {
    Duration::from_secs(seconds.get().into())
}

/// The addresses of one interface, of a text like `10.0.0.100/24 fd00::100/64`.
pub fn ips_in(own: &str) -> impl Iterator<Item = IpAddr> {
    own.split(' ').filter_map(|address| address.split_once('/')?.0.parse().ok())
}

/// The unit of a task as it is to run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskUnit {
    pub task: TaskId,
    pub command: Vec<String>,
    pub cpus: u32,
    pub memory_max_mib: u64,
}

/// The ways to the guest of a VM from its host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GuestWays {
    /// Its addresses, each with port 0; the likeliest first.
    pub addresses: Vec<SocketAddr>,
    /// The file with the private key that its SSH server takes, if it has one for that.
    pub login: PathBuf,
    /// The file that records the liveness check which it has passed since it was started.
    pub alive: PathBuf,
}

/// The phase of a unit, as systemd reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UnitPhase {
    /// Activating, or waiting to be started again.
    Starting,
    Running,
    /// Deactivating: it may still run.
    Stopping,
    /// Nothing of it runs.
    Inactive,
}

/// The resources that a unit uses, as systemd and the kernel measure them; nothing for those that they don't.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub memory_bytes: Option<u64>,
    /// Since its last start.
    pub processor_ns: Option<u64>,
    /// Taken by its volumes on the disk of its host.
    pub disk_bytes: Option<u64>,
    /// By its guest, since its last start.
    pub received_bytes: Option<u64>,
    pub sent_bytes: Option<u64>,
    /// From and to the disks of its host, since its last start.
    pub read_bytes: Option<u64>,
    pub written_bytes: Option<u64>,
}

/// The resources of a host, and their use. Times and traffic are counted from some moment on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostUsage {
    /// Its clock, since it has booted.
    pub at_ns: u64,
    pub cpus: u32,
    pub busy_ns: u64,
    pub memory_bytes: u64,
    pub free_memory_bytes: u64,
    pub disk_bytes: u64,
    pub free_disk_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The end of a unit's last run, and the generation of that run (a task has only one: 0).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredExit", into = "StoredExit")]
pub struct ExitRecord {
    pub generation: Generation,
    pub exit: Exit,
}

/// An [`ExitRecord`] in the run directory. The cause is a separate field, which the gate of an older release ignores.
#[derive(Serialize, Deserialize)]
struct StoredExit {
    generation: Generation,
    exit: Exit,
    #[serde(default)]
    cause: Option<ExitCause>,
}

impl From<ExitRecord> for StoredExit {
    fn from(ExitRecord { generation, exit }: ExitRecord) -> Self {
        Self { generation, exit: exit.without_cause(), cause: exit.cause() }
    }
}

impl From<StoredExit> for ExitRecord {
    fn from(StoredExit { generation, exit, cause }: StoredExit) -> Self {
        Self { generation, exit: cause.map_or(exit, Exit::Cause) }
    }
}

/// The unit of a VM on this node, as it was observed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedVm {
    pub phase: UnitPhase,
    /// The file that the gate reads, if there is one.
    pub installed: Option<VmUnit>,
    /// How often it was started again since it was first started. Starts that the gate refused do not count.
    pub restarts: u32,
    pub last_exit: Option<ExitRecord>,
}

/// The unit of a task on this node, as it was observed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedTask {
    pub phase: UnitPhase,
    pub installed: Option<TaskUnit>,
    pub last_exit: Option<ExitRecord>,
}

/// Every instance and task of which this node has a loaded unit, or a file under the run directory, or a GC root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// The epoch with which this host's fence is armed, if it is.
    pub armed: Option<NodeEpoch>,
    pub vms: BTreeMap<InstanceId, ObservedVm>,
    /// A few words for each instance that is off the network though it runs.
    pub faults: BTreeMap<InstanceId, String>,
    pub tasks: BTreeMap<TaskId, ObservedTask>,
    /// The instances that run, and whose guests don't answer.
    pub unready: BTreeMap<InstanceId, Unready>,
    /// The instances that end again and again.
    pub failing: BTreeMap<InstanceId, Failing>,
    /// The instances that a person has paused.
    pub paused: BTreeSet<InstanceId>,
    /// The instances whose guests didn't live any more, each with how that showed, until they run again.
    pub killed: BTreeMap<InstanceId, String>,
    /// The instances whose hypervisors run and have not sent their boot notification.
    pub booting: BTreeSet<InstanceId>,
    /// Those among the running ones that systemd counts as started only because the wait for the notification is over.
    pub unnotified: BTreeSet<InstanceId>,
    /// The instances that have been starting for [`SLOW_START`] or longer.
    pub slow: BTreeSet<InstanceId>,
    /// The last exits of the instances that the agent stopped recently. Their records are deleted with their units.
    pub stopped: BTreeMap<InstanceId, ExitRecord>,
}

/// An instance whose runs end one after the other, each soon after its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Failing {
    pub ends: u32,
    /// The seconds until it may start again, if it doesn't run.
    pub waits_seconds: u64,
}

/// A guest that doesn't answer as its declaration says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unready {
    pub why: String,
    /// It has finished starting: it has been ready, or has turned out to be broken.
    pub was_ready: bool,
}
