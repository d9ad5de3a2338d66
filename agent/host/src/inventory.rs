//! The resources and capabilities of this machine, before any reservation for the host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use blixard_model::types::{Hypervisor, Resources};
use procfs::{CpuInfo, Current as _, ProcError};

use self::meminfo::Meminfo;
use crate::files::space::Space;

mod cpu;
pub mod devices;
pub mod link_speed;
mod meminfo;
pub mod persistence;
mod usage;

pub use cpu::cpu;
pub(crate) use usage::pressure;
pub use usage::usage;

/// The files in which firmware exposes the machine's id: DMI and the device tree.
const MACHINE_IDS: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/sys/firmware/devicetree/base/serial-number"];
/// Placeholder ids that many boards share because the vendor set none.
const GENERIC_IDS: [&str; 2] = ["03000200-0400-0500-0006-000700080009", "12345678-1234-5678-90ab-cddeefaabbcc"];
/// DMI vendor and product names that indicate a hypervisor.
const HYPERVISORS: [&str; 10] = [
    "QEMU",
    "KVM",
    "Amazon EC2",
    "Apple Virtualization",
    "Google Compute Engine",
    "VMware",
    "VirtualBox",
    "Parallels",
    "Xen",
    "Virtual Machine",
];

/// The maximum size of the ZFS ARC in bytes, or 0 if unset.
const ZFS_CACHE: &str = "/sys/module/zfs/parameters/zfs_arc_max";

/// The properties of this machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine {
    /// Total resources: online CPUs, memory minus the ZFS ARC, and the size of the file system that contains the data
    /// directory.
    pub resources: Resources,
    /// The Nix system name, such as `x86_64-linux`.
    pub system: String,
    /// Whether this process may use `/dev/kvm`.
    pub kvm: bool,
    /// Every hypervisor that microvm.nix supports, because each runner includes its own.
    pub hypervisors: BTreeSet<Hypervisor>,
}

