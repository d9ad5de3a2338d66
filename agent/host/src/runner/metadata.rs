//! `share/microvm`, where microvm.nix lists what the host must set up.

use std::fs;
use std::path::PathBuf;

use super::{Runner, UnreadableFile, read_lines, read_text};

const HYPERVISOR: &str = "share/microvm/hypervisor";
const VSOCK_CID: &str = "share/microvm/vsock-cid";
const TAPS: &str = "share/microvm/tap-interfaces";
const TAP_FLAGS: &str = "share/microvm/tap-flags";
pub const MACVTAPS: &str = "share/microvm/macvtap-interfaces";
const DEVICES: [&str; 2] = ["share/microvm/pci-devices", "share/microvm/usb-devices"];
/// One directory for each share, with the files `socket` and `source`.
const VIRTIOFS: &str = "share/microvm/virtiofs";
/// The link to the guest's system, which exists if the guest uses the host's store.
pub(super) const SYSTEM: &str = "share/microvm/system";

/// A virtiofs share that a runner declares.
pub struct VirtiofsShare {
    pub tag: String,
    pub source: PathBuf,
    /// Relative to the VM's working directory, unless it is absolute.
    pub socket: PathBuf,
}

impl Runner {
    /// Returns whether the guest is a NixOS system with a service of this name.
    pub fn has_service(&self, name: &str) -> bool {
        self.path().join(SYSTEM).join(format!("etc/systemd/system/{name}.service")).symlink_metadata().is_ok()
    }

    /// Returns the name of the hypervisor, unless the runner is a plain script.
    pub fn hypervisor(&self) -> Option<String> {
        self.text(HYPERVISOR).map(|name| name.trim().to_owned())
    }

    pub fn uses_hypervisor(&self, name: &str) -> bool {
        self.hypervisor().is_some_and(|own| own == name)
    }

    pub fn vsock_cid(&self) -> Option<u32> {
        self.text(VSOCK_CID)?.trim().parse().ok()
    }

    /// Returns the names of the taps, separated by white space.
    ///
    /// # Errors
    /// The list cannot be read.
    pub fn tap_names(&self) -> Result<String, UnreadableFile> {
        self.read(TAPS).map(Option::unwrap_or_default)
    }

    /// Returns the flags of all taps, separated by white space.
    ///
    /// # Errors
    /// The list cannot be read.
    pub fn tap_flags(&self) -> Result<String, UnreadableFile> {
        self.read(TAP_FLAGS).map(Option::unwrap_or_default)
    }

    /// Returns one line for each macvtap: its name, MAC address, link and mode.
    ///
    /// # Errors
    /// The list cannot be read.
    pub fn macvtap_lines(&self) -> Result<String, UnreadableFile> {
        self.read(MACVTAPS).map(Option::unwrap_or_default)
    }

    /// Returns the PCI and USB devices that are passed through.
    pub fn devices(&self) -> Vec<String> {
        DEVICES.iter().flat_map(|list| read_lines(&self.0.join(list))).collect()
    }

    pub fn virtiofs_shares(&self) -> Vec<VirtiofsShare> {
        let share = |entry: fs::DirEntry| {
            let path_in = |file| PathBuf::from(read_text(&entry.path().join(file)).unwrap_or_default().trim());
            let tag = entry.file_name().to_string_lossy().into_owned();
            VirtiofsShare { tag, source: path_in("source"), socket: path_in("socket") }
        };
        fs::read_dir(self.0.join(VIRTIOFS)).into_iter().flatten().flatten().map(share).collect()
    }
}
