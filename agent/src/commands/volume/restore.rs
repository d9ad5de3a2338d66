//! `blixard volume restore`: replaces an instance's volumes with a backup.

use std::path::PathBuf;

use blixard_core::types::VmName;
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::request::{Access, TargetArgs, only};
use crate::confirm::ConfirmOptions;
use crate::error::CliResult;
use crate::options::{WaitByDefault, WriteOptions};

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("directory")))]
pub struct VolumeRestoreArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// Restore from this directory, in this process, on the host that has the volumes
    #[arg(long = "from", value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Name of the backup, as shown by `blixard volume backups` [default: the latest]
    #[arg(long, value_name = "NAME")]
    at: Option<String>,
    /// Restart the instance with the restored volumes, or start it if it is stopped or its host is dead
    #[arg(long)]
    restart: bool,
    /// Create the volumes for this new VM, and leave the original unchanged
    #[arg(long = "as", value_name = "VM", conflicts_with = "restart")]
    copy: Option<VmName>,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn restore(args: &VolumeRestoreArgs) -> CliResult {
    let VolumeRestoreArgs { name, directory, at, restart, copy, wait, target, confirm, options } = args;
    let access = if copy.is_some() { Access::Copy } else { Access::Original };
    let place = target.place(directory.as_deref(), None)?;
    let mut request = only(place.requests_for_backups(VolumeOperation::Restore, name, access, options).await?, name)?;
    request.spec.name = at.clone().unwrap_or_default();
    request.spec.restart = *restart;
    request.spec.restore_as = copy.as_ref().map(ToString::to_string).unwrap_or_default();
    let what = format!("restore {name}");
    place.replace(vec![request], &what, *confirm, *wait, options).await
}
