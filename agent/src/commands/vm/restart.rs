//! `blixard vm restart`: restarts instances one at a time.

use std::process::ExitCode;
use std::time::Duration;

use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use clap::Args;

use super::move_instance::move_progress;
use crate::client::lookup::find;
use crate::client::wait::watch;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

/// How long an instance must run before the next is restarted. systemd considers a hypervisor started before the guest
/// has booted.
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct RestartArgs {
    /// Name of a VM or an instance, such as web or web-0
    name: String,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn restart(args: &RestartArgs) -> CliResult {
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    let named = find(&mut client, &args.name, proto::Freshness::Linearizable).await?;
    if let Some(stopped) =
        named.iter().find(|instance| instance.state() == Some(InstanceState::Stopped) && instance.node.is_empty())
    {
        return Err(CliError::Aborted(format!(
            "{} is stopped\nhint: run `blixard vm start {}`",
            stopped.name, stopped.vm
        )));
    }
    for (place, proto::Instance { name: instance, .. }) in named.iter().enumerate() {
        if place > 0 {
            args.options
                .output
                .print_progress(&format!("restarting {instance} in {} s\n", RESTART_INTERVAL.as_secs()))?;
            tokio::time::sleep(RESTART_INTERVAL).await;
        }
        restart_one(client.clone(), args, instance).await?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn restart_one(mut client: Client, args: &RestartArgs, instance: &str) -> CliResult {
    let request = proto::RestartInstanceRequest { instance: instance.to_owned() };
    let generation = client.restart_instance(request).await.map_err(CliError::Rpc)?.into_inner().generation;
    let progress = |status: &proto::StatusReply| {
        let node = status.instances.iter().find(|shown| shown.name == instance).map(|shown| shown.node.clone());
        move_progress(instance, &node.unwrap_or_default(), generation, status)
    };
    watch(progress, client, args.options.path(), args.options.output, |_| format!("{instance} was restarted")).await
}
