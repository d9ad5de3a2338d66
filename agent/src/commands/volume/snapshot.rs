//! `blixard volume snapshot`, `snapshots`, `rollback` and `delete-snapshot`, and `blixard vm rollback --volumes`.

use blixard_daemon::history::choice::When;
use blixard_model::types::{NodeName, VmName};
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::backup::print_listing;
use super::copy_as::CopyAsArgs;
use super::request::{Access, OWN_HOSTS, Place, VolumeJobRequest, join_as_peers};
use crate::commands::when;
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

/// The instances whose snapshots a command means.
#[derive(Args, Debug)]
pub struct InstanceArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// Consider only the snapshots on this host [default: those on all hosts]
    #[arg(long, value_name = "HOST")]
    on: Option<NodeName>,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct SnapshotArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// Name of the snapshot [default: the current time]
    snapshot: Option<String>,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct RollbackArgs {
    /// Name of a VM or an instance, such as db or db-0
    name: String,
    /// Name of the snapshot [default: the latest that is not an automatic restore point]
    #[arg(group = "which")]
    snapshot: Option<String>,
    /// Name of the snapshot, or a time such as 13:00 for the latest one until then
    #[arg(long, value_name = "WHEN", group = "which", value_parser = when::parse)]
    at: Option<When>,
    /// Restart the instance with the snapshot's volumes, or start it if it is stopped
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    copy: CopyAsArgs,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct DeleteSnapshotArgs {
    #[command(flatten)]
    instances: InstanceArgs,
    /// Name of the snapshot
    snapshot: String,
    #[command(flatten)]
    wait: WaitByDefault,
}

impl InstanceArgs {
    /// Snapshots remain on a host after the volumes are gone.
    async fn requests(&self, operation: VolumeOperation) -> Result<Vec<VolumeJobRequest>, CliError> {
        let place = Place::Units(self.on.clone(), String::new());
        let mut requests = place.requests_for_backups(operation, &self.name, Access::Original, &self.options).await?;
        for request in &mut requests {
            request.spec.local_only = self.on.is_some();
        }
        Ok(requests)
    }
}

fn named(mut requests: Vec<VolumeJobRequest>, snapshot: Option<&String>) -> Vec<VolumeJobRequest> {
    for request in &mut requests {
        request.spec.name = snapshot.cloned().unwrap_or_default();
    }
    requests
}

pub async fn take(args: &SnapshotArgs) -> CliResult {
    let requests =
        OWN_HOSTS.requests(VolumeOperation::Snapshot, std::slice::from_ref(&args.name), &args.options).await?;
    OWN_HOSTS.run_all(named(requests, args.snapshot.as_ref()), args.wait.into(), &args.options).await
}

pub async fn list(args: &InstanceArgs) -> CliResult {
    print_listing(&OWN_HOSTS, args.requests(VolumeOperation::ListSnapshots).await?, "snapshots", &args.options).await
}

pub async fn delete(args: &DeleteSnapshotArgs) -> CliResult {
    let requests = args.instances.requests(VolumeOperation::DeleteSnapshot).await?;
    OWN_HOSTS.run_all(named(requests, Some(&args.snapshot)), args.wait.into(), &args.instances.options).await
}

pub async fn roll_back(args: &RollbackArgs) -> CliResult {
    let mut request = args.copy.request(&OWN_HOSTS, VolumeOperation::Rollback, &args.name, &args.options).await?;
    let named = args.snapshot.clone().map(|text| When { text, until: None });
    when::select(&mut request.spec, named.as_ref().or(args.at.as_ref()));
    request.spec.restart = args.restart;
    let what = args.copy.describe(&args.name).unwrap_or_else(|| format!("roll back the volumes of {}", args.name));
    OWN_HOSTS.replace(vec![request], &what, args.confirm, args.wait, &args.options).await
}

/// Rolls a VM back to its previous configuration, with each replica's snapshot from before the update.
pub async fn undo_update(
    vm: &VmName,
    wait: WaitByDefault,
    confirm: ConfirmOptions,
    options: &WriteOptions,
) -> CliResult {
    let mut requests = OWN_HOSTS.requests(VolumeOperation::UndoUpdate, &[vm.to_string()], options).await?;
    join_as_peers(&mut requests);
    let what = format!("roll back {vm} with its volumes");
    OWN_HOSTS.replace(requests, &what, confirm, wait, options).await
}
