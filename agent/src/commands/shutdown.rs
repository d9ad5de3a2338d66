//! `blixard cluster shutdown`.

use std::process::ExitCode;
use std::time::Duration;

use blixard_proto::api as proto;
use blixard_proto::state::{Label as _, ShutdownPhase};
use clap::Args;

use crate::client::connect;
use crate::client::wait::{WaitState, watch};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::text::count;
use crate::values::duration;

const WHAT: &str = "shut down the cluster";

#[derive(Args, Debug)]
pub struct ShutdownArgs {
    /// Time after which the hosts power off even if guests are still running; the stop order is kept for half of it
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    /// Cancel the shutdown, and start the VMs again
    #[arg(long, conflicts_with_all = ["timeout", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn shutdown(args: &ShutdownArgs) -> CliResult {
    let ShutdownArgs { timeout, cancel, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let timeout_seconds = timeout.as_secs().try_into().unwrap_or(u32::MAX);
    let request = proto::ShutDownClusterRequest { timeout_seconds, cancel: *cancel };
    if *cancel {
        client.shut_down_cluster(request).await.map_err(CliError::Rpc)?;
        return options.output.print_message("the shutdown is cancelled");
    }
    let freshness = proto::Freshness::Linearizable.into();
    let status = client.status(proto::StatusRequest { freshness }).await.map_err(CliError::Rpc)?.into_inner();
    if !status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed) {
        return Err(CliError::Rpc(tonic::Status::unavailable(
            "cannot shut down the cluster: it has no quorum\n\
             hint: restore the quorum, or run `systemctl poweroff` on each host, which kills VMs with automatic failover",
        )));
    }
    if !confirm.confirm_plan(WHAT, &plan(&status), options.output).await? {
        return Ok(ExitCode::SUCCESS);
    }
    client.shut_down_cluster(request).await.map_err(CliError::Rpc)?;
    let done = |_: &proto::StatusReply| "all guests have stopped, and the hosts are powering off".to_owned();
    watch(progress, client, options.path(), options.output, done).await
}

fn plan(status: &proto::StatusReply) -> proto::OperationPlan {
    let stop = |instance: &proto::Instance| proto::PlanStep {
        instance: instance.name.clone(),
        action: proto::PlanStep::STOP.to_owned(),
        host: instance.node.clone(),
        why: "starts again when the hosts boot".to_owned(),
    };
    let (reachable, unreachable): (Vec<_>, Vec<_>) = status.nodes.iter().partition(|node| node.alive);
    let is_reachable = |instance: &&proto::Instance| reachable.iter().any(|node| node.name == instance.node);
    let stays_on = |node: &&proto::Node| format!("{} is unreachable, so it is not powered off", node.name);
    proto::OperationPlan {
        steps: status.instances.iter().filter(is_reachable).map(stop).collect(),
        notes: vec![format!("{} will power off", count(reachable.len(), "host"))],
        warnings: unreachable.iter().map(stays_on).collect(),
        destructive: true,
        ..<_>::default()
    }
}

fn progress(status: &proto::StatusReply) -> WaitState {
    let placed: Vec<_> = status.instances.iter().filter(|instance| !instance.node.is_empty()).collect();
    match ShutdownPhase::from_label(&status.shutdown) {
        Some(ShutdownPhase::Stopping) => {
            WaitState::Pending(format!("{} left to stop", count(placed.len(), "instance")))
        }
        Some(ShutdownPhase::PoweringOff) if placed.is_empty() => WaitState::Done,
        Some(ShutdownPhase::PoweringOff) => {
            let names: Vec<_> = placed.iter().map(|one| format!("{} on {}", one.name, one.node)).collect();
            WaitState::Failed(format!("the hosts are powering off, but these have not stopped: {}", names.join(", ")))
        }
        Some(ShutdownPhase::Starting) | None => {
            WaitState::Failed("the shutdown has ended, because it was cancelled or a host has booted".to_owned())
        }
    }
}
