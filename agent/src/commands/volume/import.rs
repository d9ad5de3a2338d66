//! `blixard volume import`: turns a disk or a directory into a volume of a VM that is not declared yet.

use std::path::PathBuf;

use blixard_daemon::config::Config;
use blixard_host::account::AccountIds;
use blixard_host::import::adopt::declaration::volume_declaration;
use blixard_host::import::boot::{DiskHardware, Firmware, declared_hardware};
use blixard_host::import::{BOOT_DISK, DiskSelection, ImportError, ImportRequest, prepare_import};
use blixard_host::run_dir::RunDir;
use blixard_host::runner::Runner;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::{InstanceId, NodeName, VmName};
use blixard_proto::api as proto;
use blixard_volume_job::{invalidate_copy, obstacle_to_new_volumes};
use clap::Args;

use super::meter::with_meter;
use super::wait_until_reported;
use crate::client::connect;
use crate::client::lookup::status_at;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::values::size_mib;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Name of the new VM; with --whole-disk, it may also be a stopped VM
    vm: VmName,
    /// Disk image, block device, pipe or directory; - for standard input
    #[arg(allow_hyphen_values = true)]
    source: PathBuf,
    /// Image name of the volume in the VM's configuration; with --whole-disk, the default is root.img
    #[arg(long, value_name = "NAME", default_value = "data.img", default_value_if("whole_disk", "true", BOOT_DISK))]
    image: String,
    /// Import the disk with its partition table, for a VM that is declared with `image`
    #[arg(long, conflicts_with_all = ["partition", "size"])]
    whole_disk: bool,
    /// Replace the stopped VM's volume of this name, which is set aside and remains on disk
    #[arg(long, requires = "whole_disk")]
    replace: bool,
    /// Partition to import; a volume of a NixOS guest contains a file system, not a partition table
    #[arg(long, value_name = "N")]
    partition: Option<usize>,
    /// Size of a volume made from a directory, such as 512M or 20G [default: twice the size of the contents]
    #[arg(long, value_name = "SIZE", value_parser = size_mib)]
    size: Option<u64>,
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
    let ImportArgs { vm, source, image, whole_disk, replace, partition, size, replica, config, options } = args;
    let instance = InstanceId { vm: vm.clone(), replica: *replica };
    let config = Config::load(config).map_err(CliError::Config)?;
    let own = config.name();
    ensure_importable(args, &instance, own).await?;

    let owner = AccountIds::lookup(&config.vm_account(), None)
        .map_err(|error| CliError::Import(ImportError::Account(error)))?;
    let selection = match partition {
        Some(number) => DiskSelection::Partition(*number),
        None if *whole_disk => DiskSelection::for_disk(image),
        None => DiskSelection::FileSystem,
    };
    let request =
        ImportRequest { source: source.clone(), image: image.clone(), selection, size_mib: *size, replaces: *replace };
    let volumes = VolumeDir::new(&config.node.data_dir);
    let id = instance.clone();
    let prepared = with_meter(move |progress| prepare_import(&volumes, &id, &owner, &request, progress)).await;
    let prepared = prepared.map_err(CliError::Import)?;

    // Check again: the VM may have been declared during the copy, and may be running or expect its volumes elsewhere.
    ensure_importable(args, &instance, own).await?;
    let contents = prepared.contents.clone();
    let target = prepared.target.clone();
    if *replace {
        let set_aside = prepared.replace(&RunDir::new(&config.node.run_dir)).map_err(CliError::Import)?;
        if let Some(previous) = set_aside {
            options.output.print_progress(&format!("the previous volumes are in {}\n", previous.display()))?;
        }
    } else {
        prepared.commit().map_err(CliError::Import)?;
    }
    invalidate_copy(&config, &instance)?;

    for warning in &contents.warnings {
        eprintln!("warning: {warning}");
    }
    let shown = shown_instance(options, &instance).await?;
    if let Some(layout) = contents.layout
        && let Some(hardware) = hardware(&shown, image)
        && let Some(mismatch) = layout.mismatch(hardware)
    {
        eprintln!("warning: {image} {mismatch}\nhint: {}", mismatch.remedy());
    }

    if !wait_until_reported(options, &instance, config.name()).await? {
        return Err(CliError::Import(ImportError::NotReported(target)));
    }
    ensure_importable(args, &instance, own).await?;

    let size_mib = contents.bytes.div_ceil(1 << 20);
    let advice = declaration_advice(args, contents.file_system.as_deref(), size_mib);
    let next = if *whole_disk && !shown.name.is_empty() {
        format!("run `blixard vm start {vm}` to start it there")
    } else {
        format!("declare {vm} to start it there")
    };
    options.output.print_message(&format!("imported {image} ({size_mib} MiB) for {instance} on {own}; {next}{advice}"))
}

