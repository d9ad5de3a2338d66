//! The preparation of a VM's start: first as root, then as the VM user.

use std::collections::BTreeSet;
use std::error::Error;
use std::{fs, io};

use blixard_model::command::InstancePhase;
use blixard_model::types::InstanceId;
use blixard_model::unit::Incoming;
use blixard_sys::{boot_time, error_chain};

use super::error::{LauncherError, RefusedStart};
use super::migration::Reception;
use super::{Start, devices, file_error, shared_storage, workdir};
use crate::account::{self, AccountError, AccountIds};
use crate::files::fd_link;
use crate::guest::{cloud_init, credentials, directory_shares, login, saved_files, shares, socket_access};
use crate::import::seed;
use crate::net::tap::{TapError, Taps};
use crate::relay::{self, RelayError};
use crate::run_dir::{FileError, InstalledVm, Lifetime, RunDir};
use crate::runner::Runner;
use crate::runner::script::boot_files::BootFiles;
use crate::runner::script::qemu::StartMode;
use crate::volumes::{VolumeDir, label, resize};
use crate::{guest_monitor, net, shell};

/// Performs the privileged setup, drops root, and then provides the guest's credentials, saved files, login key and
/// volumes. A guest that is `incoming` brings its volumes along.
pub(super) fn prepare_vm(
    run_dir: &RunDir,
    installed: &InstalledVm,
    incoming: Option<Incoming>,
) -> Result<Start, LauncherError> {
    let InstalledVm { unit, work_dir, .. } = installed;
    let instance = &unit.instance;
    let launch = Launch::begin(run_dir, installed)?;

    let storage = shared_storage::declared(unit)?;
    // The note of a VM that has moved to shared storage still lists its local images, so it must not be checked.
    let has_local_volumes = storage.is_none() && incoming.is_none();
    let noted_images = if has_local_volumes { launch.verify_volumes()? } else { BTreeSet::new() };
    launch.volumes.create_directory(instance, &launch.ids).map_err(LauncherError::Directory)?;
    if !noted_images.is_empty() {
        workdir::check_disk(installed, &launch.ids)?;
    }

    // This can put the copy out of sync, so it follows the checks: if the volumes are missing or have failed, the
    // instance needs its copy.
    let mode = launch
        .request_relay_permission()
        .map_err(|source| RefusedStart::CopyInSync { name: instance.to_string(), source })?;

    launch.record_boot(incoming.as_ref()).map_err(file_error(instance))?;
    let reception = incoming.map(|incoming| launch.open_reception(incoming)).transpose()?;
    run_dir.expire(instance, Lifetime::Boot).map_err(file_error(instance))?;

    let login_key = login::generate_key(run_dir, instance, &launch.runner);
    // Check the runner before creating any device, and while a failure can still be recorded.
    launch.check_runner()?;
    if has_local_volumes {
        seed::create_missing(&launch.runner, work_dir, &launch.ids).map_err(|error| launch.start_error(error))?;
    }
    launch.create_devices()?;

    // These steps are the last that run as root.
    let saved_files = saved_files::read(&run_dir.vm_files(instance), 0);
    let successor = run_dir.vm_successor(instance).read().map_err(file_error(instance))?;
    if let Some(storage) = &storage {
        shared_storage::admit(run_dir, unit, storage, &launch.ids, reception.is_some())?;
    }
    socket_access::grant_root_access(run_dir, &launch.runner, work_dir, &launch.ids);
    launch.become_vm_user()?;

    launch.check_shares()?;
    launch.install_credentials_and_cloud_init()?;
    saved_files::install(&launch.runner, work_dir, unit.generation, successor, saved_files)
        .map_err(file_error(instance))?;
    // The guest can run without a login key.
    if let Err(error) = login::install(work_dir, login_key) {
        eprintln!("blixard launcher: cannot install the `blixard ssh` key for {instance}: {error}");
    }
    if let Some(storage) = storage {
        storage.prepare(instance, work_dir).map_err(|error| launch.start_error(error))?;
    }

    if let Some(reception) = reception {
        return Ok(Start::Reception(reception));
    }
    launch.adjust_images(&noted_images);
    Ok(Start::Boot(mode))
}

/// A VM that is about to start, with what the steps of its preparation share.
struct Launch<'a> {
    run_dir: &'a RunDir,
    installed: &'a InstalledVm,
    instance: &'a InstanceId,
    runner: Runner,
    volumes: VolumeDir,
    ids: AccountIds,
}

impl<'a> Launch<'a> {
    /// Looks up the VM user, and gains access to the VM's working directory.
    fn begin(run_dir: &'a RunDir, installed: &'a InstalledVm) -> Result<Self, LauncherError> {
        let instance = &installed.unit.instance;
        let ids = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
            .map_err(|source| LauncherError::Account { name: instance.to_string(), source })?;
        let data_dir = installed.work_dir.ancestors().nth(2).expect("it is in a data directory");
        let runner = Runner::of(&installed.unit.runner);
        let launch = Self { run_dir, installed, instance, runner, volumes: VolumeDir::new(data_dir), ids };

        // The directory is accessible to its group, and root has no additional rights there.
        launch.ids.join_groups().map_err(|source| launch.account_error(source))?;
        workdir::repair_ownership(&installed.work_dir, &launch.ids).map_err(|source| launch.work_dir_error(source))?;
        Ok(launch)
    }

