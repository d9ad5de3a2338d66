//! Resource amounts, labels and hypervisors.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};

use litemap::LiteMap;
use serde::{Deserialize, Serialize, Serializer};

/// The labels of a node, or the labels that a VM requires. Keys and values are free text.
///
/// Stored as a sorted vector, because the smallest B-tree node has eleven slots and most VMs have at most one label.
/// Serialized as a map. `LiteMap`'s own serde support would write an empty map as an array, and would preallocate
/// whatever length the input claims.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Labels(LiteMap<String, String>);

impl Labels {
    pub fn new() -> Self {
        Self::default()
    }
}
impl Deref for Labels {
    type Target = LiteMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
impl DerefMut for Labels {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
impl FromIterator<(String, String)> for Labels {
    fn from_iter<T: IntoIterator<Item = (String, String)>>(labels: T) -> Self {
        Self(labels.into_iter().collect())
    }
}
impl From<BTreeMap<String, String>> for Labels {
    fn from(labels: BTreeMap<String, String>) -> Self {
        labels.into_iter().collect()
    }
}
impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter())
    }
}

/// An amount of resources, of a node or an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    /// Virtual CPUs. A node with overcommit offers more of them than it has CPUs.
    pub cpus: u32,
    pub memory_mib: u64,
    pub disk_mib: u64,
}

impl Resources {
    /// Returns the sum, or `None` if any component overflows.
    pub fn checked_add(self, other: Self) -> Option<Self> {
        Some(Self {
            cpus: self.cpus.checked_add(other.cpus)?,
            memory_mib: self.memory_mib.checked_add(other.memory_mib)?,
            disk_mib: self.disk_mib.checked_add(other.disk_mib)?,
        })
    }
    /// Subtracts `other`, saturating each component at zero.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.saturating_sub(other.cpus),
            memory_mib: self.memory_mib.saturating_sub(other.memory_mib),
            disk_mib: self.disk_mib.saturating_sub(other.disk_mib),
        }
    }
    /// Returns the component-wise maximum: the capacity needed to hold first one amount and then the other.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.max(other.cpus),
            memory_mib: self.memory_mib.max(other.memory_mib),
            disk_mib: self.disk_mib.max(other.disk_mib),
        }
    }
    pub fn fits_in(self, room: Self) -> bool {
        self.cpus <= room.cpus && self.memory_mib <= room.memory_mib && self.disk_mib <= room.disk_mib
    }
}

/// The program that runs the guest; the names are microvm.nix's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hypervisor {
    Qemu,
    CloudHypervisor,
    Firecracker,
    Crosvm,
    Kvmtool,
    Stratovirt,
    Alioth,
}

impl Hypervisor {
    pub const ALL: [Self; 7] = [
        Self::Qemu,
        Self::CloudHypervisor,
        Self::Firecracker,
        Self::Crosvm,
        Self::Kvmtool,
        Self::Stratovirt,
        Self::Alioth,
    ];

    /// Returns the default memory overhead of the hypervisor, in MiB, for VMs that do not declare one.
    ///
    /// Part of the placement and of the unit's `MemoryMax`. Measured for QEMU (its page tables, device buffers, and a
    /// translation cache of up to 75 MiB without KVM); a generous round number for the others.
    pub const fn memory_overhead_mib(self) -> u64 {
        match self {
            Self::Qemu => 128,
            Self::CloudHypervisor | Self::Crosvm => 64,
            Self::Firecracker | Self::Kvmtool | Self::Stratovirt | Self::Alioth => 32,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Qemu => "qemu",
            Self::CloudHypervisor => "cloud-hypervisor",
            Self::Firecracker => "firecracker",
            Self::Crosvm => "crosvm",
            Self::Kvmtool => "kvmtool",
            Self::Stratovirt => "stratovirt",
            Self::Alioth => "alioth",
        }
    }
}
impl fmt::Display for Hypervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
