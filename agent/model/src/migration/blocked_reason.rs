//! The reasons why a guest cannot migrate that are known in advance. Append new variants at the end: the position is
//! part of the encoding.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::{Hypervisor, NodeName};

/// What a host has found in the runner of a QEMU guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mobility {
    /// The guest sees its host's CPU, so it needs the same CPU model on the target.
    HostCpu,
    NamedCpu,
    Blocked(Blocker),
}

/// A part of a runner that cannot migrate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Blocker {
    /// The script does not end by executing QEMU with a QMP socket, or loads a saved state itself.
    Script,
    NinePShare,
    HostShare,
    Passthrough,
    ScratchVolume,
    OldQemu,
}

/// A host's CPU.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostCpu {
    /// The vendor and the model numbers, separated by slashes. Unlike the flags, they do not change with the kernel.
    pub model: String,
    /// The x86-64 microarchitecture level; 0 on other architectures.
    pub level: u8,
}

impl HostCpu {
    pub fn vendor(&self) -> &str {
        self.model.split_once('/').map_or(&self.model, |(vendor, _)| vendor)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlockedReason {
    FeatureLevel,
    Hypervisor(Hypervisor),
    Pinned,
    NotRunning,
    /// The host has not reported the runner's [`Mobility`].
    Unexamined,
    Runner(Blocker),
    UpdatePending,
    /// The volumes have no copy, and the drain does not make one.
    LocalVolumes,
    /// The hypervisor's writes cannot be mirrored.
    Unmirrored,
    NoTarget,
    OldFence(NodeName),
    /// This target has another CPU. The number is the highest x86-64 level that all hosts support, or 0.
    Cpu(NodeName, u8),
    /// Its migrations have failed too often, or for a lasting reason.
    Failed,
    /// Under KVM a guest sees its host's vendor with any model, and its kernel has set itself up for that.
    CpuVendor(NodeName),
    /// This target reports that it cannot fetch a runner of the guest. The state never has this reason.
    RunnerMissing(NodeName),
}

/// A hint is on a line of its own.
impl fmt::Display for BlockedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cause, hint) = match self {
            Self::FeatureLevel => (
                format!("the cluster is below feature level {}", super::SINCE),
                "upgrade Blixard on all hosts; `blixard status` shows when the level rises".to_owned(),
            ),
            Self::Hypervisor(hypervisor) => {
                (format!("it runs under {hypervisor}"), "set microvm.hypervisor = \"qemu\"".to_owned())
            }
            Self::Pinned => return f.write_str("it is pinned to its host"),
            Self::NotRunning => return f.write_str("it is not running"),
            Self::Unexamined => return f.write_str("its host has not examined its runner"),
            Self::Runner(blocker) => return blocker.fmt(f),
            Self::UpdatePending => {
                return f.write_str("it has a pending update, which a restart applies unless it is held");
            }
            Self::LocalVolumes => (
                "its volumes stay on its host".to_owned(),
                "pass --with-volumes, or set volumes.moveOnDrain or volumes.replicas = 2".to_owned(),
            ),
            Self::Unmirrored => {
                ("its writes cannot be mirrored".to_owned(), "`blixard status` shows the relay's error".to_owned())
            }
            Self::NoTarget => return f.write_str("no other host can run it"),
            Self::OldFence(host) => (format!("the running fence of {host} is too old"), format!("reboot {host}")),
            Self::Cpu(host, level) => {
                let model = if *level > 1 { format!("\"x86-64-v{level}\"") } else { "a common model".to_owned() };
                (
                    format!("it uses its host's CPU model, and {host} has another"),
                    format!(
                        "set the VM's cpuModel, or services.blixard.cpuModel, to {model}, which restarts the VM once"
                    ),
                )
            }
            Self::CpuVendor(host) => return write!(f, "the CPU of {host} is from another vendor"),
            Self::RunnerMissing(host) => (
                format!("{host} cannot fetch its runner, or lacks its bridge"),
                "`blixard status` shows the fix".to_owned(),
            ),
            Self::Failed => ("its migration has failed".to_owned(), "`blixard events` shows why".to_owned()),
        };
        write!(f, "{cause}\nhint: {hint}")
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Script => {
                "its runner does not start QEMU as microvm.nix does\nhint: keep microvm.socket, and pass no -incoming"
            }
            Self::NinePShare => {
                "it has a 9p share\nhint: share the Nix store with proto = \"virtiofs\", and keep other data on a volume"
            }
            Self::HostShare => "it shares a directory of its host\nhint: keep the data on a volume",
            Self::OldQemu => "its QEMU is older than version 10\nhint: build the VM from NixOS 25.11 or later",
            Self::Passthrough => "it uses a device of its host\nhint: remove it from microvm.devices or image.usb",
            Self::ScratchVolume => {
                "it has a scratch volume, which is not copied\nhint: make it an ordinary volume, or use a tmpfs"
            }
        })
    }
}
