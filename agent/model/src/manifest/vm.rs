//! The declaration of one VM, and all that follows from its fields.
//!
//! A new field goes last, with its feature level. It needs a default in [`VmSpec::new`] and a place in
//! [`VmSpec::differences`]. Add it to [`VmSpec::unit`] if the host needs it, and to [`VmSpec::operated_as`] unless it
//! belongs to a release.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::difference::changed;
use super::json::{from_json, unique_keys};
use super::{
    DiskLimits, InvalidField, MAX_LABEL_KEY_BYTES, MAX_REPLICAS, MAX_USE_BYTES, MAX_USES, ManifestError,
    MigrationPolicy, PlacementRules, RestorePoints, STORED_SIZING, UpdatePolicy, Violation, VmDifference, VolumePolicy,
};
use crate::format;
use crate::types::{
    CheckTimings, Failover, Generation, HealthCheck, Hypervisor, InstanceId, Labels, Level, Need, NodeName, Priority,
    Resources, RestartPolicy, StorePath, VmName,
};
use crate::unit::{MAX_STOP_TIMEOUT_SECONDS, VmUnit};

/// The feature level from which a resource request includes page tables and hotplug memory.
const PAGE_TABLES_SINCE: Level = Level(2);
/// How far a unit may exceed its memory request. The hypervisor's overhead is an estimate, and the limit is meant to
/// catch leaks, not a few extra MiB.
const MEMORY_SLACK_MIB: u64 = 64;
/// How long an instance must run to count as ready, because systemd considers a hypervisor started before the guest
/// has booted.
const DEFAULT_HEALTHY_SECONDS: u16 = 30;
const DEFAULT_PROBATION_SECONDS: u16 = 300;

