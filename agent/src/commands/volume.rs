//! `blixard volume`. Most of its commands are jobs, which run on the host that has the volumes.

pub mod adopt;
mod backup;
mod copy_as;
mod extract;
pub mod import;
mod jobs;
pub mod meter;
mod plan;
pub mod request;
mod reseed;
mod restore;
mod saved_files;
mod set_aside;
pub mod snapshot;
mod standby;
mod undo_adoption;

use std::time::{Duration, Instant};

use blixard_daemon::volume_jobs::JobId;
use blixard_model::types::{InstanceId, NodeName};
use blixard_proto::api as proto;
use blixard_proto::state::VolumeState;
use clap::Subcommand;

use crate::client::connect;
use crate::client::lookup::volumes_at;
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WaitOnRequest, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::{json, text};

/// Interval between polls of the cluster, and the timeout for the agent to report a volume.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// List the volumes of VMs and their hosts
    ///
    /// A second table lists the saved files of guests, which the cluster stores. This is the same as
    /// `blixard vm volumes`.
    #[command(visible_alias = "list")]
    #[command(after_long_help = "\
Examples:
  blixard volume ls")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Import a disk or a directory as a volume of a new VM
    ///
    /// The source is copied to this host and verified. Afterwards, declare the VM with a volume of the same image name.
    /// The VM then starts on this host with the imported data. The source is not modified, and must not be written to
    /// during the import.
    ///
    /// A disk may be in raw, qcow2, VHDX, VMDK, VDI or VHD format, and compressed with gzip, xz, zstd, bzip2, lz4 or
    /// lzop. A directory becomes an ext4 file system with the same owners, modes, links and extended attributes.
    #[command(after_long_help = "\
Examples:
  blixard volume import db /dev/pve/vm-101-disk-0
  blixard volume import db db.qcow2 --partition 1
  blixard volume import legacy /dev/pve/vm-102-disk-0 --whole-disk
  blixard volume import db logs.img --image logs.img    # a second disk")]
    Import(import::ImportArgs),
    /// Back up the volumes of running or stopped VMs
    ///
    /// All volumes of an instance are copied from the same point in time. The backup runs as a job on the host that has
    /// the volumes, and continues if this command is interrupted. With --to, it runs in this process instead. Unless a
    /// VM uses QEMU with raw images, it is paused while its volumes are copied locally, or for the whole backup if the
    /// host has no room for that copy. Volumes on shared storage are not backed up.
    #[command(after_long_help = "\
Examples:
  blixard volume backup db
  blixard volume backup --target restic --no-wait    # all VMs with volumes
  blixard volume backup db --to /mnt/backup --keep 7")]
    Backup(backup::VolumeBackupArgs),
    /// List the backups of a VM, oldest first
    #[command(after_long_help = "\
Examples:
  blixard volume backups db
  blixard volume backups db --from /mnt/backup")]
    Backups(backup::BackupsArgs),
    /// Read backups in full and compare them with their checksums, or compare volumes with their standby's copy
    ///
    /// The exit status is 1 if a backup is damaged. `blixard status` then reports it too. With --standby, the exit
    /// status is 1 if the copy differs. The standby then sets its version aside, and gets a new copy. With --boot, it is
    /// 4 if a backup has failed its test, and otherwise 3 if one was not tested.
    #[command(after_long_help = "\
Examples:
  blixard volume verify db
  blixard volume verify --target restic --latest
  blixard volume verify db --standby
  blixard volume verify db --boot")]
    Verify(backup::VerifyArgs),
    /// Copy one image out of a backup or snapshot into a plain file
    ///
    /// The command needs no cluster, and reads a directory, not a restic repository. From a damaged backup, it extracts
    /// all that is left, lists the byte ranges whose data is wrong, and exits with status 1.
    #[command(after_long_help = "\
Examples:
  blixard volume extract /mnt/backup/db-0/2026-12-21T02-00-05Z/data.img /var/tmp/data.img")]
    Extract(extract::ExtractArgs),
    /// Delete the data that no backup in the restic repository uses
    ///
    /// The job waits until no backup is running, and backups then wait for it. If several hosts have the same repository on
    /// a server, the first of them prunes it.
    #[command(after_long_help = "\
Examples:
  blixard volume prune")]
    Prune(backup::PruneArgs),
    /// Continue from a standby's older copy, after the host with the volumes is lost
    ///
    /// All writes after the date of the copy are lost. `blixard status` shows the date, if there is such a copy. It is
    /// unclean if the standby has lost power too, and may then be corrupt.
    /// The volumes on the lost host are set aside when it returns. The command prints its plan first, and asks on a
    /// terminal.
    #[command(after_long_help = "\