/// Returns the end of the final message: what the VM's declaration needs for the imported volume, if anything.
fn declaration_advice(args: &ImportArgs, file_system: Option<&str>, size_mib: u64) -> String {
    if args.source.is_dir() {
        return format!(":\n  microvm.volumes = [ {} ];", volume_declaration(&args.image, None, size_mib));
    }
    if args.whole_disk && args.image == BOOT_DISK {
        return format!(", with image.sizeMiB = {size_mib} or more");
    }
    match file_system {
        None | Some("ext4") => String::new(),
        Some(other) => format!(", with fsType = {other:?} for this volume"),
    }
}

/// Returns how the VM will use a disk: as declared, or by default.
fn hardware(shown: &proto::Instance, image: &str) -> Option<DiskHardware> {
    if shown.runner.is_empty() {
        return Some(DiskHardware { firmware: (image == BOOT_DISK).then_some(Firmware::Uefi), sector_bytes: None });
    }
    declared_hardware(&Runner::new(&shown.runner), image)
}

/// Returns an empty instance if the VM is not declared.
async fn shown_instance(options: &WriteOptions, instance: &InstanceId) -> Result<proto::Instance, CliError> {
    let status = status_at(options.path(), proto::Freshness::Linearizable).await?;
    Ok(status.instances.into_iter().find(|shown| shown.name == instance.to_string()).unwrap_or_default())
}

/// A VM with `image` may be declared before its disks are imported. Its first placement then ties it to a host.
async fn ensure_importable(args: &ImportArgs, instance: &InstanceId, own: &NodeName) -> Result<(), CliError> {
    if args.whole_disk {
        let shown = shown_instance(&args.options, instance).await?;
        if !shown.node.is_empty() {
            return Err(CliError::Import(ImportError::Placed(instance.clone())));
        }
        if shown.volumes_host == own.as_str() {
            return Ok(());
        }
        if !shown.volumes_host.is_empty() {
            let elsewhere = ImportError::Elsewhere { instance: instance.clone(), node: shown.volumes_host };
            return Err(CliError::Import(elsewhere));
        }
    }
    ensure_unused(&args.options, instance, own).await
}

/// Checks that an instance has never run and has no volumes on another host, and that this host is not a witness.
pub async fn ensure_unused(options: &WriteOptions, instance: &InstanceId, own: &NodeName) -> Result<(), CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let obstacle = obstacle_to_new_volumes(&mut client, instance, own).await.map_err(CliError::Rpc)?;
    let hosts = status_at(options.path(), proto::Freshness::Linearizable).await?.nodes;
    obstacle
        .or_else(|| witness_obstacle(&hosts, own.as_str()))
        .map_or(Ok(()), |obstacle| Err(CliError::Import(obstacle)))
}

fn witness_obstacle(hosts: &[proto::Node], own: &str) -> Option<ImportError> {
    hosts.iter().any(|host| host.name == own && host.is_witness()).then(|| ImportError::Witness(own.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_gets_no_volumes() {
        let hosts = [("alpha", 4), ("gamma", 0)].map(|(name, total)| {
            let worker = proto::Worker { cpus: Some(proto::Amount { free: 0, total }), ..<_>::default() };
            proto::Node { name: name.into(), worker: Some(worker), ..<_>::default() }
        });
        assert_eq!(["alpha", "gamma"].map(|own| witness_obstacle(&hosts, own).is_some()), [false, true]);
    }
}