/// One declared VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "each is an independent option")]
pub struct VmSpec {
    /// One runner per replica, in replica order. Names, taps and sockets are baked into a runner.
    pub runners: Vec<StorePath>,
    /// The Nix system type, such as `x86_64-linux`.
    pub system: String,
    pub hypervisor: Hypervisor,
    pub vcpus: u32,
    /// The guest's memory, excluding the hypervisor's overhead.
    #[serde(rename = "memoryMiB")]
    pub memory_mib: u64,
    /// Default: [`Hypervisor::memory_overhead_mib`].
    #[serde(default, rename = "memoryOverheadMiB")]
    pub memory_overhead_mib: Option<u64>,
    #[serde(default, rename = "diskMiB")]
    pub disk_mib: u64,
    /// Whether the VM needs a node with `/dev/kvm`.
    #[serde(default = "default_true")]
    pub kvm: bool,
    /// Labels that a node must have, with these values.
    #[serde(default, deserialize_with = "unique_keys")]
    pub requires: Labels,
    #[serde(default)]
    pub restart: RestartPolicy,
    /// Whether the runner itself sends READY=1 once the guest is up.
    #[serde(default)]
    pub notifies: bool,
    /// The declared policy; a placement can be manual for other reasons, too.
    #[serde(default)]
    pub failover: Failover,
    #[serde(default)]
    pub priority: Priority,
    /// The minimum number of replicas that keep running during drains. Default: all but one.
    #[serde(default)]
    pub min_available: Option<u16>,
    /// Memory that may be hotplugged into the guest, in addition to `memory_mib`.
    #[serde(default, rename = "hotplugMiB", with = "format::since_2")]
    pub hotplug_mib: u64,
    /// The readiness check of replica 0. Each further replica uses the next IP address.
    #[serde(default, with = "format::grown_since_3")]
    pub ready: Option<HealthCheck>,
    /// How long an instance must run to count as ready. Default: 30 s, or 0 if it `notifies` or has a readiness check.
    #[serde(default, with = "format::since_3")]
    pub min_healthy_seconds: Option<u16>,
    /// How changes are applied to running instances. Default: the cluster's policy.
    #[serde(default, with = "format::grown_since_3")]
    pub update_policy: Option<UpdatePolicy>,
    /// The liveness check of replica 0. A guest that stops passing it is restarted.
    #[serde(default, with = "format::since_4")]
    pub live: Option<HealthCheck>,
    /// The node that the VM is pinned to, because it uses resources of that host.
    #[serde(default, with = "format::since_5")]
    pub host: Option<NodeName>,
    /// Human-readable descriptions of the host directories, disks and devices that the VM uses.
    #[serde(default, with = "format::since_5")]
    pub uses: Vec<String>,
    /// Host resources that the VM requires and that not every node has.
    #[serde(default, with = "format::grown_since_5")]
    pub needs: Vec<Need>,
    /// The network of each interface that gets its addresses from the cluster.
    #[serde(default, with = "format::since_5")]
    pub addresses: Vec<String>,
    /// The timeouts, intervals and failure thresholds of `ready` and `live`.
    #[serde(default, with = "format::since_7")]
    pub checks: CheckTimings,
    /// Whether any host must serve the Nix store to the VM by virtiofs. Hosts of earlier levels cannot.
    #[serde(default, with = "format::since_7")]
    pub shares_store: bool,
    /// See [`VmUnit::start_timeout`].
    #[serde(default, with = "format::since_7")]
    pub start_timeout_seconds: Option<NonZeroU16>,
    /// See [`VmUnit::stop_timeout`].
    #[serde(default, with = "format::since_7")]
    pub stop_timeout_seconds: Option<NonZeroU16>,
    /// How long after becoming ready an updated replica can still fail its release. See [`Self::probation_ms`].
    #[serde(default, with = "format::since_7")]
    pub probation_seconds: Option<u16>,
    #[serde(default, with = "format::since_7")]
    pub volumes: VolumePolicy,
    #[serde(default, with = "format::since_7")]
    pub migration: MigrationPolicy,
    /// Boxed, because most VMs have no rules.
    #[serde(default, with = "format::since_7")]
    pub placement: Option<Box<PlacementRules>>,
    #[serde(default, with = "format::since_8")]
    pub disk_limits: DiskLimits,
    /// Whether the guest may send from other addresses on a LAN, answer DHCP, and send router advertisements.
    #[serde(default, with = "format::since_9")]
    pub router: bool,
    /// Whether the guest's root file system is one of its volumes.
    #[serde(default, with = "format::since_12", skip_serializing_if = "format::is_default_in_json")]
    pub root_volume: bool,
    /// Whether the guest relies on its host's login or on the default check. Its only effect is that the manifest waits
    /// for hosts that know the login's port, and that do not take a guest offline for a check that is new to it.
    #[serde(default, with = "format::since_12", skip_serializing_if = "format::is_default_in_json")]
    pub guest_module: bool,
    /// See [`Self::restore_point_policy`].
    #[serde(default, with = "format::since_12", skip_serializing_if = "format::is_default_in_json")]
    pub restore_points: Option<RestorePoints>,
    /// Test-only text without effect. A level 1 fence counts as not supporting it.
    #[cfg(feature = "next-level")]
    #[serde(default, with = "format::since_13")]
    pub motto: Option<String>,
}

/// The properties that a node must have, apart from capacity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Constraints {
    pub system: String,
    pub hypervisor: Hypervisor,
    pub kvm: bool,
    pub requires: Labels,
    /// The minimum feature level of the node's running fence, if the instance is automatic.
    #[serde(default, with = "format::since_2")]
    pub fence: Level,
    #[serde(default, with = "format::since_5")]
    pub host: Option<NodeName>,
    #[serde(default, with = "format::grown_since_5")]
    pub needs: Vec<Need>,
}

