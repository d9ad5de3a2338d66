//! `blixard volume backup`: copies this host's volumes to a directory.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use blixard_daemon::config::Config;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup::Backup;
use blixard_proto::api as proto;
use blixard_sys::ErrorText;
use clap::Args;

use super::{local_instances, progress_reporter};
use crate::error::code::ErrorCode;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::error::ErrorReport;
use crate::values::duration;

#[derive(Args, Debug)]
pub struct VolumeBackupArgs {
    /// VMs or instances to back up [default: all with volumes on this host]
    names: Vec<String>,
    /// Destination directory, such as a mounted network share
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Number of backups to keep for each instance; older backups are removed
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Report a problem in `blixard status` if no newer backup is made within this time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    next_within: Option<Duration>,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn back_up(args: VolumeBackupArgs) -> CliResult {
    let config = Config::load(&args.config).map_err(CliError::Config)?;
    let output = args.options.output;
    // Use a stale read, so that backups also work without a quorum.
    let instances = local_instances(&args.options, config.name(), &args.names, proto::Freshness::Stale).await?;
    let host = Arc::new(Backup {
        volumes: VolumeDir::new(&config.node.data_dir),
        run_dir: RunDir::new(&config.node.run_dir),
        node: config.name().clone(),
        to: args.to,
        keep: args.keep,
        next_within: args.next_within,
        progress: progress_reporter,
        cancelled: AtomicBool::new(false),
    });
    let (mut made, mut failed) = (Vec::new(), BTreeMap::new());
    for instance in instances {
        match host.run(&instance).await {
            Ok(path) => {
                output.print_progress(&format!("{instance} was backed up to {}\n", path.display()))?;
                made.push(path);
            }
            // Continue with the other instances.
            Err(error) => {
                let cause = ErrorText::of(&error);
                failed.insert(instance.to_string(), cause.to_string());
                let text = ErrorText { message: format!("cannot back up {instance}: {}", cause.message), ..cause };
                ErrorReport::new(ErrorCode::BackupFailed, text).print(output);
            }
        }
    }
    let sentence = format!("{} of {} instances were backed up", made.len(), made.len() + failed.len());
    let is_complete = failed.is_empty();
    output.print_result(&sentence, || serde_json::json!({ "backups": made, "failed": failed }))?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
