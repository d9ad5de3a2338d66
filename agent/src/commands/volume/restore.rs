//! `blixard volume restore`: replaces an instance's volumes with a backup.

use std::path::PathBuf;

use blixard_daemon::history::choice::When;
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::copy_as::CopyAsArgs;
use super::request::TargetArgs;
use crate::commands::when;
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
    /// Name of the backup, or a time such as yesterday for the latest one until then [default: the latest]
    #[arg(long, value_name = "WHEN", value_parser = when::parse)]
    at: Option<When>,
    /// Restart the instance with the restored volumes, or start it if it is stopped or its host is dead
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    copy: CopyAsArgs,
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
    let place = target.place(directory.as_deref(), None)?;
    let mut request = copy.request(&place, VolumeOperation::Restore, name, options).await?;
    when::select(&mut request.spec, at.as_ref());
    request.spec.restart = *restart;
    let what = copy.describe(name).unwrap_or_else(|| format!("restore {name}"));
    place.replace(vec![request], &what, *confirm, *wait, options).await
}
