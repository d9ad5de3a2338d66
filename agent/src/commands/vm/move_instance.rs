//! `blixard vm move`.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use blixard_daemon::new_volumes::VolumeWait;
use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::state::{InstanceState, MigrationPhase};
use clap::Args;

use super::batch::{VmBatch, checked_names};
use super::budget::within_budget;
use super::move_target::{MoveTarget, TargetChooser};
use super::outdated;
use crate::client::handover::AwaitedHandover;
use crate::client::lookup::only_instance;
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{LiveOptions, WaitByDefault, WriteOptions};

/// Delay before telling the user that the runner is being fetched.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// Timeout for the source to end a cancelled migration. The status reports `migration-stuck` well before that.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
#[command(mut_arg("live", |live| live.conflicts_with("abandon_volumes")))]
#[command(mut_arg("no_wait", |flag| flag.help("Return once the target host has the runner, without waiting for the move")))]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct MoveArgs {
    /// Names of instances, such as web-0, or of VMs that have one instance
    #[arg(required_unless_present = "outdated", value_name = "INSTANCE")]
    instances: Vec<String>,
    /// Migrate all guests from disk images that still run on an outdated QEMU, one at a time; never restarts one
    #[arg(long, conflicts_with_all = ["instances", "to", "cancel", "abandon_volumes", "no_live", "no_wait"])]
    outdated: bool,
    /// Name of the target host [default: that of the in-sync standby, or the eligible host with the most free memory]
    #[arg(long, value_name = "HOST")]
    to: Option<NodeName>,
    #[command(flatten)]
    live: LiveOptions,
    /// Limit for copying the volumes and the memory, in MiB/s [default: the settings of their host]
    #[arg(long, value_name = "N", conflicts_with = "abandon_volumes")]
    bandwidth_mib: Option<NonZeroU32>,
    /// Cancel a move whose volumes or memory are still being copied, and wait until the instance can move again
    #[arg(long, conflicts_with_all = ["to", "bandwidth_mib", "abandon_volumes", "force", "dry_run", "live", "no_live"])]
    cancel: bool,
    /// Leave the volumes behind, and start the instance with empty ones
    #[arg(long)]
    abandon_volumes: bool,
    /// Move the instance even if that leaves fewer than minAvailable replicas ready, or if its volumes are damaged
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

/// A move whose target is known.
struct PreparedMove {
    request: proto::MoveRequest,
    needs_plan: bool,
}

impl fmt::Display for PreparedMove {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.request.instance)
    }
}

pub(super) async fn move_all(args: &MoveArgs) -> CliResult {
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    if args.outdated {
        return outdated::migrate(client.clone(), &args.options, args.confirm, async |names| {
            move_named(client, args, names).await
        })
        .await;
    }
    let names = checked_names(&mut client, &args.instances).await?;
    move_named(client, args, names).await
}

async fn move_named(mut client: Client, args: &MoveArgs, names: Vec<String>) -> CliResult {
    let MoveArgs { cancel, confirm, options, .. } = args;
    let mut found = BTreeMap::new();
    for name in &names {
        found.insert(name.clone(), only_instance(&mut client, name).await?);
    }

    if *cancel {
        let mut batch = VmBatch::new("cancel the moves of", names.len(), options.output);
        batch.each(&names, async |name| cancel_move(&mut client, &found[name].name, args).await).await?;
        return batch.finish();
    }

    let mut batch = VmBatch::new("move", names.len(), options.output);
    let mut chooser = TargetChooser::default();
    let moves = batch.each(&names, async |name| prepare(&mut client, &mut chooser, args, &found[name]).await).await?;
    if moves.iter().any(|one| one.needs_plan) {
        let described: Vec<_> = moves.iter().map(|one| format!("{one} to {}", one.request.to)).collect();
        let what = format!("move {}", described.join(", "));
        let operations: Vec<_> = moves.iter().map(|one| Operation::Move(one.request.clone())).collect();
        if confirm.confirm_all(&mut client, &what, &operations, options.output).await?.is_none() {
            return batch.finish();
        }
    }

    tokio::select! {
        biased;
        // Ctrl-C is handled here first. Otherwise a move would report it as its own failure, and the next would begin.
        _ = tokio::signal::ctrl_c(), if names.len() > 1 => return Err(CliError::Aborted(
            "interrupted; the current move continues, and no other begins\nhint: see `blixard status`".to_owned()
        )),
        outcome = batch.each(&moves, async |one| perform(client.clone(), args, &one.request).await) => outcome?,
    };
    batch.finish()
}

