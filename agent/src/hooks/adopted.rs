//! Lets microvm.nix start an adopted VM only while it is not in the cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_core::types::VmName;
use blixard_daemon::config::Config;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::adopt::record::AdoptionRecord;
use blixard_host::volumes::adopt::source::SourceName;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::manifest_file::read_manifest;

/// How long the switch that starts this check may take to remove the VM from the manifest.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a removed VM may take to stop, or the cluster to form after a boot.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub struct AdoptedArgs {
    /// Name of the VM under microvm.nix
    name: SourceName,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Why microvm.nix must not start an adopted VM.
#[derive(Debug, thiserror::Error)]
pub enum StillAdopted {
    #[error(
        "cannot start {unit}: the VM is declared in the cluster as {vm}\n\
         hint: to return it to microvm.nix, remove it from services.blixard.vms and switch; if it is the last VM, set \
         `vms = {{ }}`. Then run `systemctl start {unit}`"
    )]
    Declared { unit: String, vm: VmName },
    #[error(
        "cannot start {unit}: the cluster has not confirmed that {vm} has stopped\n\
         hint: see `blixard explain {vm}`, and then run `systemctl start {unit}`"
    )]
    Stopping { unit: String, vm: VmName },
    #[error(
        "cannot start {unit}: cannot tell whether the cluster runs this VM as {vm}\n\
         hint: see `blixard status`; if no host runs {vm}, delete {} and run `systemctl start {unit}`",
        record.display()
    )]
    Unknown { unit: String, vm: VmName, record: PathBuf, source: Box<CliError> },
}

/// Waits until the cluster has no instance of the VM.
pub async fn run(args: &AdoptedArgs) -> CliResult {
    let config = Config::load(&args.config).map_err(CliError::Config)?;
    let record = AdoptionRecord::of(&VolumeDir::new(&config.node.data_dir), &args.name);
    let vm = record.read().map_err(CliError::Adopt)?;
    let unit = format!("microvm@{}", args.name.as_str());
    // The agent may not have submitted this host's manifest yet.
    if let Some(own) = &config.manifest
        && read_manifest(&own.path)?.1.vms.contains_key(&vm)
    {
        return Err(CliError::StillAdopted(StillAdopted::Declared { unit, vm }));
    }
    let started = Instant::now();
    loop {
        let unit = unit.clone();
        let vm = vm.clone();
        let (reason, timeout) = match instances_of(&config, &vm).await {
            Ok(instances) if instances.is_empty() => break,
            Ok(instances) if instances.iter().any(|instance| !instance.owner.is_empty()) => {
                (StillAdopted::Declared { unit, vm }, MANIFEST_TIMEOUT)
            }
            Ok(_) => (StillAdopted::Stopping { unit, vm }, CLUSTER_TIMEOUT),
            Err(error) => {
                (StillAdopted::Unknown { unit, vm, record: record.path.clone(), source: error.into() }, CLUSTER_TIMEOUT)
            }
        };
        if started.elapsed() > timeout {
            return Err(CliError::StillAdopted(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    eprintln!(
        "{vm} is not in the cluster, so {unit} may start, which outdates the adopted volumes\n\
         hint: run `blixard vm adopt` again before you declare {vm}; to keep it under microvm.nix, delete {}",
        record.path.display()
    );
    Ok(ExitCode::SUCCESS)
}

async fn instances_of(config: &Config, vm: &VmName) -> Result<Vec<proto::Instance>, CliError> {
    let mut client = connect(&config.node.run_dir.join("api.sock")).await.map_err(CliError::Connect)?;
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let status = client.status(request).await.map_err(CliError::Rpc)?.into_inner();
    Ok(status.instances.into_iter().filter(|instance| instance.vm == vm.as_str()).collect())
}