Examples:
  blixard volume accept-copy db --date 2026-12-21T02:00:05Z")]
    AcceptCopy(standby::AcceptCopyArgs),
    /// Restore the volumes of a VM from a copy that was set aside
    ///
    /// The copy must be on the host that has the VM's volumes, unless that host is confirmed dead. Otherwise, move the
    /// VM to the copy's host first. The current volumes are set aside and remain on disk. The VM must be stopped,
    /// unless --restart is given.
    #[command(after_long_help = "\
Examples:
  blixard volume restore-copy db-0.given-up-1 --on beta --restart")]
    RestoreCopy(set_aside::RestoreCopyArgs),
    /// Delete a copy that was set aside
    ///
    /// `blixard volume ls` lists these copies as given-up, each with its size, date and reason. The deletion is
    /// permanent, and the command does not ask for confirmation.
    #[command(after_long_help = "\
Examples:
  blixard volume delete-copy db-0.given-up-1 --on alpha")]
    DeleteCopy(set_aside::CopyArgs),
    /// Delete the saved files of an instance that has been removed
    ///
    /// Saved files outlive their VM, and a VM that is declared again under the same name gets them back. `blixard volume
    /// ls` lists them as kept. The deletion is permanent, and the command does not ask for confirmation.
    #[command(after_long_help = "\
Examples:
  blixard volume delete-saved-files web-0")]
    DeleteSavedFiles(saved_files::DeleteSavedFilesArgs),
    /// Restore the volumes of a VM from a backup
    ///
    /// The backup is copied and verified first. The current volumes are then set aside and remain on disk. The VM must
    /// be stopped, unless --restart or --as is given. The command prints which backup it uses, and asks on a terminal.
    #[command(after_long_help = "\
Examples:
  blixard volume restore db --restart
  blixard volume restore db --restart --on beta    # its own host is confirmed dead
  blixard volume restore db --as db-old --at 2026-12-21T02-00-05Z
  blixard vm stop db && blixard volume restore db --from /mnt/backup && blixard vm start db")]
    Restore(restore::VolumeRestoreArgs),
    /// Replace the disk of a VM with a new copy of its disk image
    ///
    /// A changed `image.source` never overwrites a disk by itself. This command does, with the source of the
    /// configuration that the instance runs. The current disk is set aside and remains on its host. The VM must be
    /// stopped, unless --restart is given. The command prints which source it uses, and asks on a terminal.
    #[command(after_long_help = "\
Examples:
  blixard volume reseed legacy --restart")]
    Reseed(reseed::ReseedArgs),
    /// Take a snapshot of the volumes of a running or stopped VM
    ///
    /// A snapshot stays on the disk that held the volumes, even if the VM moves, so it is not a backup. It is a clone
    /// on a file system with reflinks. Elsewhere, it is a compressed copy of what has changed since the last snapshot.
    /// The guest is paused while its volumes are cloned, and also during a copy unless it uses QEMU with raw images.
    /// Volumes on shared storage have no snapshots.
    #[command(after_long_help = "\
Examples:
  blixard volume snapshot db
  blixard volume snapshot db before-migration")]
    Snapshot(snapshot::SnapshotArgs),
    /// List the snapshots of a VM, oldest first
    #[command(after_long_help = "\
Examples:
  blixard volume snapshots db")]
    Snapshots(snapshot::InstanceArgs),
    /// Return the volumes of a VM to a snapshot, or copy one
    ///
    /// The current volumes are set aside and remain on disk, and all snapshots are kept. The VM must be stopped, unless
    /// --restart or --as is given. The command prints which snapshot it uses, and asks on a terminal.
    #[command(after_long_help = "\
Examples:
  blixard volume rollback db before-migration --restart
  blixard volume rollback db before-migration --as db-before")]
    Rollback(snapshot::RollbackArgs),
    /// Delete a snapshot
    #[command(after_long_help = "\
Examples:
  blixard volume delete-snapshot db before-migration")]
    DeleteSnapshot(snapshot::DeleteSnapshotArgs),
    /// List the running and recent backups, restores and snapshots of all hosts
    #[command(after_long_help = "\
