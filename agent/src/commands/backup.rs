//! `blixard cluster backup` and `blixard cluster restore`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use blixard_cluster::store::SEALED_FILES_SINCE;
use blixard_core::state::BeginEpochError;
use blixard_daemon::agent::recovery::{self, BackupSummary, RecoveryError, Restorable};
use blixard_model::types::{Level, VmName};
use blixard_proto::api as proto;
use blixard_sys::amounts;
use blixard_sys::durable::NewFile;
use blixard_sys::duration::age;
use clap::Args;

use super::offline::{Confirmation, OfflineArgs, absent_hosts_warning, confirm, short_id};
use crate::client::connect;
use crate::client::lookup::status_at;
use crate::error::{CliError, CliResult, ClusterBackupError};
use crate::options::ReadOptions;
use crate::output::text::current_style;

#[derive(Args, Debug)]
pub struct BackupArgs {
    /// Backup file to create; must not exist
    file: PathBuf,
    #[command(flatten)]
    options: ReadOptions,
}

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Backup file created by `blixard cluster backup`
    file: PathBuf,
    #[command(flatten)]
    offline: OfflineArgs,
    /// Replace the host of the same name in the backup; that host must be powered off, and its volumes are lost
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

pub async fn backup(args: &BackupArgs) -> CliResult {
    let BackupArgs { file, options } = args;
    let failed = |source| CliError::Backup(ClusterBackupError::Write { path: file.clone(), source });
    if file.exists() {
        return Err(CliError::Backup(ClusterBackupError::Exists { path: file.clone() }));
    }

    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::BackupRequest { freshness: options.freshness().into() };
    let mut pieces = client.backup(request).await.map_err(CliError::Rpc)?.into_inner();

    let unfinished = NewFile::beside(file).map_err(failed)?;
    let mut out = unfinished.file();
    while let Some(piece) = pieces.message().await.map_err(CliError::Rpc)? {
        out.write_all(&piece.bytes).map_err(failed)?;
    }

    // A write error may surface only at the sync. Sync first, so that the error is not reported as a damaged backup.
    unfinished.file().sync_all().map_err(failed)?;
    let BackupSummary { head, lacks_saved_files } = recovery::verify(unfinished.temporary_path())
        .map_err(|error| CliError::Backup(ClusterBackupError::Verify(error)))?;

    // The rest may be all that is left of a cluster, so it is kept, but not under the name of a complete backup.
    if lacks_saved_files {
        let path = file.with_added_extension(format!("{}.partial", head.taken_at.0));
        unfinished.persist(&path).map_err(failed)?;
        return Err(CliError::Backup(ClusterBackupError::LacksSavedFiles { path }));
    }

    let bytes = unfinished.file().metadata().map_err(failed)?.len();
    unfinished.persist(file).map_err(failed)?;

    let saved_files = if head.level >= SEALED_FILES_SINCE {
        "Any saved files of VMs in it are encrypted with the cluster secret."
    } else {
        "Any saved files of VMs in it are unencrypted until all servers are upgraded."
    };
    options.output.print_message(&format!(
        "{}: backup up to log entry {}, {bytes} bytes, verified\n\
         This is the cluster's state. It contains no volume; `blixard volume backup` backs those up.\n\
         {saved_files}",
        file.display(),
        head.position.index
    ))
}

pub async fn restore(args: &RestoreArgs) -> CliResult {
    // Checked before the configuration is read, which a workstation lacks.
    let name = args.file.to_str().and_then(|text| text.parse::<VmName>().ok());
    if let Some(name) = &name
        && !args.file.exists()
    {
        return Err(CliError::Backup(ClusterBackupError::VmName(name.clone())));
    }

    // `blixard backup VM` has the same confusion, and creates a file of that name.
    let config = args.offline.config()?;
    if let Some(name) = name
        && is_in_cluster(&name, &config.node.run_dir).await
    {
        return Err(CliError::Backup(ClusterBackupError::VmName(name)));
    }

    let restorable = recovery::load_backup(&args.file, config, Level::NEWEST).map_err(CliError::Recovery)?;
    if !args.replace
        && let Some((_, member)) = restorable.state().node_named(restorable.name())
    {
        let name = member.name.clone();
        let address = member.address.clone();
        return Err(CliError::Recovery(RecoveryError::Begin(BeginEpochError::NameTaken { name, address })));
    }

    let cluster = restorable.cluster();
    let output = args.offline.output;
    output.print_progress(&warning(&restorable))?;
    if recovery::verify(&args.file).map_err(CliError::Recovery)?.lacks_saved_files {
        output.print_progress("This backup is partial. The VMs will start without their saved files.\n")?;
    }
    confirm(cluster, &args.confirmation, output)?;

    let epoch = restorable.restore(args.replace).map_err(CliError::Recovery)?;
    let cluster = short_id(cluster);
    let epoch = epoch.number;
    output.print_message(&format!(
        "cluster {cluster} is in epoch {epoch}; start the agent with `systemctl start blixard`"
    ))
}

/// Returns whether this host's agent is running, and knows a VM or an instance of this name.
async fn is_in_cluster(name: &VmName, run_dir: &Path) -> bool {
    let Ok(status) = status_at(&run_dir.join("api.sock"), proto::Freshness::Stale).await else { return false };
    status.instances.iter().any(|instance| instance.vm == name.as_str() || instance.name == name.as_str())
}

fn warning(restorable: &Restorable) -> String {
    let state = restorable.state();
    let head = restorable.head();
    let name = restorable.name();
    let mut text = format!(
        "This restores cluster {} with {name} as its only server.\n\
         The backup was created by {} {} ago (up to log entry {}, {}).\n\
         Continue only if that cluster is permanently lost. Changes acknowledged after the backup will be lost.\n\
         If that cluster is still running, there will be two clusters.\n",
        short_id(restorable.cluster()),
        head.by,
        age(current_style().now.saturating_sub(head.taken_at.0)),
        head.position.index,
        amounts::count(state.instances().len(), "instance"),
    );
    text += &absent_hosts_warning(state, |_, member| member.name != *name);
    if state.node_named(name).is_some() {
        let _ = writeln!(
            text,
            "\nThe host {name} in the backup will be removed as dead, and its volumes will be lost. \
             Make sure that it is powered off."
        );
    }
    text
}
