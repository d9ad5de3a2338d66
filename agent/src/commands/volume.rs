//! `blixard volume`. Except for `ls`, these commands run on the host that has the volumes.

pub mod adopt;
mod backup;
mod import;
mod restore;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use blixard_core::types::{InstanceId, NodeName};
use blixard_proto::api as proto;
use blixard_proto::state::VolumeState;
use clap::Subcommand;

use crate::client::connect;
use crate::error::{CliError, CliResult, NotLocal};
use crate::options::{ReadOptions, WriteOptions};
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
    /// This is the same as `blixard vm volumes`. Unlike the other volume commands, it works on any host and with
    /// --host.
    #[command(visible_alias = "list")]
    #[command(after_long_help = "\
Examples:
  blixard volume ls")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Import a disk image or block device as a volume of a new VM
    ///
    /// The disk is copied to this host. Afterwards, declare the VM with a volume of the same image name. The VM then
    /// starts on this host with the imported data. The source is not modified, and must not be written to during the
    /// import.
    #[command(after_long_help = "\
Examples:
  blixard volume import db /dev/pve/vm-101-disk-0
  blixard volume import db db.qcow2 --partition 1
  blixard volume import db logs.img --image logs.img    # a second disk")]
    Import(import::ImportArgs),
    /// Back up the volumes of running or stopped VMs
    ///
    /// All volumes of an instance are copied from the same point in time. Run this command on the host that stores
    /// them; `blixard volume ls` lists the hosts. With a hypervisor other than QEMU, the VM must be paused or stopped
    /// during the backup.
    #[command(after_long_help = "\
Examples:
  blixard volume backup --to /mnt/backup             # all VMs with volumes on this host
  blixard volume backup db --to /mnt/backup --keep 7")]
    Backup(backup::VolumeBackupArgs),
    /// Restore the volumes of a stopped VM from a backup
    ///
    /// The current volumes are set aside and remain on disk. Run this command on the host that stores them.
    #[command(after_long_help = "\
Examples:
  blixard vm stop db && blixard volume restore db --from /mnt/backup && blixard vm start db
  blixard volume restore db-0 --from /mnt/backup --at 2026-12-21T02-00-05Z")]
    Restore(restore::VolumeRestoreArgs),
}

pub async fn run(command: VolumeCommand) -> CliResult {
    match command {
        VolumeCommand::Ls { options } => list(&options).await,
        VolumeCommand::Import(args) => import::import(&args).await,
        VolumeCommand::Backup(args) => backup::back_up(args).await,
        VolumeCommand::Restore(args) => restore::restore(&args).await,
    }
}

pub async fn list(options: &ReadOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListVolumesRequest { freshness: options.freshness().into() };
    let volumes = client.list_volumes(request).await.map_err(CliError::Rpc)?.into_inner().volumes;
    print(&if options.output.json { json::volumes(volumes) } else { text::volumes(&volumes, current_style()) })
}

/// Returns the cluster's volumes, except abandoned ones.
async fn list_volumes(options: &WriteOptions, freshness: proto::Freshness) -> Result<Vec<proto::Volumes>, CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListVolumesRequest { freshness: freshness.into() };
    let mut known = client.list_volumes(request).await.map_err(CliError::Rpc)?.into_inner().volumes;
    known.retain(|volumes| volumes.state() != Some(VolumeState::Abandoned));
    Ok(known)
}

/// Returns the cluster's records of an instance's volumes.
async fn volumes_of(options: &WriteOptions, instance: &InstanceId) -> Result<Vec<proto::Volumes>, CliError> {
    let (mut known, name) = (list_volumes(options, proto::Freshness::Linearizable).await?, instance.to_string());
    known.retain(|volumes| volumes.instance == name);
    Ok(known)
}

/// Returns the instances that match `names` (of VMs or instances) and have their volumes on this host. If `names` is
/// empty, returns all instances that use volumes here.
async fn local_instances(
    options: &WriteOptions,
    own: &NodeName,
    names: &[String],
    freshness: proto::Freshness,
) -> Result<Vec<InstanceId>, CliError> {
    select_local(&list_volumes(options, freshness).await?, own, names).map_err(CliError::NotLocal)
}

fn select_local(known: &[proto::Volumes], own: &NodeName, names: &[String]) -> Result<Vec<InstanceId>, NotLocal> {
    let is_here = |volumes: &&proto::Volumes| volumes.node == own.as_str();
    let id = |volumes: &proto::Volumes| volumes.instance.parse::<InstanceId>().ok();
    if names.is_empty() {
        return Ok(known
            .iter()
            .filter(is_here)
            .filter(|volumes| volumes.state() == Some(VolumeState::Used))
            .filter_map(id)
            .collect());
    }
    let mut found = BTreeSet::new();
    for name in names {
        // An unused copy does not belong to the VM.
        let is_meant = |volumes: &&proto::Volumes| {
            let is_named =
                volumes.instance == *name || id(volumes).is_some_and(|instance| instance.vm.as_str() == name);
            is_named && volumes.state() != Some(VolumeState::Unused)
        };
        let local: Vec<_> = known.iter().filter(is_meant).filter(is_here).filter_map(id).collect();
        if local.is_empty() {
            let elsewhere = known.iter().find(is_meant).map(|volumes| volumes.node.clone());
            let name = name.clone();
            let why =
                elsewhere.map_or(NotLocal::NotFound { name: name.clone() }, |node| NotLocal::Elsewhere { name, node });
            return Err(why);
        }
        found.extend(local);
    }
    Ok(found.into_iter().collect())
}

/// Waits for the agent to report an instance's volumes on this host. Returns `false` after `REPORT_TIMEOUT`.
async fn wait_until_reported(options: &WriteOptions, instance: &InstanceId, own: &NodeName) -> Result<bool, CliError> {
    options.output.print_progress("waiting for the agent to report the volume\n")?;
    let begun = Instant::now();
    while !volumes_of(options, instance).await?.iter().any(|volumes| volumes.node == own.as_str()) {
        if begun.elapsed() > REPORT_TIMEOUT {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Returns a callback that prints a percentage if standard error is a terminal.
fn progress_reporter(done: &'static str, bytes: u64) -> Box<dyn FnMut(u64)> {
    let (is_shown, mut last) = (io::stderr().is_terminal(), 0);
    Box::new(move |so_far| {
        let percent = so_far.saturating_mul(100) / bytes.max(1);
        if is_shown && percent > last {
            eprint!("\r{percent} % {done}{}", if percent == 100 { "\n" } else { "" });
            last = percent;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_names_select_an_instance_once() {
        let known = [("db-0", "alpha"), ("db-1", "beta")].map(|(instance, node)| proto::Volumes {
            instance: instance.to_owned(),
            node: node.to_owned(),
            state: VolumeState::Used.to_string(),
            ..proto::Volumes::default()
        });
        let select = |names: [&str; 2]| select_local(&known, &"alpha".parse().unwrap(), &names.map(str::to_owned));
        for names in [["db", "db-0"], ["db-0", "db"], ["db", "db"]] {
            assert_eq!(select(names).unwrap(), ["db-0".parse::<InstanceId>().unwrap()], "{names:?}");
        }
        assert!(matches!(select(["db", "db-1"]), Err(NotLocal::Elsewhere { node, .. }) if node == "beta"));
        assert!(matches!(select(["db", "web"]), Err(NotLocal::NotFound { name }) if name == "web"));
    }
}