async fn cancel_move(client: &mut Client, name: &str, MoveArgs { wait, options, .. }: &MoveArgs) -> CliResult {
    let request = proto::CancelMoveRequest { instance: name.to_owned() };
    let index = client.cancel_move(request).await.map_err(CliError::Rpc)?.into_inner().index;
    if !wait.waits() {
        return options.output.print_message(&format!("the move of {name} is being cancelled"));
    }
    let progress = |status: &proto::StatusReply| cancel_progress(name, index, status);
    let watched =
        watch(progress, client.clone(), options.path(), options.output, |_| format!("the move of {name} is cancelled"));
    tokio::time::timeout(CANCEL_TIMEOUT, watched).await.map_err(|_| {
        CliError::Aborted(format!(
            "the move of {name} is cancelled, but its host has not confirmed that within {} s\nhint: see `blixard status`",
            CANCEL_TIMEOUT.as_secs()
        ))
    })?
}

/// Returns the progress of the cancellation in the log entry `index`. Another migration is refused until it is done.
fn cancel_progress(name: &str, index: u64, status: &proto::StatusReply) -> WaitState {
    if status.cluster.as_ref().is_none_or(|cluster| cluster.applied < index) {
        return WaitState::Pending("waiting for a quorum".to_owned());
    }
    let Some(shown) = status.instances.iter().find(|shown| shown.name == name) else { return WaitState::Done };
    if shown.migration.as_ref().and_then(proto::Migration::phase) != Some(MigrationPhase::Aborting) {
        return WaitState::Done;
    }
    WaitState::Pending(format!("waiting for {} to end the migration of {name}", shown.node))
}

/// Determines the target of an instance, and prefetches the runner there.
async fn prepare(
    client: &mut Client,
    chooser: &mut TargetChooser,
    args: &MoveArgs,
    found: &proto::Instance,
) -> Result<PreparedMove, CliError> {
    let MoveArgs { to, live, bandwidth_mib, abandon_volumes, force, confirm, options, .. } = args;
    let to = if let Some(to) = to {
        to.to_string()
    } else {
        let MoveTarget { host, why } = chooser.choose(client, found).await?;
        options.output.print_progress(&format!("the target of {} is {host}, {why}\n", found.name))?;
        host
    };

    // This precedes the plan, which would refuse a host whose last fetch has failed.
    if !confirm.dry_run {
        prefetch_runner(client, found, &to).await?;
    }

    let request = proto::MoveRequest {
        live: if args.outdated { proto::Live::Always.into() } else { live.mode() },
        instance: found.name.clone(),
        to,
        abandon_volumes: *abandon_volumes,
        force: *force,
        bandwidth_mib: bandwidth_mib.map_or(0, NonZeroU32::get),
        // With --outdated the user has not chosen the target, so failback and rebalancing may move the instance again.
        is_rebalancing: args.outdated,
    };
    if !abandon_volumes {
        wait_for_volumes(client, found, &request, options).await?;
    }

    let needs_plan = *abandon_volumes || confirm.dry_run || !found.volumes_host.is_empty();
    Ok(PreparedMove { request, needs_plan })
}

/// Waits while the move would be refused only because the instance is still creating its volumes.
async fn wait_for_volumes(
    client: &mut Client,
    instance: &proto::Instance,
    request: &proto::MoveRequest,
    options: &WriteOptions,
) -> Result<(), CliError> {
    let Some(wait) = VolumeWait::begin(instance) else { return Ok(()) };

    let planned = proto::PlanOperationRequest { operation: Some(Operation::Move(request.clone())) };
    let mut is_announced = false;
    while wait.should_retry(client.plan_operation(planned.clone()).await.err()).await {
        if !is_announced {
            options.output.print_progress(&format!("waiting for {} to create its volumes\n", instance.name))?;
            is_announced = true;
        }
    }
    Ok(())
}

