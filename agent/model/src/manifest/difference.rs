//! The differences between two manifests. `apply` stores the values in the manifest history; the text here is never
//! stored.
//!
//! Append new variants at the end: the position is part of the encoding. A pair is the value before and after. The
//! variants have no named fields, for which serde would generate much more code.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{AdoptionPolicy, Direction, Firewall, PrivateNetwork, SchedulingPolicy, Service, UpdatePolicy, VmSpec};
use crate::types::{Failover, LeaseTerms, NetworkName, NodeName, Priority, VmName};

/// A changed setting, host key or VM. It is displayed as one line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Difference {
    Servers([usize; 2]),
    ReplaceServersAfterSeconds([u32; 2]),
    Lease([LeaseTerms; 2]),
    Adopt([AdoptionPolicy; 2]),
    UpdatePolicy([UpdatePolicy; 2]),
    UpdatesPerHost([u16; 2]),
    KeepTasksSeconds([u32; 2]),
    KeyAdded(NodeName),
    KeyRemoved(NodeName),
    KeyChanged(NodeName),
    VmAdded(VmName),
    VmRemoved(VmName),
    VmChanged(VmName, Vec<VmDifference>),
    Scheduling([SchedulingPolicy; 2]),
    PrivateNetwork(NetworkName, [Option<PrivateNetwork>; 2]),
    /// The LAN, and whether it has anti-spoofing afterwards.
    AntiSpoofing(String, bool),
    Service(VmName, Box<[Option<Service>; 2]>),
    /// The rules that are in effect before and after, with those of the cluster's default.
    Firewall(VmName, Box<[Firewall; 2]>),
    /// Whether this direction is denied by default afterwards.
    DefaultDeny(Direction, bool),
}

/// A changed part of a VM's declaration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VmDifference {
    /// The runner of the one replica that was compared.
    Runner,
    Runners,
    Replicas([usize; 2]),
    Vcpus([u32; 2]),
    MemoryMib([u64; 2]),
    DiskMib([u64; 2]),
    /// `restart`, `notifies`, `ready`, `live` or `checks`.
    Supervision,
    Constraints,
    Failover([Failover; 2]),
    Priority([Priority; 2]),
    /// `updatePolicy` or `minHealthySeconds`.
    UpdateSettings,
    MinAvailable([usize; 2]),
    Timeouts,
    VolumeReplicas([u8; 2]),
    /// Any other field of `volumes`, or `restorePoints`.
    VolumeSettings,
    MigrationSettings,
    PlacementRules,
    DiskLimits,
    Router([bool; 2]),
    RootVolume([bool; 2]),
}