/// An error while reading a property of this machine.
#[derive(Debug, thiserror::Error)]
pub enum InventoryError {
    #[error("cannot read {path}\nhint: check that /proc is mounted")]
    Read { path: &'static str, source: ProcError },
    #[error("cannot find MemTotal in /proc/meminfo")]
    Memory,
    #[error("cannot count this host's CPUs\nhint: set resources.cpus")]
    Cpus { source: io::Error },
    #[error("cannot get the size of the file system at {}\nhint: check that the directory exists", path.display())]
    Disk { path: PathBuf, source: io::Error },
}

/// A hardware id, which is independent of the machine's disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MachineId(String);

impl MachineId {
    /// Parses a firmware id. Returns `None` for placeholders that many machines share.
    pub fn parse(text: &str) -> Option<Self> {
        let id = text.trim_matches(|c: char| c == '\0' || c.is_whitespace()).to_ascii_lowercase();
        let is_of_one = |filler: char| id.chars().all(|c| c == filler || c == '-');
        let is_printable = id.chars().all(|c| c.is_ascii_graphic());
        (is_printable && !is_of_one('0') && !is_of_one('f') && !GENERIC_IDS.contains(&id.as_str())).then_some(Self(id))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns this machine's hardware id, if it has one.
pub fn machine_id() -> Option<MachineId> {
    // An unreadable id counts as missing.
    MACHINE_IDS.iter().find_map(|path| MachineId::parse(&fs::read_to_string(path).ok()?))
}

/// Returns the hypervisor under this machine, if it is virtual. A hypervisor can pause the machine without any of the
/// machine's clocks showing it.
pub fn hypervisor() -> Option<String> {
    let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let vendor =
        format!("{} {}", text("/sys/class/dmi/id/sys_vendor").trim(), text("/sys/class/dmi/id/product_name").trim());
    let cpus = CpuInfo::current().ok();
    let flags = cpus.as_ref().and_then(|cpus| cpus.get_field(0, "flags"));
    hypervisor_of(flags, &vendor, &text("/sys/firmware/devicetree/base/hypervisor/compatible"))
}

/// On x86, a CPU flag reveals any hypervisor. On other architectures, known hypervisors are detected from firmware.
fn hypervisor_of(flags: Option<&str>, vendor: &str, compatible: &str) -> Option<String> {
    let non_empty = |text: &str| {
        Some(text.trim_matches(|c: char| c == '\0' || c.is_whitespace()).to_owned()).filter(|t| !t.is_empty())
    };
    match flags {
        Some(flags) if flags.split_whitespace().any(|flag| flag == "hypervisor") => {
            non_empty(vendor).or_else(|| Some("unknown hypervisor".to_owned()))
        }
        Some(_) => None,
        None => non_empty(compatible)
            .or_else(|| non_empty(vendor).filter(|vendor| HYPERVISORS.iter().any(|h| vendor.contains(h)))),
    }
}

/// Reads the properties of this machine; `data_dir` must exist.
///
/// # Errors
/// Fails if the CPU count, memory size or disk size cannot be determined.
pub fn machine(data_dir: &Path) -> Result<Machine, InventoryError> {
    let cpus = std::thread::available_parallelism().map_err(|source| InventoryError::Cpus { source })?;
    Ok(Machine {
        resources: Resources {
            cpus: u32::try_from(cpus.get()).unwrap_or(u32::MAX),
            memory_mib: memory_mib(Meminfo::read()?.total_bytes, &fs::read_to_string(ZFS_CACHE).unwrap_or_default()),
            disk_mib: stat_disk(data_dir)?.bytes >> 20,
        },
        system: system(),
        kvm: devices::has_kvm(),
        hypervisors: Hypervisor::ALL.into(),
    })
}

/// Returns the size of the pools of huge pages, whether or not they are in use. It is part of [`Machine::resources`].
pub fn huge_page_pool_mib() -> u64 {
    Meminfo::read().map_or(0, |memory| memory.huge_page_pool_mib)
}

/// Returns the free bytes on the file system that contains `dir`.
///
/// # Errors
/// [`InventoryError::Disk`].
pub fn free_bytes(dir: &Path) -> Result<u64, InventoryError> {
    Ok(stat_disk(dir)?.free_bytes)
}

/// Returns the Nix system name of this build.
pub fn system() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Returns total memory minus the ZFS ARC limit, because ZFS releases its cache too slowly for a starting VM. An unset
/// limit is not subtracted: in some ZFS releases it defaults to nearly all memory.
fn memory_mib(total_bytes: u64, zfs_cache: &str) -> u64 {
    let cache: u64 = zfs_cache.trim().parse().unwrap_or(0);
    (total_bytes >> 20).saturating_sub(cache >> 20)
}

fn stat_disk(dir: &Path) -> Result<Space, InventoryError> {
    Space::of(dir).map_err(|source| InventoryError::Disk { path: dir.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_cpus_memory_and_disk() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path()).unwrap();
        let Resources { cpus, memory_mib, disk_mib } = machine.resources;
        assert!(cpus > 0 && memory_mib > 0 && disk_mib > 0, "{machine:?}");
        assert!(machine.system.ends_with("-linux"), "{}", machine.system);
        assert_eq!(machine.hypervisors.len(), Hypervisor::ALL.len());
    }

    #[test]
    fn the_limit_of_the_zfs_cache_is_not_offered() {
        assert_eq!(["", "0\n", "4294967296\n"].map(|cache| memory_mib(16000 << 20, cache)), [16000, 16000, 11904]);
    }

    #[test]
    fn placeholder_machine_ids_are_rejected() {
        let id = |text: &str| MachineId::parse(text).map(|id| id.to_string());
        let uuid = "4c4c4544-0042-4a10-8056-b3c04f4e3532";
        assert_eq!(id(&format!("{}\n", uuid.to_uppercase())).as_deref(), Some(uuid));
        assert_eq!(id("10000000a1b2c3d4\0").as_deref(), Some("10000000a1b2c3d4"));
        let generic = [
            "",
            "00000000-0000-0000-0000-000000000000\n",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
            "03000200-0400-0500-0006-000700080009",
            "Not Specified",
        ];
        assert_eq!(generic.map(id), [const { None }; 5]);
    }

    #[test]
    fn virtual_machines_are_detected() {
        let x86 = |flags: &str, vendor: &str| hypervisor_of(Some(flags), vendor, "");
        assert_eq!(x86("fpu vme de hypervisor lm", "QEMU Standard PC").as_deref(), Some("QEMU Standard PC"));
        assert_eq!(x86("fpu hypervisor", " ").as_deref(), Some("unknown hypervisor"));
        assert_eq!(x86("fpu vme de lm", "Amazon EC2 m7i.metal"), None, "the bit knows better");
        let arm = |vendor: &str, compatible: &str| hypervisor_of(None, vendor, compatible);
        assert_eq!(arm("QEMU QEMU Virtual Machine", "").as_deref(), Some("QEMU QEMU Virtual Machine"));
        assert_eq!(arm("", "xen,xen-4.17\0").as_deref(), Some("xen,xen-4.17"));
        assert_eq!(arm("Ampere Altra", ""), None);
        assert_eq!(arm(" ", ""), None);
    }

    #[test]
    fn a_missing_data_directory_is_named_in_the_error() {
        let error = stat_disk(Path::new("/nowhere")).unwrap_err();
        assert!(error.to_string().contains("/nowhere"), "{error}");
    }
}
