//! The systemd units of VMs and tasks: their desired definitions and their observed state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::manifest::DiskLimits;
use crate::migration::Mobility;
use crate::runner_history::{DataPlace, RunnerChoice, RunnerHistory};
use crate::types::{
    AddressRange, Attempt, CheckTimings, Exit, ExitCause, Failover, Generation, HealthCheck, InstanceId, NodeEpoch,
    RestartPolicy, StorePath, TaskId,
};

/// A start that takes longer is reported as slow.
pub const SLOW_START: Duration = Duration::from_mins(5);
const DEFAULT_START_TIMEOUT: Duration = Duration::from_mins(15);
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(150);
/// The longest stop timeout that a VM may declare: drains and host shutdowns wait for it.
pub const MAX_STOP_TIMEOUT_SECONDS: u16 = 3600;

/// The desired unit of a VM: its limits, and the file in the run directory that the launcher reads.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VmUnit {
    pub instance: InstanceId,
    pub generation: Generation,
    pub runner: StorePath,
    pub restart: RestartPolicy,
    /// Whether the fence stops the instance when its node becomes unreachable.
    pub failover: Failover,
    /// Whether the runner itself sends READY=1.
    pub notifies: bool,
    /// The unit's `CPUQuota`, in CPUs.
    pub cpus: u32,
    /// The unit's `MemoryMax`: the memory request plus some slack.
    pub memory_max_mib: u64,
    /// The guest's readiness check.
    #[serde(default, with = "format::grown_since_3")]
    pub ready: Option<HealthCheck>,
    /// The guest's liveness check.
    #[serde(default, with = "format::since_4")]
    pub live: Option<HealthCheck>,
    /// `None` if the cluster assigns no addresses. Boxed, because every server keeps all units in memory.
    #[serde(default, with = "format::since_5")]
    pub addresses: Option<Box<UnitAddresses>>,
    #[serde(default, with = "format::since_7")]
    pub checks: CheckTimings,
    /// See [`Self::start_timeout`].
    #[serde(default, with = "format::since_7")]
    pub start_timeout_seconds: Option<NonZeroU16>,
    /// See [`Self::stop_timeout`].
    #[serde(default, with = "format::since_7")]
    pub stop_timeout_seconds: Option<NonZeroU16>,
    #[serde(default, with = "format::since_8")]
    pub disk_limits: DiskLimits,
}

/// The address configuration of a VM in a cluster that assigns addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnitAddresses {
    /// The addresses of each interface that has any, such as `10.0.0.100/24 fd00::100/64`. A second IPv4 address is
    /// that of the VM's service.
    pub own: Vec<String>,
    /// The address ranges of all VMs. Within them, the guest may use only its own addresses.
    pub guarded: Vec<AddressRange>,
}

impl VmUnit {
    /// Creates a generation 1 unit with manual failover, one CPU, little memory, and defaults for all other fields.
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
            checks: CheckTimings::default(),
            start_timeout_seconds: None,
            stop_timeout_seconds: None,
            disk_limits: DiskLimits::default(),
        }
    }

    /// Returns whether both units have the same runner, resources and options, although their placements may differ.
    pub fn is_same_release(&self, other: &Self) -> bool {
        let generation = other.generation;
        let failover = other.failover;
        let addresses = other.addresses.clone();
        Self { generation, failover, addresses, disk_limits: other.disk_limits, ..self.clone() } == *other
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

    /// Returns the IP addresses that the cluster has assigned to the instance.
    pub fn ips(&self) -> Vec<IpAddr> {
        self.addresses.iter().flat_map(|addresses| &addresses.own).flat_map(|own| ips_in(own)).collect()
    }

    /// Returns the address of its service that the guest has in addition.
    pub fn service_ip(&self) -> Option<Ipv4Addr> {
        self.addresses.iter().flat_map(|addresses| &addresses.own).find_map(|own| service_ip_in(own))
    }
}

fn seconds(seconds: NonZeroU16) -> Duration {
    Duration::from_secs(seconds.get().into())
}

/// Parses an instance's own IP addresses from an entry of [`UnitAddresses::own`].
pub fn ips_in(own: &str) -> impl Iterator<Item = IpAddr> {
    let shared = service_ip_in(own).map(IpAddr::V4);
    own.split(' ').filter_map(|address| address.split_once('/')?.0.parse().ok()).filter(move |ip| Some(*ip) != shared)
}

fn service_ip_in(own: &str) -> Option<Ipv4Addr> {
    let (first, second) = own.strip_suffix("/32")?.split_once(' ')?;
    // After an IPv6 address, this is the only IPv4 address, so it belongs to the instance and not to its service.
    if first.contains(':') {
        return None;
    }
    second.parse().ok()
}

/// The desired unit of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskUnit {
    pub task: TaskId,
    pub command: Vec<String>,
    pub cpus: u32,
    pub memory_max_mib: u64,
}

