//! The error type of unit operations.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use blixard_core::fence::FenceRefusal;
use blixard_core::types::{InstanceId, StorePath};
use blixard_core::unit::UnitPhase;

use super::BusError;
use super::switch::LiveSwitchError;
use crate::fence;
use crate::nix::NixError;
use crate::run_dir::FileError;
use crate::volumes::VolumesError;

/// An error while observing or changing units.
#[derive(Debug, thiserror::Error)]
pub enum UnitsError {
    #[error(transparent)]
    Volumes(VolumesError),
    #[error("cannot connect to systemd")]
    Connect { source: BusError },
    #[error("cannot list the units of instances")]
    List { source: BusError },
    #[error("cannot read the directory {}", path.display())]
    ReadDir { path: PathBuf, source: io::Error },
    #[error("cannot use the GC roots of instances")]
    Roots { source: NixError },
    #[error("cannot bring the runner of {instance} into the store")]
    Realise { instance: InstanceId, source: NixError },
    #[error(
        "{instance} has no console now ({cause}). If it doesn't run, see `blixard logs {instance}`. If it runs, it was \
         started without blixard-consoles.service, and `blixard vm restart {instance}` gives it one"
    )]
    Console { instance: InstanceId, cause: io::Error },
    #[error("cannot start {instance}: {runner} has no bin/microvm-run; is it a microVM's runner?")]
    NotARunner { instance: InstanceId, runner: StorePath },
    #[error("cannot use the files of {unit}")]
    Files { unit: String, source: FileError },
    #[error("cannot set the limits of {unit}: does this host have the template?")]
    SetLimits { unit: String, source: BusError },
    #[error("cannot remove the run-time limits of {unit} in {}", path.display())]
    RemoveLimits { unit: String, path: PathBuf, source: io::Error },
    #[error("cannot ask the fence about {unit}")]
    FenceCall { unit: String, source: fence::FenceClientError },
    #[error("the fence refuses {unit}")]
    Refused {
        unit: String,
        #[source]
        refusal: FenceRefusal,
    },
    #[error("cannot start {unit}")]
    Start { unit: String, source: BusError },
    #[error("cannot start {unit}: its job ended as {result:?}; see: journalctl -u {unit}")]
    StartFailed { unit: String, result: String },
    #[error("cannot have systemd reboot this host")]
    Reboot { source: BusError },
    #[error("cannot ask systemd how much {unit} uses")]
    Measure { unit: String, source: BusError },
    #[error(
        "the address of {instance} isn't known on its host: declare where its guest answers, with `ready` or `live`, or ask the \
         guest something from there first"
    )]
    NoAddress { instance: InstanceId },
    #[error(
        "cannot reach {instance} from its host: it has no interface of type \"tap\" or \"bridge\". Add one, set \
         `microvm.vsock.cid`, or use `blixard console {instance}`"
    )]
    NoTap { instance: InstanceId },
    #[error("{instance} doesn't answer at {at}")]
    NoPort { instance: InstanceId, at: SocketAddr, source: io::Error },
    /// The VM keeps running unchanged and must be restarted.
    #[error("the guest of {instance} can't take its new system while it runs")]
    LiveSwitch { instance: InstanceId, source: LiveSwitchError },
    #[error("cannot send a signal to {unit}")]
    Signal { unit: String, source: BusError },
    #[error("cannot {action} {instance}: see `journalctl -u {unit}` on its host")]
    Pause { action: &'static str, instance: InstanceId, unit: String },
    #[error("cannot stop {unit}")]
    Stop { unit: String, source: BusError },
    #[error("cannot stop {unit}: after its job ended as {result:?} it is {phase:?}; see: journalctl -u {unit}")]
    StopFailed { unit: String, result: String, phase: UnitPhase },
}
