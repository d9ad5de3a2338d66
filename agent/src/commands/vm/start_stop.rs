//! `blixard vm start` and `blixard vm stop`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use blixard_daemon::power_off::power_off;
use blixard_daemon::vm_start::start_vm;
use blixard_model::types::VmName;
use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_sys::ErrorText;
use clap::{ArgGroup, Args};

use super::batch::{VmBatch, checked_vms};
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::{WaitOnRequest, WriteOptions};
use crate::values::duration;

#[derive(Args, Debug)]
#[command(mut_arg("wait", |flag| flag.help("Wait until every instance is running; fail if an instance exits or cannot be placed")))]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("timeout")))]
pub struct StartArgs {
    /// Names of the VMs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<VmName>,
    #[command(flatten)]
    wait: WaitOnRequest,
    /// Maximum time to wait, such as 90s or 10m; the start continues afterwards [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = duration, allow_hyphen_values = true, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("waits").args(["wait", "force"]).multiple(true))]
#[command(mut_arg("wait", |flag| flag.help("Wait until every instance has stopped")))]
#[command(mut_arg("no_wait", |flag| flag.conflicts_with("timeout")))]
pub struct StopArgs {
    /// Names of the VMs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<VmName>,
    #[command(flatten)]
    wait: WaitOnRequest,
    /// Power off immediately, without a guest shutdown; unsaved data is lost. Implies --wait
    #[arg(long)]
    force: bool,
    /// Accepted for scripts; this command never asks for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Maximum time to wait, such as 90s or 10m; the stop continues afterwards [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = duration, allow_hyphen_values = true, requires = "waits")]
    timeout: Option<Duration>,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn start(args: &StartArgs) -> CliResult {
    let StartArgs { names, wait, timeout, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let names = checked_vms(&mut client, names).await?;
    let mut batch = VmBatch::new("start", names.len(), options.output);
    let requested = batch.each(&names, async |name| request_start(&client, name).await).await?;
    let complete = async |name: &VmName| {
        if !wait.waits() {
            return options.output.print_message(&format!("{name} is being started"));
        }
        let restarts = RefCell::new(InitialRestarts::new());
        let progress = |instances: &[&proto::Instance]| start_progress(name, instances, &mut restarts.borrow_mut());
        wait_until(InstanceState::Running, name, progress, client.clone(), options, *timeout).await
    };
    batch.concurrently(&requested, complete).await?;
    batch.finish()
}

pub async fn stop(args: &StopArgs) -> CliResult {
    let StopArgs { names, yes: _yes, options, .. } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let names = checked_vms(&mut client, names).await?;

    let mut batch = VmBatch::new("stop", names.len(), options.output);
    let requested = batch.each(&names, async |name| request_stop(&mut client, name).await).await?;
    batch.concurrently(&requested, async |name: &VmName| complete_stop(&client, args, name).await).await?;
    batch.finish()
}

/// Completes the requested stop of a VM: powers it off and waits for it, if the arguments say so.
async fn complete_stop(client: &Client, args: &StopArgs, name: &VmName) -> CliResult {
    let StopArgs { wait, force, timeout, options, .. } = args;
    if *force && let Err(error) = power_off(client, name.as_str()).await {
        return Err(CliError::Aborted(format!(
            "{error}\nhint: the ordinary stop is still in effect; wait for it with `blixard vm stop {name} \
             --wait`, or retry with --force"
        )));
    }

    let waits = wait.waits() || (*force && !wait.is_declined());
    if !waits {
        return options.output.print_message(&format!("{name} is being stopped"));
    }

    let progress = |instances: &[&proto::Instance]| stop_progress(name, instances);
    wait_until(InstanceState::Stopped, name, progress, client.clone(), options, *timeout).await
}

async fn request_start(client: &Client, name: &VmName) -> Result<VmName, CliError> {
    start_vm(client, name.as_str()).await.map_err(CliError::Rpc)?;
    Ok(name.clone())
}

async fn request_stop(client: &mut Client, name: &VmName) -> Result<VmName, CliError> {
    let request = proto::SetVmRunningRequest { name: name.to_string(), running: false };
    client.set_vm_running(request).await.map_err(CliError::Rpc)?;
    Ok(name.clone())
}

/// Waits until `progress`, which gets the instances of `vm`, reports that the VM has reached `goal`.
async fn wait_until(
    goal: InstanceState,
    vm: &VmName,
    progress: impl Fn(&[&proto::Instance]) -> WaitState,
    client: Client,
    options: &WriteOptions,
    timeout: Option<Duration>,
) -> CliResult {
    let progress = |status: &proto::StatusReply| {
        // Without a quorum, the status may predate the request.
        if !status.cluster.as_ref().is_some_and(|cluster| cluster.quorum) {
            return WaitState::Pending("waiting for a quorum".to_owned());
        }
        progress(&status.instances.iter().filter(|instance| instance.vm == vm.as_str()).collect::<Vec<_>>())
    };
    let watched = watch(progress, client, options.path(), options.output, |_| format!("{vm} is {goal}"));
    let Some(limit) = timeout else { return watched.await };
    tokio::time::timeout(limit, watched).await.map_err(|_| {
        CliError::Rpc(tonic::Status::deadline_exceeded(format!(
            "timed out after {} s: {vm} is not {goal} yet\n\
             hint: the request is still in effect; see `blixard explain {vm}`",
            limit.as_secs()
        )))
    })?
}

/// The restart count of each instance and generation when it was first seen. Earlier restarts do not fail a start.
type InitialRestarts = BTreeMap<(String, u64), u32>;

fn start_progress(vm: &VmName, instances: &[&proto::Instance], restarts: &mut InitialRestarts) -> WaitState {
    if instances.is_empty() {
        return WaitState::Failed(format!("cannot start {vm}: the VM was removed"));
    }

    let mut remaining = Vec::new();
    for instance in instances {
        let name = &instance.name;
        let initial = *restarts.entry((name.clone(), instance.generation)).or_insert(instance.restarts);
        let command = match instance.state() {
            Some(InstanceState::Running) => continue,
            Some(InstanceState::Paused) => "vm resume",
            Some(InstanceState::Pending) if !instance.about_to_be_placed() => "explain",
            Some(InstanceState::Stopped | InstanceState::Failed) => "logs",
            Some(InstanceState::Starting) if instance.restarts > initial => {
                let shown = describe(instance);
                return WaitState::Failed(format!(
                    "{name} exited while starting; {shown}\nhint: run `blixard logs {name}`"
                ));
            }
            Some(
                InstanceState::Pending
                | InstanceState::Starting
                | InstanceState::Unready
                | InstanceState::Suspended
                | InstanceState::Stopping
                | InstanceState::Unknown,
            )
            | None => {
                remaining.push(describe(instance));
                continue;
            }
        };

        let hint = ErrorText::parse(&instance.reason).hint.unwrap_or_else(|| format!("run `blixard {command} {name}`"));
        return WaitState::Failed(format!("{}\nhint: {hint}", describe(instance)));
    }
    summarize(&remaining)
}

fn stop_progress(vm: &VmName, instances: &[&proto::Instance]) -> WaitState {
    let mut remaining = Vec::new();
    for instance in instances {
        match instance.state() {
            Some(
                InstanceState::Pending
                | InstanceState::Starting
                | InstanceState::Unready
                | InstanceState::Running
                | InstanceState::Paused
                | InstanceState::Suspended,
            ) => return WaitState::Failed(format!("{vm} was started again: {}", describe(instance))),
            _ if instance.node.is_empty() => {}
            Some(InstanceState::Stopping | InstanceState::Stopped | InstanceState::Failed | InstanceState::Unknown)
            | None => remaining.push(describe(instance)),
        }
    }
    summarize(&remaining)
}

fn describe(instance: &proto::Instance) -> String {
    let proto::Instance { name, state, .. } = instance;
    let cause = ErrorText::parse(&instance.reason).message;
    if cause.is_empty() { format!("{name} is {state}") } else { format!("{name} is {state}: {cause}") }
}

fn summarize(remaining: &[String]) -> WaitState {
    match remaining {
        [] => WaitState::Done,
        [only] => WaitState::Pending(only.clone()),
        [first, others @ ..] => WaitState::Pending(format!("{first} (and {} more)", others.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(state: &str, node: &str, restarts: u32) -> proto::Instance {
        let name = "web-0".to_owned();
        let state = state.to_owned();
        let node = node.to_owned();
        proto::Instance { name, state, node, restarts, about_to_be_placed: Some(true), ..proto::Instance::default() }
    }

    #[test]
    fn a_start_fails_on_a_new_exit_or_a_removal() {
        let vm = "web".parse::<VmName>().unwrap();
        let mut restarts = InitialRestarts::new();
        let mut progress = |state, count| start_progress(&vm, &[&instance(state, "alpha", count)], &mut restarts);
        assert!(matches!(progress("starting", 2), WaitState::Pending(_)));
        assert!(matches!(progress("unknown", 2), WaitState::Pending(_)));
        assert!(matches!(progress("starting", 3), WaitState::Failed(_)));
        assert!(matches!(progress("paused", 2), WaitState::Failed(why) if why.contains("vm resume web-0")));
        assert!(matches!(start_progress(&vm, &[], &mut restarts), WaitState::Failed(_)));
    }

    #[test]
    fn a_stop_waits_for_an_unreachable_host_and_fails_on_a_new_start() {
        let vm = "web".parse::<VmName>().unwrap();
        let progress = |state, node| stop_progress(&vm, &[&instance(state, node, 0)]);
        assert!(matches!(progress("unknown", "alpha"), WaitState::Pending(_)));
        assert!(matches!(progress("pending", ""), WaitState::Failed(_)));
        assert!(matches!(progress("running", "alpha"), WaitState::Failed(_)));
        assert!(matches!(progress("stopped", ""), WaitState::Done));
        assert!(matches!(stop_progress(&vm, &[]), WaitState::Done));
    }
}