/// What a host needs in order to reach a guest.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GuestAccess {
    /// The guest's candidate addresses, most likely first, each with port 0.
    pub addresses: Vec<SocketAddr>,
    /// The path of the private key that the guest's SSH server accepts, if it is set up for that.
    pub login: PathBuf,
    /// The TCP port of that server, if the runner names one.
    pub login_port: Option<u16>,
    /// The file that records which liveness check the guest has passed since it started.
    pub alive: PathBuf,
    /// The file that records the guest's current run of failed liveness checks.
    pub failing: PathBuf,
    /// The file that records the guest's readiness, which the cluster does not know during a pause.
    pub readiness: PathBuf,
    /// The file that records the guest's last known addresses.
    pub last_addresses: PathBuf,
    /// The directory with the socket of qemu-guest-agent, if the guest has that channel and no login key.
    pub guest_agent: Option<PathBuf>,
    /// The TCP ports of the host that the hypervisor forwards to the guest.
    pub forwarded_ports: Vec<u16>,
}

/// The phase of a unit, as systemd reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UnitPhase {
    /// Activating, or waiting for a restart.
    Starting,
    Running,
    /// Deactivating; processes may still be running.
    Stopping,
    /// No process of the unit is running.
    Inactive,
}

/// A unit's resource usage, as measured by systemd and the kernel. Unmeasured values are `None`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    pub memory_bytes: Option<u64>,
    /// CPU time since the last start.
    pub cpu_ns: Option<u64>,
    /// Disk space used by the instance's volumes on the host.
    pub disk_bytes: Option<u64>,
    /// Network traffic of the guest since the last start.
    pub received_bytes: Option<u64>,
    pub sent_bytes: Option<u64>,
    /// Disk IO since the last start.
    pub disk_io: Option<DiskIo>,
    /// When `disk_io` was read, in nanoseconds since the host's boot. `None` if it is current.
    pub disk_io_at_ns: Option<u64>,
    pub pressure: Pressure,
}

/// Counters of disk IO.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskIo {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Reads and writes.
    pub operations: u64,
}

impl std::iter::Sum for DiskIo {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            read_bytes: sum.read_bytes.saturating_add(part.read_bytes),
            written_bytes: sum.written_bytes.saturating_add(part.written_bytes),
            operations: sum.operations.saturating_add(part.operations),
        })
    }
}

/// The time in which at least one task has waited for each resource, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pressure {
    pub cpu_us: Option<u64>,
    pub memory_us: Option<u64>,
    pub io_us: Option<u64>,
}

/// A host's resources and their usage. Time and traffic counters have an arbitrary origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostUsage {
    /// The time since the host booted.
    pub at_ns: u64,
    pub cpus: u32,
    pub busy_ns: u64,
    pub memory_bytes: u64,
    pub free_memory_bytes: u64,
    pub disk_bytes: u64,
    pub free_disk_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub disk_io: Option<DiskIo>,
    pub pressure: Pressure,
}

/// The exit of a unit's last run, and that run's generation (always 0 for a task).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredExit", into = "StoredExit")]
pub struct ExitRecord {
    pub generation: Generation,
    pub exit: Exit,
}

/// An [`ExitRecord`] in the run directory. The cause is a separate field, which an older release's launcher ignores.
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

/// The observed state of a VM's unit on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedVm {
    pub phase: UnitPhase,
    /// The file that the launcher reads, if it exists.
    pub installed: Option<VmUnit>,
    /// The number of restarts since the first start. Starts that the launcher refused do not count.
    pub restarts: u32,
    pub last_exit: Option<ExitRecord>,
}

/// The observed state of a task's unit on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedTask {
    pub phase: UnitPhase,
    pub installed: Option<TaskUnit>,
    pub last_exit: Option<ExitRecord>,
}

/// Every instance and task for which this node has a loaded unit, a file in the run directory, or a GC root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// The epoch with which this host's fence is armed, if it is.
    pub armed: Option<NodeEpoch>,
    pub vms: BTreeMap<InstanceId, ObservedVm>,
    /// A short error message for each running instance that has no network connection.
    pub faults: BTreeMap<InstanceId, String>,
    pub tasks: BTreeMap<TaskId, ObservedTask>,
    /// The running instances whose guests fail their checks.
    pub unready: BTreeMap<InstanceId, Unready>,
    /// The running instances whose guests fail a check that is advisory, each with the reason. They are not in `unready`.
    pub ignored_checks: BTreeMap<InstanceId, String>,
    /// The instances that are in a crash loop.
    pub crash_loops: BTreeMap<InstanceId, CrashLoop>,
    /// The instances whose guests are paused.
    pub paused: BTreeSet<InstanceId>,
    /// The paused instances that the fence has suspended.
    pub suspended: BTreeSet<InstanceId>,
    /// The paused guests that wait for their disks.
    pub disk_faults: BTreeMap<InstanceId, DiskFault>,
    /// The instances that were killed as no longer alive, each with the symptom, until they run again.
    pub killed: BTreeMap<InstanceId, String>,
    /// The instances whose hypervisors run and have not sent their boot notification.
    pub booting: BTreeSet<InstanceId>,
    /// The running instances that systemd counts as started only because the wait for the notification timed out.
    pub unnotified: BTreeSet<InstanceId>,
    /// The instances that have been starting for [`SLOW_START`] or longer.
    pub slow: BTreeSet<InstanceId>,
    /// The last exits of the instances that the agent stopped recently. Their records are deleted with their units.
    pub stopped: BTreeMap<InstanceId, ExitRecord>,
    /// The instances whose hypervisors must stay paused until the cluster has decided this migration.
    pub holds: BTreeMap<InstanceId, Attempt>,
    /// Whether the installed runners can migrate. Only QEMU's are listed.
    pub mobility: BTreeMap<InstanceId, Mobility>,
    /// The runners that have used the data of the instances that are placed here.
    pub runner_histories: BTreeMap<InstanceId, RunnerHistory>,
    /// The instances whose next runners would no longer use a data directory, each with that runner and the directory.
    pub unused_directories: BTreeMap<InstanceId, (StorePath, String)>,
}

