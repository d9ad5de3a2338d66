//! What each reason says, and what would remove it.

use std::fmt;

use blixard_model::types::{InstanceId, Need};

use super::UnfitReason;
use crate::schedule::placement::neighbours::Tenancy;
use crate::state::StartBlocker;

impl fmt::Display for UnfitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotRegistered => write!(f, "has not registered yet"),
            Self::Witness => write!(f, "is a witness, which runs no VMs"),
            Self::NoFence { why } => write!(f, "has no fence, which automatic failover requires: {why}"),
            Self::NotArmed => write!(f, "has no lease"),
            Self::OldFence => write!(f, "has a fence that is too old for this VM; drain and reboot the host"),
            Self::Blocked(StartBlocker::RunnerInUse(user)) => write!(f, "its runner is still in use by {user}"),
            Self::Blocked(StartBlocker::FailedRelease) => {
                write!(f, "it exists only in a release that failed or was rolled back")
            }
            Self::Blocked(StartBlocker::WaitingUpdate) => {
                write!(f, "it exists only in an update that would drop the root volume, which waits for a user")
            }
            Self::Leaving => write!(f, "is being removed"),
            Self::Cordoned => write!(f, "is cordoned"),
            Self::Draining => write!(f, "is drained"),
            Self::Rebooting => write!(f, "is drained for a reboot"),
            Self::NotAlive { .. } => write!(f, "is unreachable"),
            Self::System { has, needs } => write!(f, "is {has}, needs {needs}"),
            Self::Pinned { on } => write!(f, "the VM is pinned to {on}"),
            Self::NoKvm => write!(f, "has no /dev/kvm, which is required unless kvm = false"),
            Self::Hypervisor { needs } => write!(f, "does not support {needs}"),
            Self::Label { key, has: Some(has), needs } => write!(f, "label {key} is {has:?}, needs {needs:?}"),
            Self::Label { key, has: None, needs } => write!(f, "has no label {key}, needs {needs:?}"),
            Self::Lacks(Need::Bridge(name)) => write!(f, "has no bridge {name}"),
            Self::Lacks(Need::Link(name)) => write!(f, "has no network interface {name}"),
            Self::Lacks(Need::File(path)) => write!(f, "has no file {path} that VMs can read"),
            Self::Lacks(Need::Directory(path)) => write!(f, "has no directory {path} that VMs can read"),
            Self::Lacks(Need::Mount(path)) => {
                write!(f, "has no usable shared storage at {path}; see `journalctl -u 'blixard-mount-*'` there")
            }
            Self::Lacks(Need::Reset) => {
                write!(
                    f,
                    "has no fence that can reset it; set fence.watchdog to a device with magic close, and reboot the host"
                )
            }
            Self::Lacks(Need::Network(name)) => write!(f, "has not set up the private network {name}"),
            Self::Lacks(Need::Usb(device)) => write!(f, "has no USB device {device} that VMs can use"),
            Self::CutOff(peer) => write!(f, "its tunnel to {peer} does not work"),
            Self::Unplugged(lan) => write!(f, "has no carrier on the network {lan}"),
            Self::CannotFilter => write!(f, "cannot install firewall rules"),
            Self::DiskFull => write!(f, "its disk is full"),
            Self::DiskStalled => write!(f, "its disk has stalled"),
            Self::NoDefaultBridge => write!(f, "lacks its default bridge"),
            Self::NoRunner(_) => write!(f, "cannot fetch the runner"),
            Self::Cpus { needs, free, total } => write!(f, "{free} of {total} CPUs free, needs {needs}"),
            Self::OvercommittedCpus { needs, free, total, cpus } => {
                write!(f, "{free} of {total} vCPUs free ({cpus} CPUs, overcommitted), needs {needs}")
            }
            Self::TooManyVcpus { needs, cpus } => write!(f, "has only {cpus} CPUs, needs {needs} for one instance"),
            Self::Memory { needs, free, total } => write!(f, "{free} of {total} MiB memory free, needs {needs} MiB"),
            Self::Disk { needs, total: 0, .. } => write!(f, "offers no disk space, needs {needs} MiB"),
            Self::Disk { needs, free, total } => write!(f, "{free} of {total} MiB disk free, needs {needs} MiB"),
            Self::NoAddress { network } => write!(f, "network {network} has no free address; extend its address range"),
            Self::Volumes { on } => write!(f, "the instance's volumes are on {on}"),
            Self::CopyOutOfSync => write!(f, "its copy of the instance's volumes is not in sync"),
            Self::VolumesLeaving => write!(f, "the instance's volumes are moving to another host"),
            Self::AntiAffinity(other, Tenancy::Running | Tenancy::Leaving) => write!(f, "runs {other} (anti-affinity)"),
            Self::AntiAffinity(other, Tenancy::Home) => write!(f, "is the only host of {other} (anti-affinity)"),
            Self::AntiAffinity(other, Tenancy::Standby) => write!(f, "is the standby of {other} (anti-affinity)"),
            Self::Affinity(vm) => write!(f, "does not run {vm} (affinity)"),
            Self::FailoverReserve { losing } => write!(f, "its free capacity is reserved for the failure of {losing}"),
        }
    }
}