    /// Checks the local volumes against their note, and returns the images that it lists.
    fn verify_volumes(&self) -> Result<BTreeSet<String>, LauncherError> {
        self.volumes.verify(self.instance, &self.runner).map_err(LauncherError::Volumes)
    }

    /// Returns once the relay allows the start. Unless QEMU can start paused, that puts the copy of the volumes out of
    /// sync.
    fn request_relay_permission(&self) -> Result<StartMode, RelayError> {
        let can_start_paused = self.runner.uses_hypervisor("qemu")
            && self.runner.qemu_script().is_some_and(|script| script.can_start_paused());
        if can_start_paused {
            return relay::start(self.run_dir, self.instance);
        }
        relay::diverge(self.run_dir, self.instance)?;
        Ok(StartMode::Running)
    }

    /// Records the runner that the guest boots from, which a migration needs to know, and the guest's first phase.
    fn record_boot(&self, incoming: Option<&Incoming>) -> Result<(), FileError> {
        let booted = incoming.map_or(&self.installed.unit.runner, Incoming::runner);
        self.run_dir.vm_boot_files(self.instance).write(&BootFiles::named_in(&Runner::of(booted)))?;
        self.run_dir.vm_booted(self.instance).write(booted)?;

        // The guest may be paused before its first check. One that arrives brings its own record, or is from a
        // released agent.
        let phase = if incoming.is_some() { InstancePhase::Running } else { InstancePhase::Starting };
        self.run_dir.vm_readiness(self.instance).write(&phase)
    }

    fn open_reception(&self, incoming: Incoming) -> Result<Reception, LauncherError> {
        Reception::open(incoming, self.instance, &self.volumes, &self.ids)
            .map_err(|source| LauncherError::Reception { name: self.instance.to_string(), source })
    }

    fn check_runner(&self) -> Result<(), LauncherError> {
        let program = self.runner.run_program();
        fs::metadata(&program).map(drop).map_err(|source| LauncherError::NoRunner { program, source })
    }

    /// Creates the taps and the other devices, and requests the guest monitor if the VM needs it.
    fn create_devices(&self) -> Result<(), LauncherError> {
        self.create_taps()?;
        devices::set_up(self.run_dir, self.installed, &self.ids)
            .map_err(|source| LauncherError::Devices { name: self.instance.to_string(), source })?;

        if let Err(error) = guest_monitor::request(self.run_dir, &self.installed.unit) {
            eprintln!("blixard launcher: {} will not resume automatically after a full disk: {error}", self.instance);
        }
        Ok(())
    }

    /// Creates the taps once their bridges exist, and waits until the network service filters them.
    fn create_taps(&self) -> Result<(), LauncherError> {
        let taps = Taps::from_runner(&self.runner).map_err(|source| self.tap_error(source))?;
        net::start::await_bridges(self.run_dir, &taps).map_err(|error| self.start_error(error))?;

        let began = boot_time::now();
        taps.create(self.ids.uid, self.installed.bridge.as_deref()).map_err(|source| self.tap_error(source))?;
        net::start::await_rules(self.run_dir, &self.installed.unit, &taps, began)
            .map_err(|error| self.start_error(error))
    }

    /// Drops root, and removes the descriptor links that an earlier run has left in the working directory.
    fn become_vm_user(&self) -> Result<(), LauncherError> {
        self.ids.drop_privileges().map_err(|source| self.account_error(source))?;
        fd_link::remove_all(&self.installed.work_dir).map_err(|source| self.work_dir_error(source))
    }

    /// Checks the runner's shares as the VM user.
    fn check_shares(&self) -> Result<(), LauncherError> {
        for denied in directory_shares::check_access(&self.runner).map_err(LauncherError::Directories)? {
            eprintln!(
                "blixard launcher: the guest cannot read the shared file {}, because the VM user cannot",
                shell::word(denied)
            );
        }
        shares::check_served(&self.runner, &self.installed.work_dir).map_err(|error| self.start_error(error))
    }

    fn install_credentials_and_cloud_init(&self) -> Result<(), LauncherError> {
        let InstalledVm { unit, work_dir, .. } = self.installed;
        let disk = credentials::read(&self.runner, unit).map_err(|error| self.start_error(error))?;
        credentials::install(work_dir, disk).map_err(|error| self.start_error(error))?;
        cloud_init::install(&self.runner, unit, work_dir).map_err(|error| self.start_error(error))
    }

    /// Gives the images their declared sizes and labels. Errors are only logged, because the guest can run with a
    /// smaller image, which the agent reports.
    fn adjust_images(&self, noted_images: &BTreeSet<String>) {
        let work_dir = &self.installed.work_dir;
        let declared = self.runner.declared_volumes().unwrap_or_default();
        for error in resize::resize(work_dir, &declared, noted_images) {
            eprintln!("blixard launcher: {}", error_chain(&error));
        }
        for error in label::label_images(work_dir, &self.runner) {
            eprintln!("blixard launcher: {}", error_chain(&error));
        }
    }

    fn start_error(&self, source: impl Into<Box<dyn Error + Send + Sync>>) -> LauncherError {
        LauncherError::Start { name: self.instance.to_string(), source: source.into() }
    }

    fn account_error(&self, source: AccountError) -> LauncherError {
        LauncherError::Account { name: self.instance.to_string(), source }
    }

    fn tap_error(&self, source: TapError) -> LauncherError {
        LauncherError::Taps { name: self.instance.to_string(), source }
    }

    fn work_dir_error(&self, source: io::Error) -> LauncherError {
        LauncherError::WorkDir { path: self.installed.work_dir.clone(), source }
    }
}