/// Why a hypervisor has paused its guest at a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// The file system or a quota is full.
    Full,
    Failing,
}

/// How a host starts the hypervisor for a guest that is about to arrive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IncomingGuest {
    pub attempt: Attempt,
    /// The runner that the guest booted from. After a live update, it differs from the unit's.
    pub booted: StorePath,
    /// See [`Migration::next_runner`](crate::migration::Migration::next_runner).
    #[serde(default)]
    pub next_runner: Option<StorePath>,
    /// Whether the hypervisor uses this host's standby copy of the volumes.
    pub has_copy: bool,
}

impl IncomingGuest {
    /// Returns the runner whose hypervisor receives the guest.
    pub fn runner(&self) -> &StorePath {
        self.next_runner.as_ref().unwrap_or(&self.booted)
    }
}

/// An instance whose consecutive runs each exit soon after starting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CrashLoop {
    pub exits: u32,
    /// The remaining restart backoff in seconds, if the instance is not running.
    pub backoff_seconds: u64,
}

impl CrashLoop {
    /// The number of consecutive exits from which `status` reports a crash loop, even while the guest is up.
    pub const REPORTED_EXITS: u32 = 3;
}

/// A guest that fails its declared check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unready {
    pub why: String,
    /// The guest has finished starting: it has been ready, or has turned out to be broken.
    pub was_ready: bool,
    /// The guest fails only the default check: it has booted, and its service answers. `None` before the first
    /// result, so that a restart of the agent changes nothing.
    pub serves: Option<bool>,
    /// The host has never managed to run a command in this run of the guest, and has tried for longer than a boot takes.
    pub is_unreached: bool,
}

/// What a host does to one unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnitChange {
    /// Stop the unit, wait until its processes are gone, then remove its file, limits and GC root.
    StopVm(InstanceId),
    /// Write the file, set the limits, start the unit and wait for the job. The runner is already in the store. An
    /// automatic instance needs the fence's permission for its placement's epoch. An instance with volumes starts only
    /// if they exist or are due to be created.
    StartVm(VmUnit, NodeEpoch, Option<Volumes>),
    /// Rewrite the file and set the limits of a unit that keeps running. If the runner differs, the guest first
    /// switches to that runner's system.
    UpdateVm(VmUnit, NodeEpoch),
    /// Like `StartVm`, with a hypervisor that is on hold and waits for the guest of a migration.
    ReceiveVm(VmUnit, NodeEpoch, IncomingGuest),
    /// Like `StopVm`, but kill the hypervisor at once. Do nothing if it is no longer on hold for this migration.
    DiscardVm(InstanceId, Attempt),
    /// Move the volumes created by this generation aside, to make way for new ones.
    SetAside(InstanceId, Generation),
    /// Add the runner to the history of the instance's data. Fail, and change nothing, unless that admits it.
    RecordRunner(InstanceId, StorePath, RunnerChoice, DataPlace),
    StopTask(TaskId),
    StartTask(TaskUnit),
}

impl UnitChange {
    pub const fn is_stop(&self) -> bool {
        matches!(self, Self::StopVm(_) | Self::DiscardVm(..) | Self::StopTask(_))
    }

    pub const fn operation(&self) -> &'static str {
        match self {
            Self::StopVm(_) | Self::StopTask(_) => "stop",
            Self::StartVm(..) | Self::StartTask(_) => "start",
            Self::UpdateVm(..) => "update",
            Self::ReceiveVm(..) => "receive",
            Self::DiscardVm(..) => "discard",
            Self::SetAside(..) => "set aside",
            Self::RecordRunner(..) => "record runner",
        }
    }
}

/// The volumes of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volumes {
    /// The generation that created the volumes; 0 if they predate tracking.
    pub since: Generation,
    /// Whether the node has reported the volumes. If so, the instance must not start without them.
    pub exist: bool,
}