impl UnfitReason {
    /// Returns what would let the instance `id` run on `host`, as far as this reason is concerned.
    pub fn remedy(&self, id: &InstanceId, host: &str) -> String {
        match self {
            Self::NotRegistered | Self::NotAlive { .. } => format!("start {host} and its agent"),
            Self::NoFence { .. } | Self::NotArmed => format!("see `blixard doctor {host}`, or set failover to manual"),
            Self::OldFence | Self::Lacks(Need::Reset) => format!("run `blixard rollout reboot {host}`"),
            Self::Witness => format!("use another host; resources.reserve.cpus leaves {host} no CPUs for VMs"),
            Self::Leaving => "add another host".to_owned(),
            Self::Cordoned | Self::Draining => format!("run `blixard node uncordon {host}`"),
            Self::Rebooting => format!("wait until {host} has rebooted"),
            Self::System { has, .. } => format!("build the VM for {has}"),
            Self::NoKvm => format!("enable KVM on {host}, or set kvm = false"),
            Self::Pinned { .. } => "change or remove the VM's host option".to_owned(),
            Self::Hypervisor { needs } => format!("add {needs} to resources.hypervisors on {host}"),
            Self::Label { key, needs, .. } => format!("give {host} the label {key} = {needs:?}, or change requires"),
            Self::Lacks(Need::Bridge(name) | Need::Link(name) | Need::File(name) | Need::Mount(name)) => {
                format!("provide {name} on {host}")
            }
            Self::Lacks(Need::Directory(path)) => format!("provide {path} on {host}, readable by the VM user"),
            Self::Lacks(Need::Network(_)) => {
                format!("set services.blixard.tunnel.enable on {host}, or see `blixard status`")
            }
            Self::Lacks(Need::Usb(_)) => {
                format!(
                    "plug the device into {host}, and check that its services.blixard.usbDevices has the id; or \
                     remove it from image.usb"
                )
            }
            Self::CutOff(_) => "repair the tunnel as `blixard status` describes".to_owned(),
            Self::Unplugged(_) => format!("check the cable and the switch port of {host}"),
            Self::CannotFilter => format!("see `journalctl -u blixard-taps` on {host}"),
            Self::DiskFull => format!("free some disk space on {host}"),
            Self::DiskStalled => format!("look for disk errors in `journalctl -k` on {host}"),
            Self::NoDefaultBridge => format!("create the bridge that vms.bridge names on {host}"),
            Self::NoRunner(runner) => format!(
                "switch {host} to the current configuration, or run `nix-copy-closure --to {host} {runner}` on a host that has it"
            ),
            Self::Cpus { needs, free, .. } | Self::OvercommittedCpus { needs, free, .. } => {
                format!("free {} more vCPUs on {host}, or overcommit its CPUs", needs - free)
            }
            Self::TooManyVcpus { cpus, .. } => format!("give the VM at most {cpus} vCPUs"),
            Self::Memory { needs, total, .. } if needs > total => {
                format!("reduce the VM's memory by {} MiB, or add memory to {host}", needs - total)
            }
            Self::Disk { total: 0, .. } => format!(
                "give {host} a working, persistent disk for its volumes, as `blixard doctor {host}` describes; a guest \
                 without data can set stateless = true"
            ),
            Self::Disk { needs, total, .. } if needs > total => {
                format!("reduce the VM's volumes by {} MiB, or add disk space to {host}", needs - total)
            }
            Self::Memory { needs, free, .. } => format!("free {} MiB more memory on {host}", needs - free),
            Self::Disk { needs, free, .. } => format!("free {} MiB more disk space on {host}", needs - free),
            Self::NoAddress { .. } => "extend the network's address range".to_owned(),
            Self::Volumes { on } => {
                format!("run `blixard vm move {id} --to {host}`, which copies them if {on} is reachable")
            }
            Self::CopyOutOfSync => "wait for the resync".to_owned(),
            Self::VolumesLeaving => format!("wait for the move, or run `blixard vm move {id} --cancel`"),
            Self::Blocked(StartBlocker::RunnerInUse(user)) => format!("wait until {user} is updated"),
            Self::Blocked(StartBlocker::FailedRelease) => format!("run `blixard vm update {}`", id.vm),
            Self::Blocked(StartBlocker::WaitingUpdate) => format!(
                "to keep using the data, set stateless = false; to start without it, run `blixard vm update {}`",
                id.vm
            ),
            Self::AntiAffinity(other, Tenancy::Leaving) => format!("wait until {other} has left"),
            Self::AntiAffinity(other, _) if other.vm == id.vm => "add a host, or remove a replica".to_owned(),
            Self::AntiAffinity(other, _) => format!("move {other}, or make the rule a preference"),
            Self::Affinity(vm) => format!("move an instance of {vm} to {host}, or make the rule a preference"),
            Self::FailoverReserve { .. } => "add capacity, or turn off reserveFailoverCapacity".to_owned(),
        }
    }
}
