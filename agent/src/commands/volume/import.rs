//! `blixard volume import`: turns another machine's disk into a volume of a VM that is not declared yet.

use std::path::PathBuf;

use blixard_core::types::{InstanceId, VmName};
use blixard_daemon::config::Config;
use blixard_host::launcher::account::AccountIds;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::import::{ImportError, copy_disk, persist};
use blixard_proto::api as proto;
use blixard_proto::state::VolumeState;
use clap::Args;

use super::{progress_reporter, volumes_of, wait_until_reported};
use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Name of the new VM
    vm: VmName,
    /// Block device or disk image in raw, qcow2 or vhdx format
    source: PathBuf,
    /// Image name of the volume in the VM's configuration
    #[arg(long, value_name = "NAME", default_value = "data.img")]
    image: String,
    /// Partition to import; a volume contains a file system, not a partition table
    #[arg(long, value_name = "N")]
    partition: Option<usize>,
    /// Replica that receives the volume
    #[arg(long, value_name = "N", default_value_t = 0)]
    replica: u16,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn import(args: &ImportArgs) -> CliResult {
    let ImportArgs { vm, source, image, partition, replica, config, options } = args;
    let instance = InstanceId { vm: vm.clone(), replica: *replica };
    let config = Config::load(config).map_err(CliError::Config)?;
    let own = config.name().to_string();
    ensure_unused(options, &instance, &own).await?;
    let volumes = VolumeDir::new(&config.node.data_dir);
    let target = volumes.path(&instance.to_string()).join(image);
    let ids = AccountIds::lookup(&config.vm_account(), None)
        .map_err(|error| CliError::Import(ImportError::Account(error)))?;
    let (copied, bytes) =
        copy_disk(source, *partition, image, &target, &ids, progress_reporter).map_err(CliError::Import)?;
    // The VM may have been declared in the meantime, and may be running or expect its volumes elsewhere.
    ensure_unused(options, &instance, &own).await?;
    persist(&copied, &target, &ids).map_err(CliError::Import)?;
    if !wait_until_reported(options, &instance, config.name()).await? {
        return Err(CliError::Import(ImportError::NotReported(target)));
    }
    ensure_unused(options, &instance, &own).await?;
    let size = bytes.div_ceil(1 << 20);
    options.output.print_message(&format!(
        "imported {image} ({size} MiB) for {instance} on {own}; declare {vm} to start it there"
    ))
}

/// Checks that an instance has never run and has no volumes on another host.
pub async fn ensure_unused(options: &WriteOptions, instance: &InstanceId, own: &str) -> Result<(), CliError> {
    let taken = |node: String| Err(CliError::Import(ImportError::Taken { instance: instance.to_string(), node }));
    let is_other = |volumes: &proto::Volumes| volumes.node != own || volumes.state() != Some(VolumeState::Kept);
    if let Some(other) = volumes_of(options, instance).await?.into_iter().find(is_other) {
        return taken(other.node);
    }
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let status = client.status(request).await.map_err(CliError::Rpc)?.into_inner();
    if status.cluster.is_some_and(|cluster| cluster.feature_level < 2) {
        return Err(CliError::Import(ImportError::FeatureLevelTooLow));
    }
    let name = instance.to_string();
    match status.instances.into_iter().find(|shown| shown.name == name && !shown.node.is_empty()) {
        Some(placed) => taken(placed.node),
        None => Ok(()),
    }
}