impl VmSpec {
    /// Creates a VM with the given fields and the manifest defaults for all others.
    pub fn new(runners: Vec<StorePath>, system: &str, hypervisor: Hypervisor, vcpus: u32, memory_mib: u64) -> Self {
        Self {
            runners,
            system: system.to_owned(),
            hypervisor,
            vcpus,
            memory_mib,
            memory_overhead_mib: None,
            disk_mib: 0,
            kvm: default_true(),
            requires: Labels::new(),
            restart: RestartPolicy::default(),
            notifies: false,
            failover: Failover::default(),
            priority: Priority::default(),
            min_available: None,
            hotplug_mib: 0,
            ready: None,
            min_healthy_seconds: None,
            update_policy: None,
            live: None,
            host: None,
            uses: Vec::new(),
            needs: Vec::new(),
            addresses: Vec::new(),
            checks: CheckTimings::default(),
            shares_store: false,
            start_timeout_seconds: None,
            stop_timeout_seconds: None,
            probation_seconds: None,
            volumes: VolumePolicy::default(),
            migration: MigrationPolicy::default(),
            placement: None,
            disk_limits: DiskLimits::default(),
            router: false,
            root_volume: false,
            guest_module: false,
            restore_points: None,
            #[cfg(feature = "next-level")]
            motto: None,
        }
    }

    /// Parses one VM in the manifest's JSON format. Validation is left to the state.
    ///
    /// # Errors
    /// [`ManifestError::Invalid`] with the path of the value that cannot be parsed.
    pub fn parse(json: &[u8]) -> Result<Self, ManifestError> {
        from_json(json)
    }

    pub fn instances(&self, vm: &VmName) -> impl Iterator<Item = InstanceId> {
        let replicas = u16::try_from(self.runners.len()).unwrap_or(u16::MAX);
        (0..replicas).map(move |replica| InstanceId { vm: vm.clone(), replica })
    }

    /// Returns the resources that one replica takes on a node, under the sizing rule of level `by`.
    pub fn request(&self, by: Level) -> Resources {
        let overhead = self.memory_overhead_mib.unwrap_or(self.hypervisor.memory_overhead_mib());
        let guest = if by < PAGE_TABLES_SINCE { self.memory_mib } else { self.guest_mib() };
        Resources { cpus: self.vcpus, memory_mib: guest.saturating_add(overhead), disk_mib: self.disk_mib }
    }

    /// Returns the guest's maximum memory plus its page tables, at 8 bytes per 4 KiB page. With KVM there are two sets
    /// of page tables: the process's and the guest's.
    fn guest_mib(&self) -> u64 {
        let memory = self.memory_mib.saturating_add(self.hotplug_mib);
        memory.saturating_add(memory.div_ceil(512).saturating_mul(if self.kvm { 2 } else { 1 }))
    }

    /// Returns how many replicas may be unavailable at once during drains and rollouts; at least one.
    pub fn max_unavailable(&self) -> usize {
        self.min_available.map_or(1, |least| self.runners.len().saturating_sub(least.into()).max(1))
    }

    /// Returns how long an instance must run to count as ready, in milliseconds.
    pub fn min_healthy_ms(&self) -> u64 {
        let default = if self.notifies || self.ready.is_some() { 0 } else { DEFAULT_HEALTHY_SECONDS };
        u64::from(self.min_healthy_seconds.unwrap_or(default)) * 1000
    }

    /// Returns how long after becoming ready an updated replica can still fail its release, in milliseconds.
    pub fn probation_ms(&self) -> u64 {
        u64::from(self.probation_seconds.unwrap_or(DEFAULT_PROBATION_SECONDS)) * 1000
    }

    /// Returns whether the guest may keep data: on volumes, on shared storage, or in a host's directory or device.
    pub fn has_data(&self) -> bool {
        self.disk_mib > 0 || Need::mount_point(&self.needs).is_some() || !self.uses.is_empty()
    }

    /// Returns whether the readiness check is the guest module's.
    pub fn has_default_check(&self) -> bool {
        self.ready.as_ref().is_some_and(HealthCheck::is_default)
    }

    pub fn constraints(&self) -> Constraints {
        Constraints {
            system: self.system.clone(),
            hypervisor: self.hypervisor,
            kvm: self.kvm,
            requires: self.requires.clone(),
            host: self.host.clone(),
            needs: self.needs.clone(),
            #[cfg(not(feature = "next-level"))]
            fence: Level::default(),
            #[cfg(feature = "next-level")]
            fence: if self.motto.is_some() { Level::NEWEST } else { Level::default() },
        }
    }