async fn perform(client: Client, args: &MoveArgs, request: &proto::MoveRequest) -> CliResult {
    if args.wait.waits() {
        move_and_wait(client, request.clone(), &args.options).await
    } else {
        begin_move(client, request, &args.options).await
    }
}

/// Starts a move, which continues without this process.
pub async fn begin_move(mut client: Client, request: &proto::MoveRequest, options: &WriteOptions) -> CliResult {
    within_budget(options.output, async || client.r#move(request.clone()).await).await?;
    options.output.print_message(&format!("{} is being moved to {}", request.instance, request.to))
}

/// Moves an instance, and waits until it runs on the target.
pub async fn move_and_wait(mut client: Client, request: proto::MoveRequest, options: &WriteOptions) -> CliResult {
    let name = &request.instance;
    let to = &request.to;
    let begun = within_budget(options.output, async || client.r#move(request.clone()).await).await?;
    if begun.with_volumes || begun.live {
        return AwaitedHandover { name, to, begun }.wait(options).await;
    }
    let progress = |status: &proto::StatusReply| move_progress(name, to, begun.generation, status);
    watch(progress, client, options.path(), options.output, |_| format!("{name} is running on {to}")).await
}

/// Prefetches the runner on the target host, because the instance is down from the move until it has booted there.
pub async fn prefetch_runner(client: &mut Client, moved: &proto::Instance, to: &str) -> Result<(), CliError> {
    let state = moved.state();
    let proto::Instance { name: instance, node, runner, next_runner, .. } = moved;
    let runner = if next_runner.is_empty() { runner } else { next_runner };
    if state != Some(InstanceState::Running) || node == to {
        return Ok(());
    }

    let request = proto::BringRunnerRequest { host: to.to_owned(), runner: runner.clone(), updates: None };
    let notice = format!("{to} is fetching the runner of {instance}; the instance keeps running");
    bring_runner(client, request, &notice).await.map_err(|status| {
        let why = format!("cannot fetch the runner on {to}, so {instance} was not moved: {}", status.message());
        CliError::Rpc(tonic::Status::failed_precondition(why))
    })
}

/// Waits for a host to fetch a runner, and prints `notice` if that takes long.
pub(super) async fn bring_runner(
    client: &mut Client,
    request: proto::BringRunnerRequest,
    notice: &str,
) -> Result<(), tonic::Status> {
    // If the host is unreachable or too old, or the user is limited to VMs, leave any error to the next request.
    let Ok(response) = client.bring_runner(request).await else { return Ok(()) };

    let mut response = response.into_inner();
    let mut fetched = std::pin::pin!(response.message());
    if let Ok(fetched) = tokio::time::timeout(NOTICE_DELAY, &mut fetched).await {
        return fetched.map(drop);
    }
    eprintln!("{notice}");
    fetched.await.map(drop)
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

    #[test]
    fn a_cancellation_is_awaited_until_the_source_has_ended_the_migration() {
        for (applied, phase, is_done) in [
            (6, Some(MigrationPhase::Copying), false),
            (7, Some(MigrationPhase::Aborting), false),
            (8, None, true),
            (9, Some(MigrationPhase::Preparing), true),
        ] {
            let migration = phase.map(|phase| proto::Migration { phase: phase.to_string(), ..<_>::default() });
            let status = proto::StatusReply {
                cluster: Some(proto::Cluster { applied, ..<_>::default() }),
                instances: vec![proto::Instance { name: "web-0".to_owned(), migration, ..<_>::default() }],
                ..<_>::default()
            };
            assert_eq!(matches!(cancel_progress("web-0", 7, &status), WaitState::Done), is_done, "{applied}");
        }
    }
}
