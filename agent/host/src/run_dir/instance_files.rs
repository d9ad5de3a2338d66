//! The files of an instance in `vms/`: the name, type and lifetime of each, and whether it follows a migrating guest.
//!
//! The other reader or writer of a file may be of an older release, so names, formats and positions never change. The
//! files that a task has too are in [`RunFiles`](super::RunFiles).

use std::net::SocketAddr;
use std::path::PathBuf;

use blixard_model::command::InstancePhase;
use blixard_model::runner_history::RunnerHistory;
use blixard_model::types::{Generation, InstanceId, StorePath};
use blixard_model::unit::ExitRecord;

use super::{ChosenRunner, FileError, InstalledVm, Raw, RunDir, RunFile, remove};
use crate::backup::capture::final_changes::FinalChanges;
use crate::confinement::Gap;
use crate::guest_monitor::guest_io::IoRecord;
use crate::guest_monitor::image::ImageFault;
use crate::guest_monitor::{DiskError, DiskFull};
use crate::health::failures::Failures;
use crate::hypervisor::guest_agent::Thaw;
use crate::launcher::backoff::RestartBackoff;
use crate::migration::MigrationHold;
use crate::runner::script::boot_files::BootFiles;
use crate::systemd::switch::LastSwitch;

/// When a file is removed at the latest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileLifetime {
    /// When the launcher attempts the next start. The relay may then record a hold for that start.
    Hypervisor,
    /// When the fence and the relay have allowed the next start.
    Boot,
    /// When the agent has stopped the instance.
    Placement,
    /// When the agent deletes all that the instance has left on this host.
    Host,
    /// At its own step of a stop, because the order matters.
    Explicit,
}

struct Declaration {
    extension: &'static str,
    lifetime: FileLifetime,
    /// The position that identifies the file in a live migration. A new one takes the next number.
    position: Option<usize>,
}

