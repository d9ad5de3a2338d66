//! `blixard vm restart`: restarts instances one at a time.

use std::process::ExitCode;
use std::time::Duration;

use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use clap::Args;

use super::batch::{VmBatch, checked_names};
use super::budget::within_budget;
use super::move_instance::{bring_runner, move_progress};
use crate::client::lookup::find;
use crate::client::wait::watch;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

/// How long an instance must run before the next is restarted, in a cluster that does not check the disruption budget.
/// systemd considers a hypervisor started before the guest has booted.
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.help("Return once the restart of the last instance has begun")))]
pub struct RestartArgs {
    /// Names of VMs or instances, such as web or web-0
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Restart an instance even if that leaves fewer than minAvailable replicas ready, or if it could not start again
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn restart(args: &RestartArgs) -> CliResult {
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    let names = checked_names(&mut client, &args.names).await?;
    let mut batch = VmBatch::new("restart", names.len(), args.options.output);
    batch.each(&names, async |name| restart_named(client.clone(), args, name, &names).await).await?;
    batch.finish()
}

/// Restarts the instances of `name`, which is one of `all`.
async fn restart_named(mut client: Client, args: &RestartArgs, name: &String, all: &[String]) -> CliResult {
    let mut named = find(&mut client, name, proto::Freshness::Linearizable).await?;
    if let Some(stopped) =
        named.iter().find(|instance| instance.state() == Some(InstanceState::Stopped) && instance.node.is_empty())
    {
        return Err(CliError::Aborted(format!(
            "{} is stopped\nhint: run `blixard vm start {}`",
            stopped.name, stopped.vm
        )));
    }

    // Instances that are down go first.
    named.sort_by_key(|instance| instance.state() == Some(InstanceState::Running));

    for (number, shown @ proto::Instance { name: instance, .. }) in (1..).zip(&named) {
        // Without --force, the disruption budget delays the next restart.
        if args.force && number > 1 {
            args.options
                .output
                .print_progress(&format!("restarting {instance} in {} s\n", RESTART_INTERVAL.as_secs()))?;
            tokio::time::sleep(RESTART_INTERVAL).await;
        }

        // Any error is left to the restart itself.
        if let Some(request) = shown.update_preparation().filter(|_| !args.force) {
            let notice = format!(
                "{} is preparing the update of {instance}, which keeps running; see `blixard volume jobs`",
                request.host
            );
            _ = bring_runner(&mut client, request, &notice).await;
        }

        let request = proto::RestartInstanceRequest { instance: instance.clone(), force: args.force, ..<_>::default() };
        let begun = within_budget(args.options.output, async || client.restart_instance(request.clone()).await).await?;
        if !args.wait.waits() && number == named.len() && all.last() == Some(name) {
            return args.options.output.print_message(&format!("{instance} is being restarted"));
        }

        let _ = wait_for_restart(client.clone(), args, instance, begun.generation).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until an instance that had `generation` runs again.
async fn wait_for_restart(client: Client, args: &RestartArgs, instance: &str, generation: u64) -> CliResult {
    let progress = |status: &proto::StatusReply| {
        let node = status.instances.iter().find(|shown| shown.name == instance).map(|shown| shown.node.clone());
        move_progress(instance, &node.unwrap_or_default(), generation, status)
    };
    watch(progress, client, args.options.path(), args.options.output, |_| format!("{instance} was restarted")).await
}
