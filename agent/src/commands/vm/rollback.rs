//! `blixard vm rollback`: returns a VM to its previous release or to any other, with or without its data.

use std::process::ExitCode;

use blixard_daemon::history::choice::{self, ChoiceError, When};
use blixard_daemon::history::releases;
use blixard_daemon::history::rollback::{self, DataFate};
use blixard_model::types::VmName;
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::state::VolumeOperation;
use clap::Args;
use tonic::Status;

use super::history::list_snapshots;
use super::{Direction, steer_rollout, warn_of_unused_root_volume};
use crate::client::connect;
use crate::client::lookup::{named, status_at};
use crate::commands::volume::request::{OWN_HOSTS, join_as_peers};
use crate::commands::{volume, when};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

#[derive(Args, Debug)]
#[command(mut_arg("wait", |flag| flag.requires("volumes").help("Wait until the volumes are rolled back (default with --volumes)")))]
pub struct VmRollbackArgs {
    /// Name of the VM
    name: VmName,
    /// Return to this time, revision or snapshot of `blixard vm history`, such as 13:00 or "2 hours ago" [default: the
    /// previous configuration]
    #[arg(long, value_name = "WHEN", value_parser = when::parse)]
    to: Option<When>,
    /// Also return the volumes to their snapshot from that time, or from before the update; the VM loses all later writes
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(args: &VmRollbackArgs) -> CliResult {
    let VmRollbackArgs { name, to, volumes, confirm, wait, options } = args;
    match to {
        Some(when) if *volumes => return_with_volumes(args, when).await,
        Some(when) => return_to_release(args, when).await,
        None if *volumes => volume::snapshot::undo_update(name, *wait, *confirm, options).await,
        None if confirm.dry_run => plan_previous(args).await,
        None => steer_rollout(options, name, Direction::RollBack).await,
    }
}

async fn plan_previous(VmRollbackArgs { name, confirm, options, .. }: &VmRollbackArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListReleasesRequest { vm: name.to_string(), ..<_>::default() };
    let Some(previous) = client.list_releases(request).await.map_err(CliError::Rpc)?.into_inner().previous else {
        let message =
            format!("{name} has no previous configuration to roll back to\nhint: see `blixard vm history {name}`");
        return Err(CliError::Rpc(Status::failed_precondition(message)));
    };

    let plan = rollback::plan(&client, name.as_str(), &previous).await.map_err(CliError::Rpc)?;
    confirm.confirm_plan(&format!("roll back {name}"), &plan, options.output).await.map(|_| ExitCode::SUCCESS)
}

async fn return_to_release(VmRollbackArgs { name, confirm, options, .. }: &VmRollbackArgs, when: &When) -> CliResult {
    let status = status_at(options.path(), Freshness::Linearizable).await?;
    named(status.instances.clone(), name.as_str())?;
    let snapshots = list_snapshots(&status, name.as_str(), options).await?;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let releases = releases(&client, name.as_str(), &snapshots).await;
    let release = choice::release(&releases, &snapshots, when).map_err(refusal(name))?;

    let plan = rollback::prepare(&client, name.as_str(), release, DataFate::Stays).await.map_err(CliError::Rpc)?;
    if !confirm.confirm_plan(&format!("roll back {name}"), &plan, options.output).await? {
        return Ok(ExitCode::SUCCESS);
    }

    let request = proto::RollBackToReleaseRequest { vm: name.to_string(), spec: release.spec.clone() };
    client.roll_back_to_release(request).await.map_err(CliError::Rpc)?;
    warn_of_unused_root_volume(options, name).await;
    options.output.print_message(&format!("{name} is being rolled back, one instance at a time; see `blixard status`"))
}

async fn return_with_volumes(args: &VmRollbackArgs, when: &When) -> CliResult {
    let VmRollbackArgs { name, confirm, wait, options, .. } = args;
    let status = status_at(options.path(), Freshness::Linearizable).await?;
    named(status.instances.clone(), name.as_str())?;
    let instances = rollback::instances_with_volumes(&status, name.as_str());
    let snapshots = list_snapshots(&status, name.as_str(), options).await?;
    let (release, chosen) = choice::snapshots(&instances, &snapshots, when).map_err(refusal(name))?;

    let client = connect(options.path()).await.map_err(CliError::Connect)?;
    let plan = rollback::prepare(&client, name.as_str(), release, DataFate::Returns).await.map_err(CliError::Rpc)?;

    let names: Vec<_> = chosen.iter().map(|snapshot| snapshot.instance.clone()).collect();
    let mut requests = OWN_HOSTS.requests(VolumeOperation::Rollback, &names, options).await?;
    for (request, snapshot) in requests.iter_mut().zip(chosen) {
        request.spec = rollback::job(snapshot);
    }
    join_as_peers(&mut requests);
    let what = format!("roll back {name} with its volumes");
    OWN_HOSTS.replace_as_part_of(plan, requests, &what, *confirm, *wait, options).await
}

fn refusal(vm: &VmName) -> impl Fn(ChoiceError) -> CliError {
    move |error| CliError::Rpc(Status::failed_precondition(format!("cannot roll back {vm}: {error}")))
}