/// Defines a method of [`RunDir`] for each file, and the list of all files.
macro_rules! instance_files {
    (@position) => { None };
    (@position $position:literal) => { Some($position) };
    ($($(#[$doc:meta])* $name:ident: $content:ty = $extension:literal, $lifetime:ident $(, migrates as $position:literal)?;)*) => {
        impl RunDir {
            $($(#[$doc])*
            pub fn $name(&self, instance: &InstanceId) -> RunFile<$content> {
                RunFile::new(self.instance_file(instance, $extension))
            })*
        }

        const FILES: &[Declaration] = &[$(Declaration {
            extension: $extension,
            lifetime: FileLifetime::$lifetime,
            position: instance_files!(@position $($position)?),
        }),*];
    };
}

instance_files! {
    /// The permission to start the instance, with its parameters.
    vm: InstalledVm = "json", Explicit;
    /// How the last run has ended.
    vm_exit: ExitRecord = "exit.json", Explicit;
    /// The `EnvironmentFile=` of the unit that shares the Nix store.
    vm_store_share: Raw = "store-share", Explicit;
    /// The `EnvironmentFile=` of the unit that shares directories.
    vm_directory_shares: Raw = "directory-shares", Explicit;
    /// The agent creates it before the stop that precedes a snapshot, the launcher fills it, and the next start removes it.
    vm_final_changes: FinalChanges = "final-changes", Explicit;

    /// Exists until the launcher has passed its last check for a revoked start.
    vm_revocable: () = "revocable", Hypervisor;
    /// Exists while the VM is paused by a user.
    vm_paused: () = "paused", Hypervisor, migrates as 4;
    /// Exists while the VM is paused for a backup or snapshot.
    vm_backup_hold: () = "backup-hold", Hypervisor;
    /// Exists while only the relay may resume a guest that starts paused.
    vm_awaits_mirror: () = "awaits-mirror", Hypervisor;
    /// Exists while QEMU has paused the guest for lack of space.
    vm_disk_full: DiskFull = "disk-full", Hypervisor;
    /// Exists once a disk of the guest has returned IO errors.
    vm_disk_error: DiskError = "disk-error", Hypervisor;
    /// Exists while QEMU runs a guest with a writable disk.
    vm_disk_io: IoRecord = "disk-io", Hypervisor;
    /// What keeps a running guest from a disk image from working.
    vm_image_faults: Vec<ImageFault> = "image-faults", Hypervisor;
    /// Exists from the end of a pause until the agent has set the guest's clock, or has given up.
    vm_clock_behind: () = "clock-behind", Hypervisor, migrates as 5;
    /// What the agent has last seen of a freeze of the guest's file systems.
    vm_thaw: Thaw = "thaw", Hypervisor;
    /// Exists once a forced stop has sent SIGTERM, after which QEMU exits as if its guest had shut down.
    vm_powered_off: () = "powered-off", Hypervisor;
    /// Exists once the host's shutdown has begun to shut the guest down.
    vm_stops_with_host: () = "stops-with-host", Hypervisor;
    /// What the confinement of the hypervisor leaves open.
    vm_gaps: Vec<Gap> = "gaps", Hypervisor;

    /// The result of the last live switch.
    vm_switch: LastSwitch = "switch", Boot, migrates as 1;
    /// The text of the liveness check that the guest has passed.
    vm_alive: Raw = "alive", Boot, migrates as 2;
    /// The liveness check that is failing, the number of the run, and the failures.
    vm_failing: (String, u32, Failures) = "failing", Boot;
    /// The addresses at which the guest was last seen.
    vm_addresses: Vec<SocketAddr> = "addresses", Boot, migrates as 3;
    /// Exists once the taps and shares of the last start have been removed.
    vm_cleaned: () = "cleaned", Boot;

    /// The VM's consecutive exits.
    vm_backoff: RestartBackoff = "ends", Placement;
    /// Locked while a launcher changes the holds of the VM.
    vm_control_lock: Raw = "control-lock", Placement;
    /// The private key that the cluster's hosts use to log in to the guest.
    vm_login: Raw = "login", Placement, migrates as 0;
    /// The runner that the VM last booted with. The guest may have switched to another system since then.
    vm_booted: StorePath = "booted", Placement;
    /// The files that the last start has opened.
    vm_boot_files: BootFiles = "opened", Placement;
    /// The phase that the guest has reached by its readiness check since the last start.
    vm_readiness: InstancePhase = "readiness", Placement, migrates as 6;
    /// Exists while the guest may be running on the other host of a live migration.
    vm_hold: MigrationHold = "hold", Placement;
    /// A copy of the history on the shared storage, as the launcher or the mount's monitor has last found it.
    vm_shared_history: RunnerHistory = "shared-history", Placement;

    /// A disk image of the guest's saved files.
    vm_files: Raw = "files", Host;
    /// The last generation that has taken over from a guest that was running on this host.
    vm_successor: Generation = "successor", Host;
    /// It is written before the stop that precedes an update, and read at the start that follows.
    vm_chosen_runner: ChosenRunner = "chosen-runner", Host;
}

impl RunDir {
    fn instance_file(&self, instance: &InstanceId, extension: &str) -> PathBuf {
        self.vms().join(format!("{instance}.{extension}"))
    }

    /// Removes the files with exactly this lifetime.
    pub(crate) fn expire(&self, instance: &InstanceId, lifetime: FileLifetime) -> Result<(), FileError> {
        let mut expired = FILES.iter().filter(|file| file.lifetime == lifetime);
        expired.try_for_each(|file| remove(&self.instance_file(instance, file.extension)))
    }

    /// Removes the files of an instance that the agent has stopped.
    pub(crate) fn end_placement(&self, instance: &InstanceId) -> Result<(), FileError> {
        for lifetime in [FileLifetime::Hypervisor, FileLifetime::Boot, FileLifetime::Placement] {
            self.expire(instance, lifetime)?;
        }
        self.vm_run(instance).remove()
    }

    /// Returns the files that follow a migrating guest, in the order in which they are sent.
    pub fn migrating_files(&self, instance: &InstanceId) -> Vec<PathBuf> {
        let mut files: Vec<_> = FILES.iter().filter(|file| file.position.is_some()).collect();
        files.sort_by_key(|file| file.position);
        files.iter().map(|file| self.instance_file(instance, file.extension)).collect()
    }

    /// Returns the instances that have a certain file, such as [`Self::vm_hold`].
    pub fn instances_with<T>(&self, file: fn(&Self, &InstanceId) -> RunFile<T>) -> Vec<InstanceId> {
        self.instance_files().filter(|(owner, path)| *file(self, owner) == **path).map(|(owner, _)| owner).collect()
    }

    /// Returns all files named `INSTANCE.*`, including those that only another release declares.
    pub(crate) fn instance_files(&self) -> impl Iterator<Item = (InstanceId, PathBuf)> {
        let entries = std::fs::read_dir(self.vms()).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.split_once('.')?.0.parse().ok()?, entry.path())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_dir::write_bytes;

    /// Returns the sorted extensions of the files that `event` removes.
    fn removed_by(event: impl Fn(&RunDir, &InstanceId) -> Result<(), FileError>) -> String {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let db = "db-0".parse().unwrap();
        let mut extensions: Vec<_> = FILES.iter().map(|file| file.extension).collect();
        for extension in &extensions {
            write_bytes(&run_dir.instance_file(&db, extension), &[]).unwrap();
        }
        event(&run_dir, &db).unwrap();
        extensions.retain(|extension| !run_dir.instance_file(&db, extension).exists());
        assert_eq!(run_dir.instances_with(RunDir::vm), [db]);
        extensions.sort_unstable();
        extensions.join(" ")
    }

    #[test]
    fn files_keep_their_released_names_and_lifetimes() {
        assert_eq!(
            removed_by(|run_dir, db| run_dir.expire(db, FileLifetime::Hypervisor)),
            "awaits-mirror backup-hold clock-behind disk-error disk-full disk-io gaps image-faults paused powered-off \
             revocable stops-with-host thaw"
        );
        assert_eq!(
            removed_by(|run_dir, db| run_dir.expire(db, FileLifetime::Boot)),
            "addresses alive cleaned failing switch"
        );
        assert_eq!(
            removed_by(RunDir::end_placement),
            "addresses alive awaits-mirror backup-hold booted cleaned clock-behind control-lock disk-error disk-full \
             disk-io ends failing gaps hold image-faults login opened paused powered-off readiness revocable \
             shared-history stops-with-host switch thaw"
        );
    }
}
