//! `blixard volume restore`: replaces a stopped instance's volumes with a backup.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_core::types::{InstanceId, NodeName};
use blixard_daemon::config::Config;
use blixard_host::fence::processes_of;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_store::Backups;
use blixard_host::volumes::restore::{Restore, RestoreError, choose};
use blixard_proto::api as proto;
use blixard_proto::state::{InstanceState, Label as _};
use clap::Args;

use super::{POLL_INTERVAL, local_instances, progress_reporter, wait_until_reported};
use crate::client::connect;
use crate::error::{CliError, CliResult, NotLocal};
use crate::options::WriteOptions;

/// Timeout for an instance that is stopping.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Args, Debug)]
pub struct VolumeRestoreArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// Directory that contains the backups
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Timestamp that names the backup [default: the latest backup]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn restore(args: &VolumeRestoreArgs) -> CliResult {
    let VolumeRestoreArgs { name, from, at, config, options } = args;
    let config = Config::load(config).map_err(CliError::Config)?;
    let instance = resolve_instance(options, config.name(), name, from).await?;
    ensure_stopped(options, &instance).await?;
    let host = Restore {
        volumes: VolumeDir::new(&config.node.data_dir),
        owner: config.vm_account(),
        progress: progress_reporter,
        instance: &instance,
    };
    let backups = Backups::new(from, &instance);
    let backup = choose(&backups, from, &instance, at.as_ref()).map_err(CliError::Restore)?;
    let restored = host.stage(&backups, &backup).map_err(CliError::Restore)?;
    // The instance may have been started in the meantime.
    ensure_stopped(options, &instance).await?;
    let aside = host.volumes.replace(&instance.to_string(), &restored);
    let aside = aside.map_err(|error| CliError::Restore(RestoreError::Volumes(error)))?;
    if !wait_until_reported(options, &instance, config.name()).await? {
        return Err(CliError::Restore(RestoreError::NotReported { instance }));
    }
    let before = aside.map_or(String::new(), |aside| {
        format!("; the previous volumes are in {}", host.volumes.path(&aside).display())
    });
    options.output.print_message(&format!("{instance} was restored from backup {backup}{before}"))
}

/// Resolves `name` to exactly one instance, whose volumes are on this host or on no host.
async fn resolve_instance(
    options: &WriteOptions,
    own: &NodeName,
    name: &str,
    from: &Path,
) -> Result<InstanceId, CliError> {
    let found = match local_instances(options, own, &[name.to_owned()], proto::Freshness::Linearizable).await {
        Err(CliError::NotLocal(NotLocal::NotFound { .. })) => {
            let has_backups = |id: &InstanceId| Backups::new(from, id).names().is_ok_and(|names| !names.is_empty());
            let meant = [name.to_owned(), format!("{name}-0")].into_iter().filter_map(|name| name.parse().ok());
            meant.filter(has_backups).take(1).collect()
        }
        found => found?,
    };
    match found.as_slice() {
        [instance] => Ok(instance.clone()),
        [] => {
            let (from, name) = (from.to_owned(), name.to_owned());
            Err(CliError::Restore(RestoreError::NoBackup { from, name, known: Vec::new() }))
        }
        several => {
            let names: Vec<_> = several.iter().map(ToString::to_string).collect();
            Err(CliError::AmbiguousInstance { vm: name.to_owned(), names: names.join(", ") })
        }
    }
}

/// Checks that an instance is neither running nor about to run. Waits if it is stopping.
async fn ensure_stopped(options: &WriteOptions, instance: &InstanceId) -> Result<(), CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let (name, begun) = (instance.to_string(), Instant::now());
    loop {
        let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
        let status = client.status(request).await.map_err(CliError::Rpc)?.into_inner();
        let shown = status.instances.into_iter().find(|shown| shown.name == name);
        let state = match shown {
            Some(shown) if shown.state() != Some(InstanceState::Stopped) => shown.state,
            Some(shown) if !shown.node.is_empty() => InstanceState::Stopping.to_string(),
            _ if !processes_of(instance).is_empty() => InstanceState::Stopping.to_string(),
            _ => return Ok(()),
        };
        if InstanceState::from_label(&state) != Some(InstanceState::Stopping) || begun.elapsed() > STOP_TIMEOUT {
            return Err(CliError::Restore(RestoreError::Running { instance: instance.clone(), state }));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