impl VmDifference {
    /// Returns the differences as a comma-separated list.
    pub fn list(differences: &[Self]) -> String {
        differences.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// Returns both values if they differ.
pub(super) fn changed<T: PartialEq>(before: T, after: T) -> Option<[T; 2]> {
    (before != after).then_some([before, after])
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut setting = |name: &str, before: &dyn fmt::Display, after: &dyn fmt::Display| {
            write!(f, "change cluster.{name}: {before} → {after}")
        };
        match self {
            Self::Servers([before, after]) => setting("servers", before, after),
            Self::ReplaceServersAfterSeconds([before, after]) => setting("replaceServersAfterSeconds", before, after),
            Self::Lease([before, after]) => setting("lease", before, after),
            Self::Adopt([before, after]) => setting("adopt", &adoption_name(*before), &adoption_name(*after)),
            Self::UpdatePolicy([before, after]) => setting("updatePolicy", &update_name(*before), &update_name(*after)),
            Self::UpdatesPerHost([before, after]) => setting("updatesPerHost", before, after),
            Self::KeepTasksSeconds([before, after]) => setting("keepTasksSeconds", before, after),
            Self::Scheduling([before, after]) => setting("scheduling", before, after),
            Self::PrivateNetwork(name, [None, Some(after)]) => write!(f, "add network {name}: {after}"),
            Self::PrivateNetwork(name, [Some(before), Some(after)]) => {
                write!(f, "change network {name}: {before} → {after}")?;
                f.write_str(if before.subnet == after.subnet {
                    ""
                } else {
                    "; VMs whose address no longer fits are disconnected until they restart"
                })
            }
            Self::PrivateNetwork(name, [_, None]) => write!(f, "remove network {name}"),
            Self::AntiSpoofing(name, true) => write!(f, "enable anti-spoofing on network {name}"),
            Self::AntiSpoofing(name, false) => write!(f, "disable anti-spoofing on network {name}"),
            Self::Service(vm, both) => {
                match &**both {
                    [Some(before), Some(after)] => {
                        write!(
                            f,
                            "change service {vm}: {} → {}",
                            before.without(Some(after)),
                            after.without(Some(before))
                        )?;
                        let is_released = before.floating_addresses().into_iter().any(|address| {
                            before.failover != after.failover || (after.leads(address) && !before.leads(address))
                        });
                        f.write_str(if is_released {
                            "; its floating address may move, which ends open connections"
                        } else {
                            ""
                        })
                    }
                    [None, Some(after)] => write!(f, "add service {vm}: {}", after.without(None)),
                    [Some(before), None] => write!(f, "remove service {vm}: {}", before.without(None)),
                    [None, None] => Ok(()),
                }?;
                let [had, has] =
                    both.each_ref().map(|one| one.as_ref().filter(|one| one.internal).map(|one| &one.network));
                let is_new = has.is_some() && had != has;
                f.write_str(if is_new { "; any running replica must restart to get the service's address" } else { "" })
            }
            Self::Firewall(vm, both) => write!(f, "change the firewall of {vm}: {}", both[0].describe_change(&both[1])),
            Self::DefaultDeny(direction, is_denied) => {
                let effect = if *is_denied { "closes" } else { "opens" };
                write!(
                    f,
                    "change defaultDeny: {effect} all {direction} traffic of VMs without {direction} rules, unless they are exempt"
                )
            }
            Self::KeyAdded(node) => write!(f, "add the key of {node}"),
            Self::KeyRemoved(node) => write!(f, "remove the key of {node}"),
            Self::KeyChanged(node) => write!(f, "change the key of {node}"),
            Self::VmAdded(vm) => write!(f, "add {vm}"),
            Self::VmRemoved(vm) => write!(f, "remove {vm}"),
            Self::VmChanged(vm, parts) => write!(f, "change {vm}: {}", VmDifference::list(parts)),
        }
    }
}

impl fmt::Display for VmDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Runner => f.write_str("new runner"),
            Self::Runners => f.write_str("new runners"),
            Self::Replicas([before, after]) => write!(f, "replicas {before} → {after}"),
            Self::Vcpus([before, after]) => write!(f, "vCPUs {before} → {after}"),
            Self::MemoryMib([before, after]) => write!(f, "memory {before} → {after} MiB"),
            Self::DiskMib([before, after]) => write!(f, "disk {before} → {after} MiB"),
            Self::Supervision => f.write_str("new restart policy or health checks"),
            Self::Constraints => f.write_str("new host requirements"),
            Self::Failover([before, after]) => write!(f, "failover {before} → {after}"),
            Self::Priority([before, after]) => write!(f, "priority {before} → {after}"),
            Self::UpdateSettings => f.write_str("new update settings"),
            Self::MinAvailable([before, after]) => write!(f, "minimum available {before} → {after}"),
            Self::Timeouts => f.write_str("new timeouts"),
            Self::VolumeReplicas([before, after]) => write!(f, "volume replicas {before} → {after}"),
            Self::VolumeSettings => f.write_str("new volume settings"),
            Self::MigrationSettings => f.write_str("new migration settings"),
            Self::PlacementRules => f.write_str("new placement rules"),
            Self::DiskLimits => f.write_str("new disk limits"),
            Self::Router([before, after]) => write!(f, "router {before} → {after}"),
            Self::RootVolume([_, true]) => f.write_str("gets a root volume"),
            Self::RootVolume([_, false]) => f.write_str("loses its root volume"),
        }
    }
}

/// Returns the policy as a manifest spells it.
fn adoption_name(policy: AdoptionPolicy) -> &'static str {
    match policy {
        AdoptionPolicy::FirstHost => "first-host",
        AdoptionPolicy::MostHosts => "most-hosts",
    }
}

/// Returns the policy as a manifest spells it.
fn update_name(policy: UpdatePolicy) -> &'static str {
    match policy {
        UpdatePolicy::Rolling => "rolling",
        UpdatePolicy::OnRestart => "onRestart",
        UpdatePolicy::Manual => "manual",
        UpdatePolicy::Live => "live",
    }
}

/// Returns one difference for each VM that differs between `before` and `after`.
pub fn differences(
    before: &BTreeMap<VmName, VmSpec>,
    after: &BTreeMap<VmName, impl Borrow<VmSpec>>,
) -> impl Iterator<Item = Difference> {
    let added = after.keys().filter(|name| !before.contains_key(*name)).cloned().map(Difference::VmAdded);
    let removed = before.keys().filter(|name| !after.contains_key(*name)).cloned().map(Difference::VmRemoved);
    let changed = before.iter().filter_map(|(name, spec)| {
        let parts = spec.differences(after.get(name)?.borrow(), None);
        (!parts.is_empty()).then(|| Difference::VmChanged(name.clone(), parts))
    });
    added.chain(removed).chain(changed)
}
