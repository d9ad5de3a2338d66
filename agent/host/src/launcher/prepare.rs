//! The preparation of a VM's start: first as root, then as the VM user, and last in the VM's view.

use std::collections::BTreeSet;
use std::error::Error;
use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

use blixard_model::command::InstancePhase;
use blixard_model::types::InstanceId;
use blixard_model::unit::IncomingGuest;
use blixard_sys::{boot_time, error_chain};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use super::error::{LauncherError, RefusedStart};
use super::migration::Reception;
use super::ready::StartNotifier;
use super::{Start, data_dir_of, devices, file_error, revocation, shared_storage, workdir};
use crate::account::{self, AccountError, AccountIds};
use crate::confinement::{Confinement, Gap, GapRecord};
use crate::files::fd_link;
use crate::guest::{cloud_init, credentials, directory_shares, login, saved_files, shares, socket_access};
use crate::import::seed;
use crate::net::tap::{TapError, Taps};
use crate::relay::{self, RelayError};
use crate::run_dir::{FileError, FileLifetime, InstalledVm, RunDir};
use crate::runner::Runner;
use crate::runner::host_paths::UnknownPaths;
use crate::runner::script::boot_files::BootFiles;
use crate::runner::script::qemu::StartMode;
use crate::volumes::{VolumeDir, label, resize};
use crate::{guest_monitor, net, shell};

/// A VM's taps get this id plus that of its process as their group. The range is unused; see systemd's `UIDS-GIDS.md`.
const FIRST_TAP_GROUP: u32 = 0x7000_0000;

/// Performs the privileged setup, drops root, and then provides the guest's credentials, saved files, login key and
/// volumes. A guest that is `incoming` brings its volumes along. The process is then confined.
pub(super) fn prepare_vm(
    run_dir: &RunDir,
    installed: &InstalledVm,
    incoming: Option<IncomingGuest>,
) -> Result<(Start, StartNotifier), LauncherError> {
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
    // The steps above may have waited for a disk that hung, and the instance may have been placed elsewhere meanwhile.
    revocation::commit(run_dir, instance, unit.generation)?;
    let mut view = launch.plan_view(incoming.as_ref())?;

    // This can put the copy out of sync, so it follows the checks: if the volumes are missing or have failed, the
    // instance needs its copy.
    let mode = launch
        .request_relay_permission()
        .map_err(|source| RefusedStart::CopyInSync { name: instance.to_string(), source })?;

    launch.record_boot(incoming.as_ref()).map_err(file_error(instance))?;
    let reception = incoming.map(|incoming| launch.open_reception(incoming)).transpose()?;
    run_dir.expire(instance, FileLifetime::Boot).map_err(file_error(instance))?;

    let login_key = login::generate_key(run_dir, instance, &launch.runner);
    // Check the runner before creating any device, and while a failure can still be recorded.
    launch.check_runner()?;
    if has_local_volumes {
        seed::create_missing(&launch.runner, work_dir, &launch.ids).map_err(|error| launch.start_error(error))?;
    }
    launch.create_devices()?;

    // These steps are the last that run as root.
    if let Some(storage) = &storage {
        shared_storage::admit(run_dir, unit, storage, &launch.ids, reception.is_some())?;
    }
    launch.install_saved_files()?;
    let gaps = GapRecord::create(run_dir, instance).map_err(file_error(instance))?;
    socket_access::grant_root_access(run_dir, &launch.runner, work_dir, &launch.ids);
    launch.become_vm_user()?;

    launch.check_shares()?;
    launch.install_credentials_and_cloud_init()?;
    // The guest can run without a login key.
    if let Err(error) = login::install(work_dir, login_key) {
        eprintln!("blixard launcher: cannot install the `blixard ssh` key for {instance}: {error}");
    }
    if let Some(storage) = storage {
        storage.prepare(instance, work_dir).map_err(|error| launch.start_error(error))?;
        view.show(storage.directory_of(instance));
    }

    // A guest that arrives has sent its boot notification on its source.
    let awaits_boot = unit.notifies && reception.is_none();
    let notifier = StartNotifier::open(unit, awaits_boot)
        .map_err(|source| LauncherError::Notify { name: instance.to_string(), source })?;
    launch.confine(view, gaps)?;

    if let Some(reception) = reception {
        return Ok((Start::Reception(reception), notifier));
    }
    launch.adjust_images(&noted_images);
    Ok((Start::Boot(mode), notifier))
}

/// A VM that is about to start, with what the steps of its preparation share.
struct Launch<'a> {
    run_dir: &'a RunDir,
    installed: &'a InstalledVm,
    instance: &'a InstanceId,
    runner: Runner,
    volumes: VolumeDir,
    ids: AccountIds,
    /// The group among `ids` that only this VM has, unless the host denies it.
    tap_group: Option<u32>,
}

