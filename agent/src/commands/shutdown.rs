//! `blixard cluster shutdown`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use blixard_proto::api as proto;
use blixard_proto::state::{Label as _, ShutdownPhase};
use blixard_sys::amounts::count;
use clap::Args;

use crate::client::connect;
use crate::client::lookup::read_status;
use crate::client::wait::{WaitState, watch};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};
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
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn shutdown(args: &ShutdownArgs) -> CliResult {
    let ShutdownArgs { timeout, cancel, wait, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let timeout_seconds = timeout.as_secs().try_into().unwrap_or(u32::MAX);
    let request = proto::ShutDownClusterRequest { timeout_seconds, cancel: *cancel };
    if *cancel {
        client.shut_down_cluster(request).await.map_err(CliError::Rpc)?;
        return options.output.print_message("the shutdown is cancelled");
    }

    let status = read_status(&mut client, proto::Freshness::Linearizable).await?;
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
    if !wait.waits() {
        return options.output.print_message("the cluster is shutting down");
    }
    let done = |_: &proto::StatusReply| "all guests have stopped, and the hosts are powering off".to_owned();
    watch(|now| progress(&status, now), client, options.path(), options.output, done).await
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

fn placed(status: &proto::StatusReply) -> impl Iterator<Item = &proto::Instance> {
    status.instances.iter().filter(|instance| !instance.node.is_empty())
}

/// Returns what has gone wrong between the status `before` the shutdown and the one at the power-off.
fn failures(before: &proto::StatusReply, status: &proto::StatusReply) -> Vec<String> {
    let mut failures = Vec::new();
    for instance in placed(status) {
        failures.push(format!("{} on {} has not stopped", instance.name, instance.node));
    }

    let kills_before: BTreeMap<_, _> = placed(before).map(|instance| (&instance.name, instance.fence_kills)).collect();
    for instance in &status.instances {
        if kills_before.get(&instance.name).is_some_and(|kills| instance.fence_kills > *kills) {
            failures.push(format!("{} was lost with its host", instance.name));
        }
    }

    for node in &status.nodes {
        if !node.alive && before.nodes.iter().any(|earlier| earlier.name == node.name && earlier.alive) {
            failures.push(format!("{} is unreachable and may stay on", node.name));
        }
    }
    failures
}

fn progress(before: &proto::StatusReply, status: &proto::StatusReply) -> WaitState {
    match ShutdownPhase::from_label(&status.shutdown) {
        Some(ShutdownPhase::Stopping) => {
            WaitState::Pending(format!("{} left to stop", count(placed(status).count(), "instance")))
        }
        Some(ShutdownPhase::PoweringOff) => match failures(before, status).as_slice() {
            [] => WaitState::Done,
            failures => WaitState::Failed(format!("the hosts are powering off, but {}", failures.join(", "))),
        },
        Some(ShutdownPhase::Starting) | None => WaitState::Failed(
            "the shutdown has ended, because it was cancelled or the servers have rebooted".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_is_lost_during_the_shutdown_is_a_failure() {
        let status = |node: &str, fence_kills, alive| proto::StatusReply {
            instances: vec![proto::Instance { name: "db-0".into(), node: node.into(), fence_kills, ..<_>::default() }],
            nodes: vec![proto::Node { name: "alpha".into(), alive, ..<_>::default() }],
            ..<_>::default()
        };
        let before = status("alpha", 2, true);
        assert_eq!(failures(&before, &status("", 2, true)), [""; 0]);
        assert_eq!(failures(&before, &before), ["db-0 on alpha has not stopped"]);
        let lost = ["db-0 was lost with its host", "alpha is unreachable and may stay on"];
        assert_eq!(failures(&before, &status("", 3, false)), lost);
    }
}
