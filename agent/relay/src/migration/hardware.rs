//! What a guest sees of its host although its runner is the same. A migration must not change any of it.

use std::collections::BTreeMap;
use std::io;

use blixard_host::hypervisor::drives;
use blixard_host::runner::Runner;
use blixard_host::shared_storage::SharedStorage;
use blixard_host::shell::word;
use blixard_host::volumes::VolumeDir;
use blixard_model::migration::{MigrationFailure, MigrationOrder};
use serde::{Deserialize, Serialize};

use super::wire::{CpuFeatures, GuestProfile};
use super::{Migrator, cpu_flags, digests, failed, failed_with, qemu};

/// Maximum number of CPU flags that a message names.
const MAX_NAMED_FLAGS: usize = 4;

/// The payload of [`super::wire::MigrationHello`], as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestHardware {
    /// The width of the CPU's physical addresses, by which QEMU also places the PCI window. Known only on x86.
    address_bits: Option<u64>,
    /// The digests of the read-only disks, by their paths.
    disks: BTreeMap<String, String>,
}

impl Migrator {
    /// Describes the hardware of the process `pid`. Returns `None` if the order has changed before that.
    pub(super) fn hardware(
        &self,
        order: &MigrationOrder,
        pid: i32,
        guest: &GuestProfile,
    ) -> Result<Option<GuestHardware>, MigrationFailure> {
        let mut hardware = GuestHardware::default();
        let mut monitor = self.monitor(pid)?;
        if !guest.cpu.is_empty() {
            hardware.address_bits = qemu::address_bits(&mut monitor).map_err(failed)?;
        }
        let images = drives::read_only_images(&mut monitor).map_err(failed)?;
        // QEMU serves one client at a time, so release its monitor before hashing disks that may be large.
        drop(monitor);

        let storage = SharedStorage::of_runner(&Runner::of(&guest.booted)).map_err(failed)?;
        let directory = self.directory();
        for image in images {
            let name = image.to_string_lossy();
            let path = directory.join(&image);
            let is_copied = order.copy.is_some() && path.parent() == Some(&directory);
            let is_shared = storage.as_ref().is_some_and(|storage| path.starts_with(&storage.mount_point));
            if is_copied || is_shared || VolumeDir::is_runtime_disk(&name) {
                continue;
            }

            match digests::digest_of(self.run_dir(), &path, || self.has_order(order)) {
                Ok(Some(digest)) => _ = hardware.disks.insert(name.into_owned(), digest),
                Ok(None) => return Ok(None),
                // The image is not a file but the address of a server, such as `nbd://HOST`.
                Err(error) if error.kind() == io::ErrorKind::NotFound && name.contains(':') => {}
                Err(error) => return Err(failed_with(&format!("cannot read the disk {}: {error}", word(&image)))),
            }
        }
        Ok(Some(hardware))
    }
}

impl GuestHardware {
    /// Omits the only disk for which an equivalent runner may have another path. QEMU sends the firmware with the memory.
    pub(super) fn omit_replaced_firmware(&mut self, target: &Self) {
        self.disks.retain(|path, _| target.disks.contains_key(path));
    }

    /// Checks that the `target` has the same disks and address width as this source.
    pub(super) fn check_target(&self, target: &Self) -> Result<(), MigrationFailure> {
        if let Some((own, other)) = self.address_bits.zip(target.address_bits).filter(|(own, other)| own != other) {
            return Err(failed_with(&format!(
                "the guest's physical addresses have {own} bits, but would have {other} on the target\n\
                 hint: append \",host-phys-bits-limit={}\" to the cpuModel of the VM or the cluster (set it to \"host\" first if it is null)",
                own.min(other)
            )));
        }
        match self.disks.iter().find(|(path, digest)| target.disks.get(*path) != Some(digest)) {
            None => Ok(()),
            Some((path, _)) => Err(failed_with(&format!(
                "the read-only disk {} has other contents on the target\n\
                 hint: build the VM on one machine and copy it to all hosts",
                word(path)
            ))),
        }
    }
}

/// Checks that the `target` has all CPU features of the `source`.
pub(super) fn check_cpu(source: &CpuFeatures, target: &CpuFeatures) -> Result<(), MigrationFailure> {
    let missing = source.iter().find_map(|(word, bits)| {
        let missing = bits & !target.get(word).unwrap_or(&0);
        (missing != 0).then(|| format!("CPUID {word}, bits {missing:#x}"))
    });
    let Some(bits) = missing else { return Ok(()) };
    let flags: Vec<_> = cpu_flags::missing(source, target).take(MAX_NAMED_FLAGS).collect();
    let hint = "set the cpuModel of the VM or the cluster to a model that all hosts support";
    if flags.is_empty() {
        return Err(failed_with(&format!("the target lacks a CPU feature that the guest has ({bits})\nhint: {hint}")));
    }
    Err(failed_with(&format!(
        "the target lacks CPU features that the guest has: {} ({bits})\nhint: {hint}, or append \",-{}\" to it",
        flags.join(", "),
        flags.join(",-")
    )))
}