Examples:
  blixard volume jobs")]
    Jobs {
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Cancel a backup, restore or other volume job
    ///
    /// A job that has begun to restart its VM completes. With --wait, the command returns once the job has ended, so
    /// that the next one can start, and fails if the job has ended in another way.
    #[command(after_long_help = "\
Examples:
  blixard volume cancel 3f9a07c21e")]
    Cancel {
        /// Id of the job, as shown by `blixard volume jobs`
        id: JobId,
        #[command(flatten)]
        wait: WaitOnRequest,
        #[command(flatten)]
        options: WriteOptions,
    },
}

impl VolumeCommand {
    /// Returns whether the command reads or writes a path on this machine.
    pub fn is_local_only(&self) -> bool {
        match self {
            Self::Import(_) | Self::Extract(_) => true,
            Self::Backup(args) => args.directory.is_some(),
            Self::Backups(args) => args.directory.is_some(),
            Self::Verify(args) => args.directory.is_some(),
            Self::Restore(args) => args.directory.is_some(),
            Self::Ls { .. }
            | Self::Prune(_)
            | Self::AcceptCopy(_)
            | Self::RestoreCopy(_)
            | Self::DeleteCopy(_)
            | Self::DeleteSavedFiles(_)
            | Self::Reseed(_)
            | Self::Snapshot(_)
            | Self::Snapshots(_)
            | Self::Rollback(_)
            | Self::DeleteSnapshot(_)
            | Self::Jobs { .. }
            | Self::Cancel { .. } => false,
        }
    }
}

pub async fn run(command: VolumeCommand) -> CliResult {
    match command {
        VolumeCommand::Ls { options } => list(&options).await,
        VolumeCommand::Import(args) => import::import(&args).await,
        VolumeCommand::Backup(args) => backup::back_up(&args).await,
        VolumeCommand::Backups(args) => backup::list_backups(&args).await,
        VolumeCommand::Verify(args) => backup::verify(&args).await,
        VolumeCommand::Extract(args) => extract::extract(args).await,
        VolumeCommand::Prune(args) => backup::prune(&args).await,
        VolumeCommand::AcceptCopy(args) => standby::accept_copy(&args).await,
        VolumeCommand::RestoreCopy(args) => set_aside::restore(&args).await,
        VolumeCommand::DeleteCopy(args) => set_aside::delete(&args).await,
        VolumeCommand::DeleteSavedFiles(args) => saved_files::delete(&args).await,
        VolumeCommand::Restore(args) => restore::restore(&args).await,
        VolumeCommand::Reseed(args) => reseed::reseed(&args).await,
        VolumeCommand::Snapshot(args) => snapshot::take(&args).await,
        VolumeCommand::Snapshots(args) => snapshot::list(&args).await,
        VolumeCommand::Rollback(args) => snapshot::roll_back(&args).await,
        VolumeCommand::DeleteSnapshot(args) => snapshot::delete(&args).await,
        VolumeCommand::Jobs { options } => jobs::list(&options).await,
        VolumeCommand::Cancel { id, wait, options } => jobs::cancel(&id, wait, &options).await,
    }
}

pub async fn list(options: &ReadOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListVolumesRequest { freshness: options.freshness().into() };
    let reply = client.list_volumes(request).await.map_err(CliError::Rpc)?.into_inner();
    print(&if options.output.json { json::volumes(reply) } else { text::volumes(&reply, current_style()) })
}

/// Returns the cluster's volumes, except abandoned ones and other copies.
async fn list_volumes(options: &WriteOptions, freshness: proto::Freshness) -> Result<Vec<proto::Volumes>, CliError> {
    let mut known = volumes_at(options.path(), freshness).await?;
    known.retain(|volumes| volumes.state() != Some(VolumeState::Abandoned) && !volumes.is_copy());
    Ok(known)
}

/// Waits for the agent to report an instance's volumes on this host. Returns `false` after `REPORT_TIMEOUT`.
async fn wait_until_reported(options: &WriteOptions, instance: &InstanceId, own: &NodeName) -> Result<bool, CliError> {
    options.output.print_progress("waiting for the agent to report the volume\n")?;
    let begun = Instant::now();
    let is_own = |volumes: &proto::Volumes| volumes.instance == instance.to_string() && volumes.node == own.as_str();
    while !list_volumes(options, proto::Freshness::Linearizable).await?.iter().any(is_own) {
        if begun.elapsed() > REPORT_TIMEOUT {
            return Ok(false);
        }
        // The first request makes the agent look, and its report usually takes milliseconds.
        tokio::time::sleep((begun.elapsed() / 2).min(POLL_INTERVAL)).await;
    }
    Ok(true)
}
