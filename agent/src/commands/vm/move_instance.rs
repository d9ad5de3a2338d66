//! `blixard vm move`.

use std::num::NonZeroU32;
use std::process::ExitCode;
use std::time::Duration;

use blixard_core::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::state::InstanceState;
use clap::Args;

use super::budget::within_budget;
use crate::client::handover::Handover;
use crate::client::lookup::only_instance;
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::LiveOptions;
use crate::options::WriteOptions;

/// Delay before telling the user that the runner is being fetched.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(mut_arg("live", |live| live.conflicts_with("abandon_volumes")))]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub struct MoveArgs {
    /// Name of an instance, such as web-0, or of a VM that has one instance
    instance: String,
    /// Name of the target host
    #[arg(long, value_name = "HOST", required_unless_present = "cancel")]
    to: Option<NodeName>,
    #[command(flatten)]
    live: LiveOptions,
    /// Limit for copying the volumes and the memory, in MiB/s [default: the settings of their host]
    #[arg(long, value_name = "N", conflicts_with = "abandon_volumes")]
    bandwidth_mib: Option<NonZeroU32>,
    /// Cancel a move whose volumes or memory are still being copied
    #[arg(long, conflicts_with_all = ["to", "bandwidth_mib", "abandon_volumes", "force", "dry_run", "live", "no_live"])]
    cancel: bool,
    /// Leave the volumes behind, and start the instance with empty ones
    #[arg(long)]
    abandon_volumes: bool,
    /// Move the instance even if that leaves fewer than minAvailable replicas ready, or if its volumes are damaged
    #[arg(long)]
    force: bool,
    /// Return once the target host has the runner, without waiting for the move
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub(super) async fn move_one(args: &MoveArgs) -> CliResult {
    let MoveArgs { instance, to, live, bandwidth_mib, abandon_volumes, force, no_wait, confirm, options, .. } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let found = only_instance(&mut client, instance).await?;
    let name = found.name.clone();
    let abandon_volumes = *abandon_volumes;
    let Some(to) = to else {
        client.cancel_move(proto::CancelMoveRequest { instance: name.clone() }).await.map_err(CliError::Rpc)?;
        return options.output.print_message(&format!("the move of {name} is cancelled"));
    };
    if found.disk_mib > 0 && !abandon_volumes && found.is_from_outdated_agent() {
        return Err(CliError::CannotCopy);
    }
    if live.insists() && found.is_from_outdated_agent() {
        return Err(CliError::CannotMigrate);
    }
    let request = proto::MoveRequest {
        live: live.mode(),
        instance: name.clone(),
        to: to.to_string(),
        abandon_volumes,
        force: *force,
        bandwidth_mib: bandwidth_mib.map_or(0, NonZeroU32::get),
        is_rebalancing: false,
    };
    // This precedes the plan, which would refuse a host whose last fetch has failed.
    if !confirm.dry_run {
        prefetch_runner(&mut client, &found, to.as_str()).await?;
    }
    if abandon_volumes || confirm.dry_run || !found.volumes_host.is_empty() {
        let what = format!("move {name} to {to}");
        let operation = Operation::Move(request.clone());
        if confirm.confirm(&mut client, &what, operation, options.output).await?.is_none() {
            return Ok(ExitCode::SUCCESS);
        }
    }
    if *no_wait {
        within_budget(options.output, async || client.r#move(request.clone()).await).await?;
        return options.output.print_message(&format!("{name} is being moved to {to}"));
    }
    move_and_wait(client, request, options).await
}

/// Moves an instance, and waits until it runs on the target.
pub async fn move_and_wait(mut client: Client, request: proto::MoveRequest, options: &WriteOptions) -> CliResult {
    let name = &request.instance;
    let to = &request.to;
    let begun = within_budget(options.output, async || client.r#move(request.clone()).await).await?;
    if begun.with_volumes || begun.live {
        return Handover { name, to, begun }.wait(options).await;
    }
    let progress = |status: &proto::StatusReply| move_progress(name, to, begun.generation, status);
    watch(progress, client, options.path(), options.output, |_| format!("{name} is running on {to}")).await
}

/// Prefetches the runner on the target host, because the instance is down from the move until it has booted there.
pub async fn prefetch_runner(client: &mut Client, moved: &proto::Instance, to: &str) -> Result<(), CliError> {
    let state = moved.state();
    let proto::Instance { name: instance, node, runner, .. } = moved;
    if state != Some(InstanceState::Running) || node == to {
        return Ok(());
    }
    // If the host is unreachable or too old, leave any error to the move itself.
    let request = proto::BringRunnerRequest { host: to.to_owned(), runner: runner.clone() };
    let Ok(response) = client.bring_runner(request).await else { return Ok(()) };
    let mut response = response.into_inner();
    let mut fetched = std::pin::pin!(response.message());
    let fetched = if let Ok(fetched) = tokio::time::timeout(NOTICE_DELAY, &mut fetched).await {
        fetched
    } else {
        eprintln!("{to} is fetching the runner of {instance}; the instance keeps running");
        fetched.await
    };
    let why = |status: tonic::Status| {
        let why = format!("cannot fetch the runner on {to}, so {instance} was not moved: {}", status.message());
        CliError::Rpc(tonic::Status::failed_precondition(why))
    };
    fetched.map(drop).map_err(why)
}

/// Returns the progress of a move to `to` that was requested while the instance had `generation`.
pub(super) fn move_progress(name: &str, to: &str, generation: u64, status: &proto::StatusReply) -> WaitState {
    let shown = status.instances.iter().find(|shown| shown.name == name);
    let Some(shown) = shown.filter(|shown| shown.state() != Some(InstanceState::Stopped) || !shown.node.is_empty())
    else {
        return WaitState::Failed(format!("{name} was stopped or removed"));
    };
    let proto::Instance { node, state, reason, .. } = shown;
    let why = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let still = WaitState::Pending(format!("{name} is {state}{why}"));
    match shown.state() {
        // The generation also changes if the instance is placed again before the move takes effect.
        Some(InstanceState::Stopping | InstanceState::Pending) => still,
        _ if shown.generation <= generation => still,
        _ if node != to => WaitState::Failed(format!("{name} was placed on {node}: {to} can no longer run it")),
        Some(InstanceState::Running) => WaitState::Done,
        Some(InstanceState::Stopped | InstanceState::Failed) => {
            WaitState::Failed(format!("{name} is {state} on {to}{why}"))
        }
        Some(
            InstanceState::Starting
            | InstanceState::Unready
            | InstanceState::Paused
            | InstanceState::Suspended
            | InstanceState::Unknown,
        )
        | None => still,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_is_awaited_until_it_completes_or_fails() {
        let progress = |generation, node: &str, state: &str| {
            let name = "web-0".to_owned();
            let node = node.to_owned();
            let state = state.to_owned();
            let shown = proto::Instance { name, node, state, generation, ..proto::Instance::default() };
            let status = proto::StatusReply { instances: vec![shown], ..proto::StatusReply::default() };
            match move_progress("web-0", "beta", 3, &status) {
                WaitState::Done => "done".to_owned(),
                WaitState::Pending(text) => text,
                WaitState::Failed(why) => format!("never: {why}"),
            }
        };
        assert_eq!(progress(3, "alpha", "stopping"), "web-0 is stopping");
        assert_eq!(progress(4, "alpha", "stopping"), "web-0 is stopping", "placed again before the stop");
        assert_eq!(progress(3, "", "pending"), "web-0 is pending");
        assert_eq!(progress(4, "beta", "starting"), "web-0 is starting");
        assert_eq!(progress(4, "beta", "running"), "done");
        assert_eq!(progress(4, "gamma", "starting"), "never: web-0 was placed on gamma: beta can no longer run it");
        assert_eq!(progress(3, "", "stopped"), "never: web-0 was stopped or removed");
        assert_eq!(progress(4, "beta", "failed"), "never: web-0 is failed on beta");
    }
}