impl<'a> Launch<'a> {
    /// Looks up the VM user, and gains access to the VM's working directory.
    fn begin(run_dir: &'a RunDir, installed: &'a InstalledVm) -> Result<Self, LauncherError> {
        let instance = &installed.unit.instance;
        let shared = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
            .map_err(|source| LauncherError::Account { name: instance.to_string(), source })?;

        // A host in a user namespace may not have that id.
        let own_group = FIRST_TAP_GROUP + std::process::id();
        let tap_group = shared.with_group(own_group).join_groups().is_ok().then_some(own_group);
        let ids = tap_group.map_or_else(|| shared.clone(), |group| shared.with_group(group));

        let runner = Runner::of(&installed.unit.runner);
        let volumes = VolumeDir::new(data_dir_of(&installed.work_dir));
        let launch = Self { run_dir, installed, instance, runner, volumes, ids, tap_group };

        // The directory is accessible to its group, and root cannot override that for writes.
        launch.ids.join_groups().map_err(|source| launch.account_error(source))?;
        workdir::repair_ownership(&installed.work_dir, &launch.ids).map_err(|source| launch.work_dir_error(source))?;
        Ok(launch)
    }

    /// Decides what the hypervisor will see. A guest that arrives runs the script that it has booted from.
    fn plan_view(&self, incoming: Option<&IncomingGuest>) -> Result<Confinement, LauncherError> {
        let runner = incoming.map_or_else(|| self.runner.clone(), |incoming| Runner::of(incoming.runner()));
        let work_dir = &self.installed.work_dir;
        let paths = runner.host_paths_for(&self.instance.vm);
        if let Some(unknown) = &paths.unknown {
            eprintln!("blixard launcher: {}: {}\nhint: {}", self.instance, unknown.consequence(), UnknownPaths::REMEDY);
        }

        let mut view = Confinement::of_runner(self.ids.uid, data_dir_of(work_dir), work_dir, &runner, &paths);
        if self.tap_group.is_none() {
            view.add_gap(Gap::Taps);
        }
        view.attach_to_host();

        let followed = self.ids.run_as(|| view.follow_links()).map_err(|source| self.account_error(source))?;
        followed.map_err(|error| self.start_error(error))?;
        Ok(view)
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
    fn record_boot(&self, incoming: Option<&IncomingGuest>) -> Result<(), FileError> {
        let booted = incoming.map_or(&self.installed.unit.runner, IncomingGuest::runner);
        self.run_dir.vm_boot_files(self.instance).write(&BootFiles::named_in(&Runner::of(booted)))?;
        self.run_dir.vm_booted(self.instance).write(booted)?;

        // The guest may be paused before its first check. One that arrives brings its own record.
        let phase = if incoming.is_some() { InstancePhase::Running } else { InstancePhase::Starting };
        self.run_dir.vm_readiness(self.instance).write(&phase)
    }

    fn open_reception(&self, incoming: IncomingGuest) -> Result<Reception, LauncherError> {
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
        devices::set_up(self.run_dir, self.installed, &self.ids, self.tap_group)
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
        taps.create(self.ids.uid, self.tap_group, self.installed.bridge.as_deref())
            .map_err(|source| self.tap_error(source))?;
        net::start::await_rules(self.run_dir, &self.installed.unit, &taps, began)
            .map_err(|error| self.start_error(error))
    }

    /// Provides the disk with the saved files, which the agent reads as a member of the run directory's group.
    fn install_saved_files(&self) -> Result<(), LauncherError> {
        let InstalledVm { unit, work_dir, .. } = self.installed;
        let saved = saved_files::read(&self.run_dir.vm_files(self.instance), 0);
        let successor = self.run_dir.vm_successor(self.instance).read().map_err(file_error(self.instance))?;
        let agent_group = fs::metadata(self.run_dir.path()).map_err(|error| self.start_error(error))?.gid();

        let installed = self.ids.with_group(agent_group).run_as(|| {
            saved_files::install(&self.runner, work_dir, unit.generation, successor, saved)?;
            saved_files::share_with(work_dir, agent_group)
        });
        installed.map_err(|source| self.account_error(source))?.map_err(file_error(self.instance))
    }

    /// Enters the view, and records what it leaves open.
    fn confine(&self, view: Confinement, record: GapRecord) -> Result<(), LauncherError> {
        let gaps = view.enter().map_err(|error| self.start_error(error))?;
        if let Err(error) = record.write(&gaps) {
            eprintln!("blixard launcher: cannot record the confinement of {}: {error}", self.instance);
        }
        // A stop may come before the runner is executed, and joins the view through `/proc`.
        set_dumpable_behavior(DumpableBehavior::Dumpable).map_err(|error| self.start_error(error))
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