    /// Returns the unit of a replica for a placement with this generation and failover policy, under the sizing rule of
    /// level `by`. Returns `None` if there is no such replica.
    pub fn unit(&self, instance: &InstanceId, generation: Generation, failover: Failover, by: Level) -> Option<VmUnit> {
        let slack = if by < PAGE_TABLES_SINCE { 0 } else { MEMORY_SLACK_MIB };
        Some(VmUnit {
            instance: instance.clone(),
            generation,
            runner: self.runners.get(usize::from(instance.replica))?.clone(),
            restart: self.restart,
            failover,
            notifies: self.notifies,
            cpus: self.vcpus,
            memory_max_mib: self.request(by).memory_mib.saturating_add(slack),
            ready: self.ready.as_ref().map(|check| check.for_replica(instance.replica)),
            live: self.live.as_ref().map(|check| check.for_replica(instance.replica)),
            addresses: None,
            checks: self.checks,
            start_timeout_seconds: self.start_timeout_seconds,
            stop_timeout_seconds: self.stop_timeout_seconds,
            disk_limits: self.disk_limits,
        })
    }

    /// Returns the differences between this declaration and `after`. If `replica` is given, the runners of other
    /// replicas are ignored.
    ///
    /// Without `replica`, the result is stored with each manifest, so servers of all releases must compute the same.
    pub fn differences(&self, after: &Self, replica: Option<u16>) -> Vec<VmDifference> {
        let mut differences = Vec::new();
        differences.extend(self.runner_difference(after, replica));

        let memory_before = self.request(STORED_SIZING).memory_mib;
        let memory_after = after.request(STORED_SIZING).memory_mib;
        differences.extend(changed(self.vcpus, after.vcpus).map(VmDifference::Vcpus));
        differences.extend(changed(memory_before, memory_after).map(VmDifference::MemoryMib));
        differences.extend(changed(self.disk_mib, after.disk_mib).map(VmDifference::DiskMib));

        if self.restart != after.restart
            || self.notifies != after.notifies
            || self.ready != after.ready
            || self.live != after.live
            || self.checks != after.checks
            || self.guest_module != after.guest_module
        {
            differences.push(VmDifference::Supervision);
        }
        if self.constraints() != after.constraints() {
            differences.push(VmDifference::Constraints);
        }
        differences.extend(changed(self.failover, after.failover).map(VmDifference::Failover));
        differences.extend(changed(self.priority, after.priority).map(VmDifference::Priority));

        if self.update_policy != after.update_policy
            || self.min_healthy_seconds != after.min_healthy_seconds
            || self.probation_seconds != after.probation_seconds
        {
            differences.push(VmDifference::UpdateSettings);
        }
        if self.min_available != after.min_available {
            let available = [self, after].map(|spec| spec.runners.len() - spec.max_unavailable());
            differences.push(VmDifference::MinAvailable(available));
        }
        if self.start_timeout_seconds != after.start_timeout_seconds
            || self.stop_timeout_seconds != after.stop_timeout_seconds
        {
            differences.push(VmDifference::Timeouts);
        }

        if let Some(replicas) = changed(self.volumes.replicas, after.volumes.replicas) {
            differences.push(VmDifference::VolumeReplicas(replicas));
        } else if self.volumes != after.volumes || self.restore_points != after.restore_points {
            differences.push(VmDifference::VolumeSettings);
        }
        if self.migration != after.migration {
            differences.push(VmDifference::MigrationSettings);
        }
        if self.placement != after.placement {
            differences.push(VmDifference::PlacementRules);
        }
        if self.disk_limits != after.disk_limits {
            differences.push(VmDifference::DiskLimits);
        }
        differences.extend(changed(self.router, after.router).map(VmDifference::Router));
        differences.extend(changed(self.root_volume, after.root_volume).map(VmDifference::RootVolume));
        differences
    }

