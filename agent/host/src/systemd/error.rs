//! The error type of unit operations.

use std::io;
use std::path::PathBuf;

use blixard_model::fence::FenceRefusal;
use blixard_model::types::{InstanceId, StorePath};
use blixard_model::unit::UnitPhase;

use super::BusError;
use super::switch::LiveSwitchError;
use crate::console::serial::MAX_VIEWERS;
use crate::fence;
use crate::guest::network::GuestConnectError;
use crate::nix::NixError;
use crate::run_dir::FileError;
use crate::runner::RUN_PROGRAM;
use crate::volumes::VolumesError;

/// An error while observing or changing units.
#[derive(Debug, thiserror::Error)]
pub enum UnitsError {
    #[error(
        "{unit} did not succeed ({result})\nhint: see `blixard volume jobs`, or `journalctl -u {unit}` on its host"
    )]
    VolumeUnit { unit: String, result: String },
    #[error(
        "cannot take the snapshot of {instance} before its update\n\
         hint: `blixard volume jobs` shows the cause, such as a full disk; fix that, or run `blixard vm rollback {vm}`",
        vm = instance.vm
    )]
    NoSnapshot { instance: InstanceId },
    #[error("the update of {instance} is being rolled back")]
    RollingBack { instance: InstanceId },
    #[error(transparent)]
    Volumes(VolumesError),
    #[error("cannot connect to systemd")]
    Connect { source: BusError },
    #[error("cannot list instance units")]
    List { source: BusError },
    #[error("cannot read the directory {}", path.display())]
    ReadDir { path: PathBuf, source: io::Error },
    #[error("cannot access the GC roots of instances")]
    Roots { source: NixError },
    #[error("cannot fetch the runner of {instance}")]
    Realise { instance: InstanceId, source: NixError },
    #[error(
        "{instance} has no console ({cause})\n\
         hint: if the instance is not running, see `blixard logs {instance}`; if it is running, it was started \
         without blixard-consoles.service, so run `blixard vm restart {instance}`"
    )]
    Console { instance: InstanceId, cause: io::Error },
    #[error(
        "cannot open the console of {instance}: the limit of {} viewers is reached\n\
         hint: close another console session, or run `blixard logs {instance} --follow`",
        MAX_VIEWERS
    )]
    ConsoleFull { instance: InstanceId },
    #[error(
        "cannot start {instance}: {runner} has no {RUN_PROGRAM}\nhint: check that the store path is a microVM runner"
    )]
    NotARunner { instance: InstanceId, runner: StorePath },
    #[error("cannot access the files of {unit}")]
    Files { unit: String, source: FileError },
    #[error("cannot set the limits of {unit}\nhint: check that this host has the unit template")]
    SetLimits { unit: String, source: BusError },
    #[error("cannot remove the runtime limits of {unit} in {}", path.display())]
    RemoveLimits { unit: String, path: PathBuf, source: io::Error },
    #[error("fence request for {unit} failed")]
    FenceCall { unit: String, source: fence::FenceClientError },
    #[error("the fence refused {unit}")]
    Refused {
        unit: String,
        #[source]
        refusal: FenceRefusal,
    },
    #[error("cannot start {unit}")]
    Start { unit: String, source: BusError },
    #[error("cannot start {unit}: the job result is {result:?}\nhint: see `journalctl -u {unit}` on its host")]
    StartFailed { unit: String, result: String },
    #[error("cannot reboot this host through systemd")]
    Reboot { source: BusError },
    #[error("cannot power this host off through systemd")]
    PowerOffHost { source: BusError },
    #[error("{instance} is suspended, because its host has no lease\nhint: see `blixard status` on that host")]
    Suspended { instance: InstanceId },
    #[error(transparent)]
    GuestPort(#[from] GuestConnectError),
    /// The VM keeps running unchanged and must be restarted.
    #[error("cannot switch {instance} to its new system without a restart")]
    LiveSwitch { instance: InstanceId, source: LiveSwitchError },
    #[error("cannot send a signal to {unit}")]
    Signal { unit: String, source: BusError },
    #[error("cannot {action} {instance}\nhint: see `journalctl -u {unit}` on its host")]
    Pause { action: &'static str, instance: InstanceId, unit: String },
    #[error(
        "cannot resume {instance}: the file system of {image} is still full\n\
         hint: free some space there; the guest then resumes automatically"
    )]
    DiskFull { instance: InstanceId, image: String },
    #[error(
        "cannot resume {instance} yet: a backup or snapshot is copying its volumes\n\
         hint: the guest resumes after that; if the job hangs, run `systemctl stop blixard-hold@{instance}` on its \
         host"
    )]
    HeldForBackup { instance: InstanceId },
    #[error(
        "cannot {action} {instance}: it is migrating, or its volumes are not mirrored yet\nhint: see `blixard status`"
    )]
    HeldByRelay { action: &'static str, instance: InstanceId },
    #[error("cannot resume {instance}: its writes to {image} still fail\nhint: see `blixard status`")]
    DiskError { instance: InstanceId, image: String },
    #[error(
        "cannot release {instance}: its last writes have not reached the shared storage\n\
         hint: see `journalctl -u 'blixard-mount-*'` on its host; restore the mount, or reset the host to discard them"
    )]
    Unsynced { instance: InstanceId },
    #[error("cannot stop {unit}")]
    Stop { unit: String, source: BusError },
    #[error(
        "cannot stop {unit}: the job result is {result:?} and the unit is {phase:?}\nhint: see `journalctl -u {unit}` on its host"
    )]
    StopFailed { unit: String, result: String, phase: UnitPhase },
}