    /// Compares the runner of `replica`, or else the number of replicas and all their runners.
    fn runner_difference(&self, after: &Self, replica: Option<u16>) -> Option<VmDifference> {
        if let Some(replica) = replica.map(usize::from) {
            (self.runners.get(replica) != after.runners.get(replica)).then_some(VmDifference::Runner)
        } else if let Some(replicas) = changed(self.runners.len(), after.runners.len()) {
            Some(VmDifference::Replicas(replicas))
        } else {
            (self.runners != after.runners).then_some(VmDifference::Runners)
        }
    }

    /// Returns this release with the operating settings of `other`.
    ///
    /// A release consists of the runners, resources, host requirements and checks. The other fields say how the VM is
    /// operated, and cannot fix a release that has failed.
    #[must_use]
    pub fn operated_as(&self, other: &Self) -> Self {
        Self {
            restart: other.restart,
            failover: other.failover,
            priority: other.priority,
            min_available: other.min_available,
            min_healthy_seconds: other.min_healthy_seconds,
            update_policy: other.update_policy,
            stop_timeout_seconds: other.stop_timeout_seconds,
            probation_seconds: other.probation_seconds,
            volumes: other.volumes,
            migration: other.migration,
            placement: other.placement.clone(),
            disk_limits: other.disk_limits,
            router: other.router,
            restore_points: other.restore_points,
            ..self.clone()
        }
    }

    /// Returns whether `other` differs only in operating settings and in the number of replicas.
    pub fn is_same_release(&self, other: &Self) -> bool {
        self.runners.iter().zip(&other.runners).all(|(own, other)| own == other)
            && Self { runners: other.runners.clone(), ..self.operated_as(other) } == *other
    }

    pub(super) fn validate(&self, vm: &VmName) -> Result<(), InvalidField> {
        let wrong = |field: &str, reason| Err(InvalidField::new(format!("vms.{vm}.{field}"), reason));

        if self.runners.is_empty() {
            return wrong("runners", Violation::NoRunner);
        }
        if self.runners.len() > MAX_REPLICAS {
            return wrong("runners", Violation::TooManyRunners(self.runners.len()));
        }

        let machine = self.system.strip_suffix("-linux").unwrap_or_default();
        if machine.is_empty() || !machine.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
            return wrong("system", Violation::System(self.system.clone()));
        }

        if self.vcpus == 0 {
            return wrong("vcpus", Violation::NoVcpu);
        }
        if self.memory_mib == 0 {
            return wrong("memoryMiB", Violation::NoMemory);
        }
        let overhead = self.memory_overhead_mib.unwrap_or(self.hypervisor.memory_overhead_mib());
        if self.memory_mib.checked_add(overhead).is_none() {
            return wrong("memoryMiB", Violation::MemoryOverflow);
        }

        if let Some(min_available) = self.min_available
            && usize::from(min_available) >= self.runners.len()
        {
            return wrong("minAvailable", Violation::MinAvailable(min_available, self.runners.len()));
        }
        if let Some(key) = self.requires.keys().find(|key| key.is_empty() || key.len() > MAX_LABEL_KEY_BYTES) {
            return wrong("requires", Violation::LabelKey(key.clone()));
        }
        if self.uses.len() > MAX_USES || self.uses.iter().any(|used| used.len() > MAX_USE_BYTES) {
            return wrong("uses", Violation::UsesTooLarge);
        }
        if self.stop_timeout_seconds.is_some_and(|seconds| seconds.get() > MAX_STOP_TIMEOUT_SECONDS) {
            return wrong("stopTimeoutSeconds", Violation::StopTimeout);
        }
        if self.needs.len() > MAX_USES {
            return wrong("needs", Violation::TooManyNeeds);
        }

        if !self.disk_limits.is_unlimited() && self.hypervisor != Hypervisor::Qemu {
            return wrong("diskLimits", Violation::DiskLimitsNeedQemu(self.hypervisor));
        }
        if let Some(violation) = self.volumes.violation(self) {
            return wrong("volumes.replicas", violation);
        }
        Ok(())
    }
}

fn default_true() -> bool {
    true
}
